package views_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

func fails(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("got %v, want %v", err, want)
	}
}

func wantRows(t *testing.T, rows iter.Seq2[client.Row, error], want string) {
	t.Helper()
	var got []string
	for row, err := range rows {
		testutil.Must(t, err)
		got = append(got, fmt.Sprintf("%s=%s", row.Key, row.Value))
	}
	if strings.Join(got, " ") != want {
		t.Errorf("got %v, want %s", got, want)
	}
}

// fixture is a cluster whose shards begin at b, c and d.
type fixture struct {
	*clienttest.Cluster
	db *client.DB
}

func (f fixture) put(t *testing.T, value string, keys ...string) {
	t.Helper()
	b := client.NewBatch()
	for _, k := range keys {
		b.Put([]byte(k), []byte(value))
	}
	_, err := f.db.All().Batch(t.Context(), b)
	testutil.Must(t, err)
}

func (f fixture) snapshot(t *testing.T, ranges ...*client.Range) *client.Snapshot {
	t.Helper()
	s, err := f.db.Snapshot(t.Context(), ranges...)
	testutil.Must(t, err)
	t.Cleanup(func() { s.Close() })
	return s
}

const maxViews = 8

func TestSnapshotsInACluster(t *testing.T) {
	run := func(name string, test func(fixture, *testing.T)) {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := clienttest.Start(t, clienttest.WithSplits([]byte("b"), []byte("c"), []byte("d")),
					clienttest.WithNodeConfig(func(_ int, cfg *node.Config) { cfg.Settings.MaxViews = maxViews }))
				test(fixture{c, c.Client(t)}, t)
			})
		})
	}
	run("reads", fixture.reads)
	run("renewal", fixture.renewal)
	run("batches are whole", fixture.batchesAreWhole)
	run("a View that loses", fixture.viewThatLoses)
	run("a View that is too large", fixture.viewThatIsTooLarge)
	run("nodes that die", fixture.nodesThatDie)
	run("limit and close", fixture.limitAndClose)
	run("consensus is slower than a short pause", fixture.slowConsensus)
}

// Every short write pause fails here. Repeating them for each view would add cool-down until the views miss their deadlines.
func (f fixture) slowConsensus(t *testing.T) {
	var attempts []uint32
	note := func(ctx context.Context, method string, req, resp any, cc *grpc.ClientConn, call grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		err := call(ctx, method, req, resp, cc, opts...)
		if opened, ok := resp.(*pb.OpenViewResponse); ok && err == nil {
			attempts = append(attempts, opened.Tries)
		}
		return err
	}
	db := f.Client(t, client.WithDialOptions(grpc.WithChainUnaryInterceptor(note)))
	f.put(t, "v", "a1")
	f.SetPeerLatency(12 * time.Millisecond)
	ctx, stop := context.WithCancel(t.Context())
	var writers sync.WaitGroup
	defer writers.Wait()
	defer stop()
	for i := range 4 {
		writers.Go(func() {
			for time.Sleep(time.Duration(i) * 6 * time.Millisecond); ctx.Err() == nil; {
				if _, err := f.db.All().Put(ctx, []byte("a1"), nil); err != nil && ctx.Err() == nil {
					t.Error(err)
				}
			}
		})
	}
	for range 2 {
		time.Sleep(4 * time.Second) // the cool-down ends
		s, err := db.Snapshot(ctx)
		testutil.Must(t, err)
		_ = s.Close() // it does not wait long for the nodes
	}
	if attempts[0] != 6 || attempts[1] != 1 {
		t.Errorf("the views needed %v write pauses, want five short ones and a long one, and then only a long one", attempts)
	}
}

func (f fixture) reads(t *testing.T) {
	ctx, all := t.Context(), f.db.All()
	f.put(t, "old", "a1", "b1", "b3", "d1")
	s, part := f.snapshot(t), f.snapshot(t, f.db.Prefix([]byte("a")), f.db.Prefix([]byte("d")))
	testutil.Must(t, all.DeleteAll(ctx))
	f.Split(t, []byte("b2"))
	f.put(t, "new", "a1", "c1")

	wantRows(t, s.Scan(ctx, all), "a1=old b1=old b3=old d1=old")
	wantRows(t, s.Scan(ctx, all, client.Reverse(), client.Limit(2), client.KeysOnly()), "d1= b3=")
	got, err := part.MultiGet(ctx, bytes.Fields([]byte("d1 a2 a1 d1")))
	if testutil.Must(t, err); string(got[0].Bytes) != "old" || got[1].Exists() || string(got[2].Bytes) != "old" || !got[3].Exists() {
		t.Errorf("got %v", got)
	}
	_, err = s.Get(ctx, []byte("c1"))
	fails(t, err, client.ErrNotFound)
	_, err = part.Get(ctx, []byte("b1"))
	fails(t, err, client.ErrOutOfRange)
	_ = s.Close() // it does not wait long for the nodes
	_, err = s.Get(ctx, []byte("a1"))
	fails(t, err, client.ErrClosed)
}

// The client is told of a short time to live, so that it renews soon.
func (f fixture) renewal(t *testing.T) {
	var renewed atomic.Int32
	watch := func(ctx context.Context, method string, req, resp any, cc *grpc.ClientConn, call grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		err := call(ctx, method, req, resp, cc, opts...)
		if opened, ok := resp.(*pb.OpenViewResponse); ok {
			opened.TtlMs = 600
		} else if method == pb.ViewService_RenewView_FullMethodName && err == nil {
			renewed.Add(1)
		}
		return err
	}
	f.db = f.Client(t, client.WithDialOptions(grpc.WithChainUnaryInterceptor(watch)))
	f.snapshot(t)
	eventually(t, "two renewals", func() bool { return renewed.Load() >= 2 })
}

// Each writer keeps four keys equal. Snapshots of two of them have to seal the other participants.
func (f fixture) batchesAreWhole(t *testing.T) {
	const writers = 4
	ctx, stop := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stop()
	var acknowledged [writers]atomic.Uint64
	for w := range writers {
		wg.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				b, value := client.NewBatch(), fmt.Append(nil, n)
				for _, prefix := range "abcd" {
					b.Put(fmt.Appendf(nil, "%c%d", prefix, w), value)
				}
				version, err := f.db.All().Batch(t.Context(), b)
				if err != nil {
					t.Error(err)
					return
				}
				acknowledged[w].Store(version)
			}
		})
	}
	middle, err := f.db.Range([]byte("b"), []byte("d"))
	testutil.Must(t, err)
	for i := range 30 {
		var before [writers]uint64
		for w := range writers {
			before[w] = acknowledged[w].Load()
		}
		s := f.snapshot(t, []*client.Range{f.db.All(), middle}[i%2])
		for w := range writers {
			got, err := s.MultiGet(ctx, bytes.Fields(fmt.Appendf(nil, "b%d c%[1]d", w)))
			if testutil.Must(t, err); got[0].Version != got[1].Version || !bytes.Equal(got[0].Bytes, got[1].Bytes) || got[0].Version < before[w] {
				t.Fatalf("snapshot %d has %v, after version %d was acknowledged", i, got, before[w])
			}
		}
		s.Close()
	}
}

// Every run is overtaken by a write, and reads a key that no run before it has read.
func (f fixture) viewThatLoses(t *testing.T) {
	next := []string{"a1", "a2", "a3", "a4", "c5", "d6", "d7"}
	f.put(t, next[0], "a0", next[0])
	runs := 0
	testutil.Must(t, f.db.View(t.Context(), func(tx *client.Txn) error {
		pointer, err := tx.Get([]byte("a0"))
		if err != nil {
			return err
		}
		runs++
		f.put(t, next[runs], "a0", next[runs-1], next[runs])
		got, err := tx.Get(pointer.Bytes)
		if err == nil && got.Version != pointer.Version {
			err = fmt.Errorf("%v and %v are of different moments", pointer, got)
		}
		return err
	}))
	if runs != 2 {
		t.Errorf("%d runs, want one loss and a run on a fixed state", runs)
	}
}

func (f fixture) viewThatIsTooLarge(t *testing.T) {
	f.put(t, "v", "a1", "d1")
	var keys [][]byte
	for i := range 1100 {
		keys = append(keys, fmt.Appendf(nil, "c%4000d", i))
	}
	testutil.Must(t, f.db.View(t.Context(), func(tx *client.Txn) error {
		wantRows(t, tx.Scan(f.db.All()), "a1=v d1=v")
		_, err := tx.MultiGet(keys)
		return err
	}))
}

func (f fixture) nodesThatDie(t *testing.T) {
	ctx, nodes := t.Context(), f.Nodes()
	f.put(t, "old", "a1", "d1")
	before := f.snapshot(t)
	nodes[0].Crash(t)
	f.put(t, "new", "a1", "d1")
	during := f.snapshot(t)
	wantRows(t, before.Scan(ctx, f.db.All()), "a1=old d1=old")
	nodes[0].Restart(t)

	// The node that has restarted knows neither plan nor copy.
	cc, err := grpc.NewClient(nodes[0].Addr(), append(rpc.DialOptions(), grpc.WithContextDialer(f.Dial))...)
	testutil.Must(t, err)
	defer cc.Close()
	var resp *pb.GetInViewResponse
	eventually(t, "the node reaches the others", func() bool {
		resp, err = pb.NewViewServiceClient(cc).GetInView(ctx, &pb.GetInViewRequest{ViewId: before.ID(), Keys: [][]byte{[]byte("d1")}})
		return status.Code(err) != codes.Unavailable
	})
	if testutil.Must(t, err); len(resp.Rows) != 1 || string(resp.Rows[0].Value) != "old" {
		t.Errorf("passed on: %v", resp)
	}

	nodes[1].Crash(t)
	wantRows(t, during.Scan(ctx, f.db.All()), "a1=new d1=new")
	nodes[1].Restart(t)
	nodes[2].Crash(t)
	nodes[2].Restart(t)
	_, err = during.Get(ctx, []byte("a1"))
	fails(t, err, client.ErrSnapshotLost)
}

func (f fixture) limitAndClose(t *testing.T) {
	ctx := t.Context()
	first := f.snapshot(t)
	var err error
	for i := 0; err == nil && i < 2*maxViews; i++ { // each takes room on two nodes at least
		_, err = f.db.Snapshot(ctx)
	}
	if fails(t, err, client.ErrOverloaded); !strings.Contains(fmt.Sprint(err), "max-views") {
		t.Errorf("no remedy: %v", err)
	}
	testutil.Must(t, f.Admin().CloseView(ctx, first.ID()))
	eventually(t, "the reader hears of the close", func() bool {
		_, err = first.Get(ctx, []byte("a1"))
		return errors.Is(err, client.ErrSnapshotLost)
	})
	testutil.Must(t, f.db.Close())
	eventually(t, "the client's snapshots end with it", func() bool {
		list, err := f.Admin().ListViews(ctx)
		return err == nil && len(list.Views) == 0
	})
}

var eventually = testutil.Poll{Limit: time.Minute, Every: 50 * time.Millisecond}.Until
