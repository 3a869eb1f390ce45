package node

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"path"
	"slices"
	"strings"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
	"github.com/shardd/shardd/placement"
)

// awaitRetired waits until the nodes know that just the given ones are retired.
func awaitRetired(t *testing.T, ps []*proc, want ...base.StoreID) {
	t.Helper()
	eventually(t, fmt.Sprint(want, " are retired"), func(ctx context.Context) error {
		for _, p := range ps {
			for id := base.StoreID(1); id <= 4; id++ {
				if m, isWanted := p.member(), slices.Contains(want, id); m.addresses.IsRetired(id) != isWanted || m.isRetired(id) != isWanted {
					return fmt.Errorf("%s disagrees about %s", p.name, id)
				}
			}
		}
		return nil
	})
}

// methodsOpenTo returns the names of the RPCs that do not reject a visitor as retired, except those that need no certificate.
func methodsOpenTo(ctx context.Context, v *visitor) (open []string) {
	streams := make(map[string]bool)
	for service, info := range v.n.server.GetServiceInfo() {
		for _, m := range info.Methods {
			streams["/"+service+"/"+m.Name] = m.IsClientStream || m.IsServerStream
		}
	}
	for _, m := range v.n.late.methods() {
		streams[m] = true
	}
	for method, stream := range streams {
		if rpcpolicy.Of(method).Allow == rpcpolicy.Anybody {
			continue
		}
		response := untilTold(ctx, func() string { return v.call(ctx, method, stream) })
		if response != denied && !strings.Contains(response, "is retired") {
			open = append(open, path.Base(method))
		}
	}
	slices.Sort(open)
	return open
}

func TestTheCertificateOfARetiredNodeServesOnlyForItsReturn(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ca, etcdAddr := pkitest.New(t, base.ClusterID{}), clusterOf(t).Net.NewAddr()
		var ps []*proc
		for id := base.StoreID(1); id <= 3; id++ {
			p := newProc(t, fmt.Sprint("p", id))
			p.http = "127.0.0.1:0"
			p.tune = func(c *Config) {
				c.Name, c.Settings.NoBalance = p.name, false
				if id == 1 {
					c.Etcd = Etcd{Listen: etcdAddr, Keyspace: testKeyspace}
				}
			}
			ps = append(ps, p.withTLS(ca, id, "").start())
		}
		at, machine := ps[0], ps[2]
		initAll(t, at, ps, 1)
		awaitReady(t, ps...)
		mustCreateKeyspace(&etcdProc{proc: at}, testKeyspace)

		ctx := t.Context()
		old := &visitor{name: "n3", files: ca.Node(3)}
		old.connect(t, at)
		pair := testutil.Result(tls.LoadX509KeyPair(old.files.Cert, old.files.Key))(t)
		etcd := dialPort(t, etcdAddr, &tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{pair}})
		wantAll := func(want string) {
			t.Helper()
			for _, page := range []string{"/metrics", "/console/api/nodes", "GET /v1/kv"} {
				if got := untilTold(ctx, func() string { return old.visit(ctx, page) }); got != want {
					t.Errorf("%s: %s, want %s", page, got, want)
				}
			}
			if got := untilTold(ctx, func() string { return old.operate(ctx) }); got != want {
				t.Errorf("an operation: %s, want %s", got, want)
			}
			if got := untilTold(ctx, func() string { return letInOrDenied(etcd.readKey(ctx)) }); got != want {
				t.Errorf("the etcd port: %s, want %s", got, want)
			}
		}
		wantAll(letIn)
		forwarded := testutil.Result(rpc.OpenBatch(ctx, old.conn, rpc.ClassNode))(t)
		etcdWatch := etcd.watchKey(ctx, t, 0)
		request := testutil.Result(http.NewRequestWithContext(ctx, http.MethodGet, "https://"+at.n.HTTPAddr()+"/v1/watch?prefix=a", nil))(t)
		webWatch := testutil.Result(old.web.Do(request))(t)
		if webWatch.StatusCode != http.StatusOK {
			t.Fatalf("a watch over HTTP: %s", webWatch.Status)
		}
		ended := make(chan bool, 3) // with an error
		go func() { _, err := forwarded.Recv(); ended <- err != nil }()
		go func() { _, err := etcdWatch.Recv(); ended <- err != nil }()
		go func() {
			defer webWatch.Body.Close()
			text, _ := io.ReadAll(webWatch.Body)
			ended <- strings.Contains(string(text), "n3 is retired")
		}()

		machine.join = addrs(ps)
		volume := machine.withTLS(ca, 4, "").mount(engine.NewMemFS())
		awaitRetired(t, ps, 3)
		testutil.Must(t, putRandom(ctx, at, "a", 1))
		soon(t, "the open streams end", func() bool { return len(ended) == cap(ended) })
		for range cap(ended) {
			if !<-ended {
				t.Error("a stream has ended without an error")
			}
		}
		listed := testutil.Result(at.admin().ListNodes(ctx, &pb.ListNodesRequest{}))(t)
		if r := listed.RetiredNodes; len(listed.Nodes) != 3 || len(r) != 1 || r[0].NodeId != 3 || r[0].Name != machine.name {
			t.Errorf("the list is %v", listed)
		}
		st := testutil.Result(at.admin().ClusterStatus(ctx, &pb.ClusterStatusRequest{}))(t)
		if r := st.RetiredNodes; len(st.Nodes) != 3 || len(r) != 1 || r[0].NodeId != 3 {
			t.Errorf("the status is %v", st)
		}
		book := at.member().addresses
		testutil.Must(t, book.Hello(3, machine.n.addr, book.Incarnation(3)))
		if got := untilTold(ctx, func() string { return old.visit(ctx, "/metrics") }); got != denied {
			t.Errorf("after a handshake without a report: %s", got)
		}
		awaitRetired(t, ps, 3)
		wantAll(denied)
		// Join passes too if it names the node, which is then told that its id is taken.
		if got, want := methodsOpenTo(ctx, old), []string{"Bulk", "Control", "NodeStatus", "Recall", "Report"}; !slices.Equal(got, want) {
			t.Errorf("the certificate may call %v, want %v", got, want)
		}
		rights := placement.Access{Version: 9, YAML: "principals: [{name: eve, grants: [{admin: true}]}]"}
		testutil.Result(pb.NewInternalServiceClient(old.conn).Recall(ctx, &pb.RecallRequest{
			ClusterId: ca.Cluster[:], NodeId: 3, AskedNodeId: 1, Access: rights.Append(nil),
		}))(t)
		if v := at.n.auth.Version(); v != 1 {
			t.Errorf("the access document has version %d", v)
		}

		machine.withTLS(ca, 3, "").mount(volume)
		awaitRetired(t, ps, 4)
		awaitReady(t, ps...)
		wantAll(letIn)
		newLedger(0).put(t, machine, 3, 1)
	})
}
