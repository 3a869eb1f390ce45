package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/router"
)

const scannedRows, scannedRowBytes = 100, 3 << 10

// putScannedRows writes more than one page of rows between row/ and row0.
func putScannedRows(p *proc) {
	for i := range scannedRows {
		p.putRows(wire.Row{Key: fmt.Appendf(nil, "row/%02d", i), Value: make([]byte, scannedRowBytes)})
	}
}

// scanCosts returns the estimated CPU time of a node's range reads so far, by class, in nanoseconds.
func scanCosts(p *proc) map[string]float64 {
	synctest.Wait()
	costs := testutil.Series(p.t, p.n.reg, "shardd_node_scan_cost_seconds_total")
	for class := range costs {
		costs[class] *= 1e9
	}
	return costs
}

// wantCharged fails unless a read of so many bytes passes the queue with the right priority. A byte costs at least a nanosecond.
func wantCharged(t *testing.T, p *proc, name string, low bool, bytes float64, read func(context.Context) error) {
	t.Helper()
	ctx, classes := testContext(t), []string{"short", "long"}
	if low {
		ctx, classes = client.LowPriority(ctx), []string{"low"}
	}
	before := scanCosts(p)
	if err := read(ctx); err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	after, charged := scanCosts(p), 0.0
	for _, class := range classes {
		charged += after[class] - before[class]
	}
	if charged < bytes {
		t.Errorf("%s: the classes %v were charged for %.0f of %.0f bytes; before %v, after %v", name, classes, charged, bytes, before, after)
	}
}

// lowPriorityHTTP asks for low priority in each request.
type lowPriorityHTTP struct{ http.RoundTripper }

func (l lowPriorityHTTP) RoundTrip(r *http.Request) (*http.Response, error) {
	r = r.Clone(r.Context())
	r.Header.Set("Shardd-Priority", "low")
	return l.RoundTripper.RoundTrip(r)
}

func TestEveryWayToReadARangePassesTheScanQueueWithItsPriority(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startGuarded(t)
		putScannedRows(c.proc)
		for _, low := range []bool{false, true} {
			if low {
				c.user.web.Transport = lowPriorityHTTP{c.user.web.Transport}
			}
			for _, w := range ways() {
				if !w.onRange || w.writes || w.blind || w.fromArchive {
					continue
				}
				bytes := float64(scannedRows * scannedRowBytes)
				if w.name == "scan in reverse" { // it reads only keys
					bytes = scannedRows
				} else if w.sums {
					bytes = 1
				}
				wantCharged(t, c.proc, w.name, low, bytes, func(ctx context.Context) error {
					keys, err := w.run(ctx, c.user, []byte("row/"), []byte("row0"))
					if err == nil && len(keys) != scannedRows && !w.sums {
						err = fmt.Errorf("got %d rows", len(keys))
					}
					return err
				})
			}
		}
	})
}

// readToEnd receives all messages of a stream.
func readToEnd[M any](stream interface{ Recv() (M, error) }, err error) error {
	for err == nil {
		_, err = stream.Recv()
	}
	if err == io.EOF {
		return nil
	}
	return err
}

func TestEveryRangeReadOfAKeyspacePassesTheScanQueueWithItsPriority(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const keys, size = 300, 1 << 10
		p := startEtcd(t, 1, nil)[0]
		p.putMany(keys, func(i int) string { return fmt.Sprint("k", i) }, strings.Repeat("v", size), 0)
		all := func(r *etcdpb.RangeRequest) *etcdpb.RangeRequest {
			r.Key, r.RangeEnd = allKeys, allKeys
			return r
		}
		ranged := func(r *etcdpb.RangeRequest) func(context.Context) error {
			return func(ctx context.Context) error { _, err := p.Range(ctx, all(r)); return err }
		}
		for _, c := range []struct {
			name  string
			bytes float64
			read  func(context.Context) error
		}{
			{"range", keys * size, ranged(&etcdpb.RangeRequest{})},
			{"count", keys, ranged(&etcdpb.RangeRequest{CountOnly: true})},
			{"sort", keys * size, ranged(&etcdpb.RangeRequest{SortTarget: etcdpb.RangeRequest_VALUE, SortOrder: etcdpb.RangeRequest_DESCEND})},
			{"transaction", keys * size, func(ctx context.Context) error {
				_, err := p.Txn(ctx, &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{txnRange(all(&etcdpb.RangeRequest{}))}})
				return err
			}},
			{"stream", keys, func(ctx context.Context) error {
				return readToEnd[*etcdpb.RangeStreamResponse](p.RangeStream(ctx, all(&etcdpb.RangeRequest{})))
			}},
			{"snapshot", keys, func(ctx context.Context) error {
				return readToEnd[*etcdpb.SnapshotResponse](p.Snapshot(ctx, &etcdpb.SnapshotRequest{}))
			}},
			{"hash", keys, func(ctx context.Context) error { _, err := p.HashKV(ctx, &etcdpb.HashKVRequest{}); return err }},
		} {
			wantCharged(t, p.proc, c.name, false, c.bytes, c.read)
			wantCharged(t, p.proc, c.name, true, c.bytes, c.read)
		}

		before := scanCosts(p.proc)
		lease := p.mustGrant(60)
		p.mustPut("leased", "v", lease)
		if _, err := p.LeaseRevoke(testContext(t), &etcdpb.LeaseRevokeRequest{ID: lease}); err != nil {
			t.Fatal(err)
		}
		if _, err := p.Range(testContext(t), &etcdpb.RangeRequest{Key: []byte("k1"), Revision: 2}); err != nil {
			t.Fatal(err)
		}
		if after := scanCosts(p.proc); after["short"] != before["short"] || after["long"] != before["long"] {
			t.Errorf("a lease or a get has waited among the range reads of clients: before %v, after %v", before, after)
		}
	})
}

// wantEqualShares runs eight loops of one read and one loop of another, beside gets, while the CPU of p seems busy. Time passes only
// while the reads yield.
func wantEqualShares(t *testing.T, p *proc, get, heavy, light func(context.Context) error) {
	t.Helper()
	var done [2]atomic.Int64
	var over atomic.Bool
	var getter, readers sync.WaitGroup
	ctx, stopGets := context.WithCancel(testContext(t))
	timedGet := func() {
		began := time.Now()
		if err := get(ctx); ctx.Err() == nil && (err != nil || time.Since(began) > 5*time.Millisecond) {
			t.Errorf("a get took %s: %v", time.Since(began), err)
		}
	}
	if err := errors.Join(get(ctx), light(ctx)); err != nil {
		t.Fatal(err)
	}
	getter.Go(func() {
		for ctxutil.Sleep(ctx, 3*time.Millisecond) {
			timedGet()
			p.n.governor.NoteWait(governor.CPU, time.Second, 0)
		}
	})
	time.Sleep(300 * time.Millisecond)
	for i := range 9 {
		read, count := []func(context.Context) error{heavy, light}[i/8], &done[i/8]
		readers.Go(func() {
			for !over.Load() && count.Add(1) < 1000 {
				if err := read(ctx); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	time.Sleep(300 * time.Millisecond)
	heavyBefore, lightBefore := done[0].Load(), done[1].Load()
	time.Sleep(2 * time.Second)
	// Without shares, the ratio would be 8. Up to eight heavy reads may have been almost done at the start.
	if h, l := done[0].Load()-heavyBefore, done[1].Load()-lightBefore; h < 8 || h > 2*l+8 || l > 2*h+8 {
		t.Errorf("eight loops have made %d reads in two seconds, and one loop %d", h, l)
	}
	over.Store(true)
	readers.Wait()
	stopGets()
	getter.Wait()
	latency, err := p.member().admin.Latency(t.Context(), nil)
	if err != nil || len(latency.Yields) == 0 || latency.Yields[0].Work != "scan" || latency.Yields[0].Cause != "cpu" {
		t.Errorf("the node says that these have yielded: %v, %v", latency.GetYields(), err)
	}
}

func fourScanWorkers(c *Config) { c.Settings.ScanWorkers = 4 }

func TestPrincipalsGetEqualSharesForTheirScans(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ca := pkitest.New(t, base.ClusterID{})
		p := newProc(t, "1")
		p.tune = fourScanWorkers
		initAll(t, p.withTLS(ca, 1, "").start(), []*proc{p}, 1)
		settled(t, p, 1)
		applyRights(t, p, "  - {name: user, grants: [{on: all, may: [read]}]}\n")
		putScannedRows(p)
		ops, user := newGuardedClient(t, p, ca, "ops"), newGuardedClient(t, p, ca, "user")
		scan := func(c *guardedClient) func(context.Context) error {
			return func(ctx context.Context) error { _, err := keysIn(c.db.All().Scan(ctx)); return err }
		}
		get := func(ctx context.Context) error { _, err := ops.db.All().Get(ctx, []byte("row/00")); return err }
		wantEqualShares(t, p, get, scan(ops), scan(user))
	})
}

func TestKeyspacesGetEqualSharesForTheirRanges(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, fourScanWorkers)[0]
		if err := p.member().keyspaceManager().Create(testContext(t), "other", catalog.Limits{QuotaBytes: 1 << 30}); err != nil {
			t.Fatal(err)
		}
		list := func(name string) func(context.Context) error {
			for i := range 200 {
				put := &etcdpb.PutRequest{Key: fmt.Append(nil, "k", i), Value: make([]byte, 1<<10)}
				if _, err := p.keyspaces().Put(testContext(t), name, put); err != nil {
					t.Fatal(err)
				}
			}
			return func(ctx context.Context) error {
				var out keyspace.Output
				defer out.Release()
				_, err := p.keyspaces().Range(ctx, name, &etcdpb.RangeRequest{Key: allKeys, RangeEnd: allKeys}, &out)
				return err
			}
		}
		get := func(ctx context.Context) error {
			_, err := p.Range(ctx, &etcdpb.RangeRequest{Key: []byte("k1")})
			return err
		}
		wantEqualShares(t, p.proc, get, list(testKeyspace), list("other"))
	})
}

func TestAForwardedScanKeepsItsOwnerAndItsPriority(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		leader, others := startWithFixedLeader(t)
		putScannedRows(leader)
		scan := func(owner string) func(context.Context) error {
			return func(ctx context.Context) error {
				ctx = router.WithScanOwner(ctx, owner)
				for _, err := range others[0].member().router.Scan(ctx, base.UserStart(), base.UserKey([]byte("s")), router.ScanOptions{}) {
					if err != nil {
						return err
					}
				}
				return nil
			}
		}
		wantCharged(t, leader, "a forwarded scan", true, scannedRows*scannedRowBytes, scan("a"))
		get := func(ctx context.Context) error {
			_, err := others[1].kv().Get(ctx, &pb.GetRequest{Key: []byte("row/00")})
			return err
		}
		wantEqualShares(t, leader, get, scan("a"), scan("b"))
	})
}

// startWithFixedLeader starts three nodes that never move a leadership, and returns the leader of the only shard of user data first.
func startWithFixedLeader(t *testing.T) (*proc, []*proc) {
	ps := startEtcd(t, 3, func(c *Config) { c.Settings.ScanWorkers, c.Settings.NoBalance = 4, true })
	ps[0].mustPut("k", "v", 0)
	leader, others := sequencerOf(ps)
	return leader.proc, []*proc{others[0].proc, others[1].proc}
}

func TestAClientThatReadsNoPagesHoldsNoTurn(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, d := oneNodeWith(t, fourScanWorkers)
		putScannedRows(p)
		stuck, scans := openOps(t, p, rpc.ClassClient), make([]wire.Op, 500)
		for i := range scans { // their pages are several times what flow control lets through
			scans[i] = op(d, wire.OpScan, uint64(i), "row/", "row0")
		}
		stuck.send(scans...)
		synctest.Sleep(time.Second)
		if n := p.n.requests.Pages(); n < 1 || n > 8 {
			t.Errorf("the stream holds %d pages", n)
		}
		began := time.Now()
		resp, err := p.kv().Scan(testContext(t), &pb.ScanRequest{})
		if took := time.Since(began); err != nil || len(resp.Rows) != scannedRows || took > 100*time.Millisecond {
			t.Errorf("another scan of the same owner has read %d rows in %s: %v", len(resp.GetRows()), took, err)
		}
		stuck.stop()
		synctest.Sleep(time.Second)
		if n := p.n.requests.Pages(); n != 0 {
			t.Errorf("%d pages are held after the stream has ended", n)
		}
	})
}
