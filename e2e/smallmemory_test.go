package e2e

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// Hazard: each port kept to its limits, but their sum exceeded the memory of a small container, and the kernel killed the node.
// Here clients send large requests to all ports, leave requests unfinished and responses unread, while a Raft snapshot goes to
// another node. The test runs alone because it saturates the CPU.
func TestANodeSurvivesWhenAllItsPortsAreFilled(t *testing.T) {
	for _, mib := range []int{256, 2048} {
		t.Run(fmt.Sprint(mib, "MiB"), func(t *testing.T) { fillAllPorts(t, mib) })
	}
}

func fillAllPorts(t *testing.T, mib int) {
	// The load lasts beyond the time after which the node drops the clients that do not read.
	const loadTime = 8 * time.Second
	c := harness.New(t, binaries(t), 2)
	groups := []*harness.MemoryGroup{c.LimitMemory(0, int64(mib)<<20), c.LimitMemory(1, int64(mib)<<20)}
	c.ServeEtcd(0, "")
	c.Start(0)
	c.InitOn(nil, 0)
	c.MustCtl("keyspace", "create", "busy")
	c.MustCtl("keyspace", "create", "quiet")
	p := newPorts(t, c)
	for name, request := range p.largest() {
		if err := request(t.Context()); err != nil {
			t.Fatalf("the largest %s: %v", name, err)
		}
	}
	snapshot := harness.Add(c.Shards()[1].GetShardId(), c.Join(1)) // the first shard is the system's own
	snapshot.Learner = true

	ctx, stop := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stop()
	repeat := func(pause time.Duration, f func()) {
		wg.Go(func() {
			for f(); ctxutil.Sleep(ctx, pause); {
				f()
			}
		})
	}
	for _, stall := range p.stalling() {
		for range 4 * mib / 256 {
			repeat(100*time.Millisecond, func() { stall(ctx) })
		}
	}
	for _, request := range p.large() {
		for range 6 {
			repeat(10*time.Millisecond, func() { _ = request(ctx) }) // the node may refuse it
		}
	}
	served := make(map[string]*atomic.Int64)
	for name, request := range p.small() {
		count := new(atomic.Int64)
		served[name] = count
		repeat(50*time.Millisecond, func() {
			began := time.Now()
			if err := request(ctx); err == nil {
				count.Add(1)
			} else if ctx.Err() == nil {
				t.Errorf("a small %s has failed after %s: %v", name, time.Since(began), err)
			}
		})
	}
	began, peak := time.Now(), int64(0)
	c.Do(snapshot)
	c.Until("the pools are full, and all small requests are served", func(context.Context) error {
		peak = max(peak, groups[0].Anonymous())
		metrics := harness.Scrape(t, c.Nodes[0].HTTP)
		for _, name := range []string{"node_refused_messages", "etcd_refused_messages", "watch_memory_waits"} {
			if metrics["shardd_"+name+"_total"] == 0 {
				return fmt.Errorf("shardd_%s_total is 0", name)
			}
		}
		for name, count := range served {
			if count.Load() < 3 || time.Since(began) < loadTime {
				return fmt.Errorf("%s: %d requests in %s", name, count.Load(), time.Since(began))
			}
		}
		return nil
	})
	stop()
	wg.Wait()
	t.Logf("the node has used up to %d MiB in %s", peak>>20, time.Since(began))
	for name, count := range served {
		t.Logf("%s: %d small requests", name, count.Load())
	}
	for name, request := range p.large() {
		c.Until("a large "+name+" after the load", request)
	}
	for i, g := range groups {
		if g.Killed() > 0 || !c.Nodes[i].Proc.Running() {
			t.Errorf("node %d was killed %d times for lack of memory", i, g.Killed())
		}
	}
	c.WaitHealthy()
}

// ports makes requests to all ports of one node. The keys below big/ have values of 1 MiB, in Shardd's own API and in the keyspace busy.
type ports struct {
	t     *testing.T
	c     *harness.Cluster
	node  *harness.Node
	value []byte
}

type request = func(context.Context) error

const bigValues = 32

func bigKey(i int) []byte { return fmt.Appendf(nil, "big/%02d", i) }

func newPorts(t *testing.T, c *harness.Cluster) *ports {
	p := &ports{t: t, c: c, node: c.Nodes[0], value: make([]byte, base.MaxValueSize)}
	_, _ = rand.Read(p.value) // never fails
	db, etcd := c.DB(), etcdpb.NewKVClient(p.dial(p.node.Etcd, "busy"))
	for i := range bigValues {
		c.Until("put", func(ctx context.Context) error {
			return errors.Join(errOf(db.All().Put(ctx, bigKey(i), p.value)), errOf(etcd.Put(ctx, &etcdpb.PutRequest{Key: bigKey(i), Value: p.value})))
		})
	}
	return p
}

func errOf[T any](_ T, err error) error { return err }

// dial returns a connection that takes little of a response that nobody reads. The host name chooses a keyspace.
func (p *ports) dial(addr, host string, opts ...grpc.DialOption) *grpc.ClientConn {
	cc, err := grpc.NewClient("passthrough:///"+addr, append(opts, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithAuthority(host), grpc.WithStaticStreamWindowSize(64<<10), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64<<20)))...)
	if err != nil {
		panic(err) // only the options can be wrong
	}
	p.t.Cleanup(func() { _ = cc.Close() })
	return cc
}

// web returns an HTTP request that must get the status 200. The host name chooses a keyspace.
func web(method, host, url string, body []byte) request {
	return func(ctx context.Context) error {
		req, err := http.NewRequestWithContext(ctx, method, "http://"+url, bytes.NewReader(body))
		if err != nil {
			return err
		}
		req.Host = host
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		text, err := io.ReadAll(resp.Body)
		if resp.StatusCode != http.StatusOK {
			return fmt.Errorf("%s: %s", resp.Status, text)
		}
		return err
	}
}

// putsAndGets returns a put and a get of a value for each protocol. Each has connections of its own.
func (p *ports) putsAndGets(keyspace, key string, value []byte) map[string]request {
	db, kv, etcd := p.c.DB().All(), pb.NewKVServiceClient(p.dial(p.node.Addr, "")), etcdpb.NewKVClient(p.dial(p.node.Etcd, keyspace))
	k, b64 := []byte(key), base64.StdEncoding.EncodeToString
	inJSON := fmt.Appendf(nil, `{"key":%q,"value":%q}`, b64(k), b64(value))
	both := func(put, get request) request {
		return func(ctx context.Context) error { return errors.Join(put(ctx), get(ctx)) }
	}
	return map[string]request{
		"request of the Go client": func(ctx context.Context) error {
			return errors.Join(errOf(db.Put(ctx, k, value)), errOf(db.Get(ctx, k)))
		},
		"gRPC request": func(ctx context.Context) error {
			return errors.Join(errOf(kv.Put(ctx, &pb.PutRequest{Key: k, Value: value})), errOf(kv.Get(ctx, &pb.GetRequest{Key: k})))
		},
		"HTTP request": both(web("PUT", "localhost", p.node.HTTP+"/v1/kv/"+key, value), web("GET", "localhost", p.node.HTTP+"/v1/kv/"+key, nil)),
		"etcd request": func(ctx context.Context) error {
			return errors.Join(errOf(etcd.Put(ctx, &etcdpb.PutRequest{Key: k, Value: value})), errOf(etcd.Range(ctx, &etcdpb.RangeRequest{Key: k})))
		},
		"JSON request": both(web("POST", keyspace, p.node.Etcd+"/v3/kv/put", inJSON),
			web("POST", keyspace, p.node.Etcd+"/v3/kv/range", fmt.Appendf(nil, `{"key":%q}`, b64(k)))),
	}
}

// small returns the requests of a well-behaved client.
func (p *ports) small() map[string]request { return p.putsAndGets("quiet", "small", []byte("v")) }

// large returns requests that move much data, and whose responses are read.
func (p *ports) large() map[string]request {
	all, db, kv := p.putsAndGets("busy", "large", p.value), p.c.DB().All(), pb.NewKVServiceClient(p.dial(p.node.Addr, ""))
	all["gRPC scan"] = func(ctx context.Context) error { return errOf(kv.Scan(ctx, &pb.ScanRequest{Start: bigKey(0)})) }
	all["scan of the Go client"] = func(ctx context.Context) (err error) {
		for _, e := range db.Scan(ctx, client.Limit(10)) {
			err = errors.Join(err, e)
		}
		return err
	}
	return all
}

// largest returns the largest requests and responses that each port allows.
func (p *ports) largest() map[string]request {
	kv, etcd := pb.NewKVServiceClient(p.dial(p.node.Addr, "")), etcdpb.NewKVClient(p.dial(p.node.Etcd, "busy"))
	var batch pb.BatchRequest
	var read pb.MultiGetRequest
	for i := range bigValues - 1 { // with their keys, all values would exceed the limit of 32 MiB
		read.Keys = append(read.Keys, bigKey(i))
	}
	for i := range base.MaxBatchSize / base.MaxValueSize {
		batch.Steps = append(batch.Steps, &pb.BatchStep{Step: &pb.BatchStep_Put{Put: &pb.PutStep{Key: bigKey(i), Value: p.value[1<<10:]}}})
	}
	padded := func(text string, size int) []byte { return append(bytes.Repeat([]byte(" "), size-len(text)), text...) }
	return map[string]request{
		"batch":        func(ctx context.Context) error { return errOf(kv.Batch(ctx, &batch)) },
		"MultiGet":     func(ctx context.Context) error { return errOf(kv.MultiGet(ctx, &read)) },
		"HTTP batch":   web("POST", "localhost", p.node.HTTP+"/v1/batch", padded(`{"steps":[{"op":"del","key":"k"}]}`, 8<<20)),
		"JSON request": web("POST", "busy", p.node.Etcd+"/v3/kv/put", padded(`{"key":"aw=="}`, 3<<20)),
		"etcd put": func(ctx context.Context) error {
			return errOf(etcd.Put(ctx, &etcdpb.PutRequest{Key: []byte("k"), Value: make([]byte, 1535<<10)}))
		},
		"etcd list": func(ctx context.Context) error {
			return errOf(etcd.Range(ctx, &etcdpb.RangeRequest{Key: []byte("big/"), RangeEnd: []byte("big0")}))
		},
	}
}

// stalling returns clients that leave a request unfinished, or responses unread. A gRPC client returns once it is dropped.
func (p *ports) stalling() []func(context.Context) {
	// overGRPC sends a request on several streams, but stops after so many bytes.
	overGRPC := func(addr, method string, req proto.Message, bytes int) func(context.Context) {
		return func(ctx context.Context) {
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			cc := p.dial(addr, "busy", grpc.WithContextDialer(func(_ context.Context, addr string) (net.Conn, error) {
				conn, err := net.Dial("tcp", addr)
				return &stallingConn{Conn: conn, left: bytes, ctx: ctx, lost: cancel}, err
			}))
			defer cc.Close()
			for range 4 {
				if s, err := cc.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, method); err == nil {
					_ = s.SendMsg(req) // the node may refuse it
				}
			}
			<-ctx.Done()
		}
	}
	// overHTTP sends a request whose body lacks so many bytes. It cannot see the end of its connection without reading.
	overHTTP := func(addr, line string, body []byte, missing int) func(context.Context) {
		return func(ctx context.Context) {
			conn, err := net.Dial("tcp", addr)
			if err != nil {
				return
			}
			defer conn.Close()
			defer context.AfterFunc(ctx, func() { conn.Close() })()
			host := map[string]string{p.node.HTTP: "localhost", p.node.Etcd: "busy"}[addr]
			fmt.Fprintf(conn, "%s HTTP/1.1\r\nHost: %s\r\nContent-Length: %d\r\n\r\n", line, host, len(body)+missing)
			_, _ = conn.Write(body) // the node may refuse it
			<-ctx.Done()
		}
	}
	const all, from, to = 1 << 30, "YmlnLw==", "YmlnMA==" // big/ and big0
	watch := &etcdpb.WatchCreateRequest{Key: []byte("big/"), RangeEnd: []byte("big0"), StartRevision: 1}
	n := p.node
	return []func(context.Context){
		overGRPC(n.Addr, pb.KVService_Put_FullMethodName, &pb.PutRequest{Key: []byte("k"), Value: p.value}, 900<<10),
		overGRPC(n.Addr, pb.KVService_Scan_FullMethodName, &pb.ScanRequest{Start: bigKey(0)}, all),
		overGRPC(n.Addr, pb.WatchService_Watch_FullMethodName, &pb.WatchRequest{Start: bigKey(0), End: []byte("big0")}, all),
		overGRPC(n.Etcd, etcdpb.KV_Put_FullMethodName, &etcdpb.PutRequest{Key: []byte("k"), Value: p.value}, 900<<10),
		overGRPC(n.Etcd, etcdpb.KV_Range_FullMethodName, &etcdpb.RangeRequest{Key: bigKey(0), RangeEnd: bigKey(3)}, all),
		overGRPC(n.Etcd, etcdpb.Watch_Watch_FullMethodName,
			&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: watch}}, all),
		overHTTP(n.HTTP, "POST /v1/batch", bytes.Repeat(p.value, 3), 1),
		overHTTP(n.HTTP, "GET /v1/kv?prefix=big/", nil, 0),
		overHTTP(n.HTTP, "GET /v1/watch?prefix=big/", nil, 0),
		overHTTP(n.Etcd, "POST /v3/kv/put", p.value, 1),
		overHTTP(n.Etcd, "POST /v3/kv/range", fmt.Appendf(nil, `{"key":%q,"range_end":%q,"limit":6}`, from, to), 0),
		overHTTP(n.Etcd, "POST /v3/watch", fmt.Appendf(nil, `{"create_request":{"key":%q,"range_end":%q,"start_revision":1}}`, from, to), 0),
	}
}

// stallingConn sends only so many bytes, and reports when the node has closed it.
type stallingConn struct {
	net.Conn
	left int
	ctx  context.Context
	lost func()
}

func (c *stallingConn) Write(b []byte) (int, error) {
	c.left -= len(b)
	if c.left < 0 {
		<-c.ctx.Done()
		return 0, net.ErrClosed
	}
	return c.Conn.Write(b)
}

func (c *stallingConn) Close() error {
	c.lost()
	return c.Conn.Close()
}
