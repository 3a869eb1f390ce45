package harness

import (
	"context"
	"crypto/sha256"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/testutil"
)

// Source is a real etcd that a test moves into a keyspace. The program etcd must be on PATH.
type Source struct {
	Addrs   []string // of the client ports
	Members []*Proc

	c     *Cluster
	peers []string
}

// StartSource starts an etcd that runs until the test ends. Its data and logs are in the cluster's directory.
func (c *Cluster) StartSource(members int) *Source {
	s := &Source{c: c, Addrs: FreePorts(c.t, members), peers: FreePorts(c.t, members), Members: make([]*Proc, members)}
	for i := range members {
		s.Start(i)
	}
	return s
}

// Start starts a member, and does not wait for it.
func (s *Source) Start(i int) {
	var all []string
	for j, peer := range s.peers {
		all = append(all, fmt.Sprintf("etcd%d=http://%s", j, peer))
	}
	name, url, peer := fmt.Sprint("etcd", i), "http://"+s.Addrs[i], "http://"+s.peers[i]
	dir := filepath.Join(s.c.Dir, name)
	cmd := exec.Command("etcd", "--name", name, "--data-dir", dir, "--listen-client-urls", url, "--advertise-client-urls", url,
		"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--initial-cluster", strings.Join(all, ","), "--max-txn-ops", "5000")
	cmd.Env = []string{} // ETCD_ variables are meant for another etcd
	s.Members[i] = testutil.Result(StartCmd(name, dir+".log", cmd))(s.c.t)
	s.c.t.Cleanup(s.Members[i].Kill)
}

// URLs returns the members as `shardctl import etcd` takes them.
func (s *Source) URLs() string { return "http://" + strings.Join(s.Addrs, ",http://") }

// DialEtcd returns a connection to a port that speaks etcd's protocol. Its calls wait for the port.
func (c *Cluster) DialEtcd(addr string) *grpc.ClientConn {
	reconnect := backoff.DefaultConfig
	reconnect.MaxDelay = reconnect.BaseDelay
	conn, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: WaitTimeout}),
		grpc.WithDefaultCallOptions(grpc.WaitForReady(true), grpc.MaxCallRecvMsgSize(1<<30)))
	testutil.Must(c.t, err)
	c.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// Ballast returns the put of a key that Fill writes.
func Ballast(i int) *etcdpb.PutRequest {
	return &etcdpb.PutRequest{Key: fmt.Appendf(nil, "/ballast/%07d", i), Value: fmt.Appendf(nil, "%100d", i)}
}

// Fill puts so many keys.
func (s *Source) Fill(keys int) {
	kv := etcdpb.NewKVClient(s.c.DialEtcd(s.Addrs[0]))
	for first := 0; first < keys; first += 5000 {
		txn := &etcdpb.TxnRequest{}
		for i := first; i < min(first+5000, keys); i++ {
			txn.Success = append(txn.Success, &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: Ballast(i)}})
		}
		s.c.Until("fill etcd", func(ctx context.Context) error {
			_, err := kv.Txn(ctx, txn)
			return err
		})
	}
}

// contents describes all keys and leases at a port. It shares no code with the import.
func (s *Source) contents(addr string) (lines []string) {
	t, conn := s.c.t, s.c.DialEtcd(addr)
	kv, leases := etcdpb.NewKVClient(conn), etcdpb.NewLeaseClient(conn)
	for req := (&etcdpb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Limit: 50_000}); ; {
		var page *etcdpb.RangeResponse
		s.c.Until("list the keys", func(ctx context.Context) (err error) {
			page, err = kv.Range(ctx, req)
			return err
		})
		for _, k := range page.Kvs {
			sum := sha256.Sum256(k.Value)
			lines = append(lines, fmt.Sprintf("%q %x %d %d %d %x", k.Key, sum[:8], k.CreateRevision, k.ModRevision, k.Version, k.Lease))
		}
		if !page.More {
			break
		}
		req.Key = append(page.Kvs[len(page.Kvs)-1].Key, 0)
	}
	for _, l := range testutil.Result(leases.LeaseLeases(t.Context(), &etcdpb.LeaseLeasesRequest{}))(t).Leases {
		lease := testutil.Result(leases.LeaseTimeToLive(t.Context(), &etcdpb.LeaseTimeToLiveRequest{ID: l.ID, Keys: true}))(t)
		lines = append(lines, fmt.Sprintf("lease %x of %d s with %d keys", l.ID, lease.GrantedTTL, len(lease.Keys)))
	}
	slices.Sort(lines)
	return lines
}

// Compare requires that the keyspace at the cluster's etcd ports has the same keys, revisions and leases as etcd. It returns the number
// of leases.
func (s *Source) Compare(keyspace string) (leases int) {
	t := s.c.t
	got, want := s.contents(s.c.EtcdAddrs()[0]), s.contents(s.Addrs[0])
	for i, line := range want {
		if i >= len(got) || got[i] != line {
			t.Fatalf("etcd has %s, where the keyspace has %q", line, got[min(i, len(got)):min(i+1, len(got))])
		}
		if strings.HasPrefix(line, "lease") {
			leases++
		}
	}
	if len(got) != len(want) {
		t.Fatalf("only the keyspace has %s", got[len(want)])
	}
	t.Logf("%d keys and %d leases are equal", len(want)-leases, leases)
	s.c.MustCtl("keyspace", "check", keyspace)
	return leases
}
