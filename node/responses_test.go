package node

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
)

// Hazard: a few hundred clients that scanned large values at the same time took the memory of a node.
func TestResponsesAreBoundedInSum(t *testing.T) { inVirtualTime(t, testResponsesAreBoundedInSum) }

func testResponsesAreBoundedInSum(t *testing.T) {
	p := newProc(t, "a")
	p.tune = func(c *Config) { c.Settings.MemoryBytes = 256 << 20 }
	p.start()
	initAll(t, p, []*proc{p}, 1)
	value := bytes.Repeat([]byte("v"), 500<<10)
	for i := range 8 {
		eventually(t, "put", func(ctx context.Context) error {
			_, err := p.kv().Put(ctx, &pb.PutRequest{Key: fmt.Appendf(nil, "big/%d", i), Value: value})
			return err
		})
	}
	limit := p.n.memory.responses
	stop, seen := make(chan struct{}), make(chan int64)
	go func() {
		most, look := int64(0), time.Tick(time.Millisecond)
		for {
			most = max(most, p.n.requests.ResponseBytes())
			select {
			case <-stop:
				seen <- most
				return
			case <-look:
			}
		}
	}()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	var wg sync.WaitGroup
	for range 3 * limit / (4 << 20) { // three times what has room
		wg.Go(func() {
			r, err := p.kv().Scan(ctx, &pb.ScanRequest{Start: []byte("big/")})
			if err != nil || len(r.Rows) != 8 {
				t.Errorf("scan: %d rows, %v", len(r.GetRows()), err)
			}
		})
	}
	wg.Wait()
	close(stop)
	if most := <-seen; most > limit || most < 4<<20 {
		t.Errorf("responses took up to %d bytes, the limit is %d", most, limit)
	}
	eventually(t, "all room is given back", func(context.Context) error {
		if n := p.n.requests.ResponseBytes(); n != 0 {
			return fmt.Errorf("%d bytes are in use", n)
		}
		return nil
	})
}

// What a client has not read when it leaves must not count for good.
func TestAResponseEndsWithItsConnection(t *testing.T) {
	inVirtualTime(t, testAResponseEndsWithItsConnection)
}

func testAResponseEndsWithItsConnection(t *testing.T) {
	p := newProc(t, "a").start()
	initAll(t, p, []*proc{p}, 1)
	value := bytes.Repeat([]byte("v"), 1<<20)
	eventually(t, "put", func(ctx context.Context) error {
		_, err := p.kv().Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: value})
		return err
	})
	cc, cluster := p.connect(), clusterOf(t)
	if err := get(testContext(t), cc); err != nil { // opens the connection
		t.Fatal(err)
	}
	// No response arrives from now on, so those that exceed the network's window stay with the server.
	cluster.Net.ChangeLink(p.Host, cluster.Clients, func(l *memnet.Link) { l.Cut = true })
	for range 3 {
		s, err := cc.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true}, pb.KVService_Get_FullMethodName)
		if err == nil {
			err = errors.Join(s.SendMsg(&pb.GetRequest{Key: []byte("k")}), s.CloseSend())
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	time.Sleep(time.Second)
	if p.n.requests.ResponseBytes() == 0 {
		t.Fatal("the server holds no response")
	}
	cc.Close()
	cluster.Net.Heal()
	eventually(t, "all room is given back", func(context.Context) error {
		runtime.GC()
		if n := p.n.requests.ResponseBytes(); n != 0 {
			return fmt.Errorf("%d bytes are in use", n)
		}
		return nil
	})
}

// sameBytes sends one slice as every message.
type sameBytes []byte

func (sameBytes) Name() string { return "proto" }
func (b sameBytes) Marshal(any) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(b)}, nil
}
func (sameBytes) Unmarshal(mem.BufferSlice, any) error { return nil }

// stuckConn lets so many bytes out and no more.
type stuckConn struct {
	net.Conn
	left  int
	stuck *atomic.Int64
	over  <-chan struct{}
}

func (c *stuckConn) Write(b []byte) (int, error) {
	if c.left -= len(b); c.left < 0 {
		c.stuck.Add(1)
		<-c.over
		return 0, net.ErrClosed
	}
	return c.Conn.Write(b)
}

// Hazard: a few clients that sent large messages slowly, or not to their end, took the memory of a node.
func TestUnfinishedMessagesAreBoundedInSum(t *testing.T) {
	testcluster.Run(t, testUnfinishedMessagesAreBoundedInSum) // not in parallel, because it measures the heap
}

func testUnfinishedMessagesAreBoundedInSum(t *testing.T) {
	if testing.Short() {
		t.Skip("opens 220 connections, which is slow under the race detector; not with -short")
	}
	const size, limit, perConn = 1 << 20, 8 << 20, 320 << 10 // gRPC has two buffers of 128 KiB for each connection
	p := newProc(t, "a")
	p.tune = func(c *Config) { c.Settings.MessageBytes = limit }
	p.start()
	payload := make(sameBytes, size)
	heap := func() int {
		var m runtime.MemStats
		runtime.GC()
		runtime.GC() // only the second one frees the pooled buffers of the refused messages
		runtime.ReadMemStats(&m)
		return int(m.HeapAlloc)
	}
	for _, clients := range []int{20, 200} {
		before := heap()
		ctx, cancel := context.WithCancel(context.Background())
		var stuck, refused atomic.Int64
		var wg sync.WaitGroup
		var conns []*grpc.ClientConn
		for range clients {
			cc, err := grpc.NewClient("passthrough:///"+p.Addr(), grpc.WithTransportCredentials(insecure.NewCredentials()),
				grpc.WithReadBufferSize(1<<10), grpc.WithWriteBufferSize(32<<10),
				grpc.WithContextDialer(func(dial context.Context, addr string) (net.Conn, error) {
					c, err := clusterOf(t).Dial(dial, addr)
					return &stuckConn{Conn: c, left: size - 64<<10, stuck: &stuck, over: ctx.Done()}, err
				}))
			if err != nil {
				t.Fatal(err)
			}
			conns = append(conns, cc)
			wg.Go(func() {
				err := cc.Invoke(ctx, pb.KVService_Put_FullMethodName, payload, nil, grpc.ForceCodecV2(payload))
				if status.Code(err) == codes.ResourceExhausted {
					refused.Add(1)
				} else if ctx.Err() == nil {
					t.Errorf("a message without an end was answered: %v", err)
				}
			})
		}
		want := int64(clients - limit/size)
		eventually(t, "every message is refused or nearly there", func(context.Context) error {
			if n := refused.Load(); n < want || n+stuck.Load() < int64(clients) {
				return fmt.Errorf("%d refused, %d nearly there", refused.Load(), stuck.Load())
			}
			return nil
		})
		grown := heap() - before
		t.Logf("%d unfinished messages of %d MiB: heap grown by %d MiB, %d refused", clients, size>>20, grown>>20, refused.Load())
		if most := limit + clients*perConn + 16<<20; grown > most {
			t.Errorf("the heap has grown by %d MiB, more than %d", grown>>20, most>>20)
		}
		cancel()
		for _, cc := range conns {
			cc.Close()
		}
		wg.Wait()
	}
}

// Hazard: what was short for a moment was reported as damage, or not at all.
func TestHealthNamesAShortageOfFiles(t *testing.T) { inVirtualTime(t, testHealthNamesAShortageOfFiles) }

func testHealthNamesAShortageOfFiles(t *testing.T) {
	p := newProc(t, "a")
	p.tune = func(c *Config) { c.MaxFiles = 150 }
	p.start()
	admin := pb.NewAdminServiceClient(p.conn)
	files := func() *pb.HealthCheck {
		ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
		defer cancel()
		r, err := admin.Health(ctx, &pb.HealthRequest{})
		if err != nil {
			t.Fatal(err)
		}
		for _, c := range r.Checks {
			if c.Name == "files" {
				return c
			}
		}
		t.Fatal("no check of files")
		return nil
	}
	if c := files(); !c.Ok {
		t.Fatalf("before: %v", c)
	}
	for range p.n.files.conns + 1 {
		dialRaw(t, p.Addr())
	}
	eventually(t, "the refusal is a finding", func(context.Context) error {
		if files().Ok {
			return errors.New("nothing is found")
		}
		return nil
	})
}

func TestFilesAreDividedUp(t *testing.T) {
	for _, limit := range []int{1, 256, 1024, wantedFiles, 1 << 20} {
		d := divideFiles(limit)
		used := ownFiles + d.tables + d.http + d.conns + d.kept
		if limit >= 256 && used > limit || d.conns-d.kept < 8 {
			t.Errorf("of %d files %d are given away: %+v", limit, used, d)
		}
	}
	var lim syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &lim); err != nil || lim.Cur+1 < lim.Max {
		t.Errorf("the soft limit of open files is %d, the hard one %d (%v)", lim.Cur, lim.Max, err)
	}
	for path, want := range map[string]bool{
		"/shardd.v1.Peer/Bulk": true, "/shardd.v1.Ops/Node": true, "/shardd.v1.Ops/Client": false,
		pb.InternalService_Report_FullMethodName: true, pb.KVService_Put_FullMethodName: false,
	} {
		if rpcpolicy.IsNodeMethod(path) != want {
			t.Errorf("%s from a node: %v", path, !want)
		}
	}
}
