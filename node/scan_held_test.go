package node

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace"
	"github.com/shardd/shardd/node/internal/kv/serve"
)

// holdScans makes each long page at a node yield for as long as it may, which is 500 ms, until the test ends. It reports delayed gets,
// and pages that use up the share.
func holdScans(t *testing.T, p *proc) {
	q := p.n.requests.Scans()
	var holder sync.WaitGroup
	t.Cleanup(holder.Wait)
	holder.Go(func() {
		for ctxutil.Sleep(t.Context(), 10*time.Millisecond) {
			q.NoteGet()
			p.n.governor.NoteWait(governor.CPU, time.Second, 0)
			q.Submit(scanqueue.Page{
				Caller: scanqueue.Caller{Owner: 1}, Wide: true, Again: true,
				Read: func(int) scanqueue.Result { return scanqueue.Result{Bytes: 1 << 30} },
			})
		}
	})
	time.Sleep(time.Second)
}

func TestAScanThatHasWaitedForALockDoesNotYieldAgain(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, d := oneNodeWith(t, fourScanWorkers)
		p.putRows(wire.Row{Key: []byte("k")})
		holdScans(t, p)
		ctx := testContext(t)
		step := wire.Sub{Code: wire.OpPut, Key: base.UserKey([]byte("k"))}
		participant := wire.Participant{RecoveryTimeout: 1200 * time.Millisecond, Spans: []wire.Span{step.Span()}, Steps: step.Append(nil)}
		binary.BigEndian.PutUint64(participant.ID[:], wire.TimestampAt(time.Now()))
		prepare := wire.Op{Code: wire.OpPrepare, Flags: wire.FlagNoWait, Key: step.Key, Value: participant.Encode()}
		if resp, err := p.member().router.Do(ctx, prepare); err != nil || resp.Code != wire.OK {
			t.Fatalf("prepare: %s, %v", resp.Code, err)
		}

		stream, scan := openOps(t, p, rpc.ClassClient), op(d, wire.OpScan, 1, "", "")
		scan.Key, scan.Value = d.Start, d.End
		stream.send(scan)
		began := time.Now()
		var took [3]time.Duration
		var reads sync.WaitGroup
		for i, read := range []func() error{
			func() error { _, err := p.kv().Get(ctx, &pb.GetRequest{Key: []byte("k")}); return err },
			func() error { _, err := p.kv().Scan(ctx, &pb.ScanRequest{}); return err },
			func() error {
				if resp, err := stream.next(); err != nil || resp.Code != wire.OK {
					return fmt.Errorf("the scan on a stream: %s, %v", resp.Code, err)
				}
				return nil
			},
		} {
			reads.Go(func() {
				if err := read(); err != nil {
					t.Error(err)
				}
				took[i] = time.Since(began)
			})
		}
		reads.Wait()
		if took[0] < time.Second || max(took[1], took[2]) > took[0]+100*time.Millisecond {
			t.Errorf("a get, a unary scan and a scan on a stream have waited for the lock for %v", took)
		}
	})
}

func TestTheScansOfATransactionKeepTheirPagesWhileTheyYield(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, _ := oneNodeWith(t, fourScanWorkers)
		putScannedRows(p)
		pages := func() int {
			resp, err := p.kv().Scan(testContext(t), &pb.ScanRequest{Read: &pb.ReadOptions{Track: true}})
			if err != nil {
				t.Fatal(err)
			}
			reads, err := serve.DecodeReadTokens([][]byte{resp.ReadToken})
			if err != nil || len(resp.Rows) != scannedRows {
				t.Fatalf("got %d rows: %v", len(resp.Rows), err)
			}
			return len(reads)
		}
		free := pages()
		holdScans(t, p)
		if held := pages(); held != free {
			t.Errorf("the scan takes %d pages while it yields, and else %d", held, free)
		}
	})
}

func TestAUnaryScanThatYieldsReturnsItsRowsInTime(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, _ := oneNodeWith(t, fourScanWorkers)
		var want []string
		for i := range 12 { // each row fills a page
			want = append(want, fmt.Sprintf("%02d", i))
			p.putRows(wire.Row{Key: []byte(want[i]), Value: make([]byte, 256<<10)})
		}
		holdScans(t, p)
		for _, c := range []struct {
			timeout, within time.Duration
			reverse, track  bool
		}{
			{2 * time.Second, 1600 * time.Millisecond, false, false},
			{2 * time.Second, 1600 * time.Millisecond, true, false},
			{2 * time.Second, 1600 * time.Millisecond, false, true},
			{2 * time.Second, 1600 * time.Millisecond, true, true},
			{time.Hour, 5600 * time.Millisecond, false, false}, // like a scan by HTTP, which has no deadline
		} {
			req := &pb.ScanRequest{Reverse: c.reverse, Read: &pb.ReadOptions{Track: c.track}}
			var got []string
			for more := true; more; {
				ctx, cancel := context.WithTimeout(t.Context(), c.timeout)
				began := time.Now()
				resp, err := p.kv().Scan(ctx, req)
				cancel()
				if took := time.Since(began); err != nil || took > c.within || len(got) > len(want) {
					t.Fatalf("%+v: after the rows %v, a call took %s: %v", c, got, took, err)
				}
				for _, row := range resp.Rows {
					got = append(got, string(row.Key))
				}
				more = len(resp.Next) > 0
				if c.reverse {
					req.End = resp.Next
				} else {
					req.Start = resp.Next
				}
			}
			if c.reverse {
				slices.Reverse(got)
			}
			if !slices.Equal(got, want) {
				t.Errorf("%+v: got the rows %v", c, got)
			}
		}
	})
}

func TestListsThatYieldLeaveMemoryForPutsAndGets(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, func(c *Config) { c.Settings.ScanWorkers, c.Settings.MemoryBytes = 4, 64<<20 })[0]
		p.putMany(200, func(i int) string { return fmt.Sprint("list/", i) }, strings.Repeat("v", 4<<10), 0)
		holdScans(t, p.proc)
		var lists sync.WaitGroup
		var refused atomic.Int64
		for range 40 { // together they need the whole budget of 32 MiB
			lists.Go(func() {
				var out keyspace.Output
				defer out.Release()
				_, err := p.keyspaces().Range(t.Context(), testKeyspace, &etcdpb.RangeRequest{Key: []byte("list/"), RangeEnd: []byte("list0")}, &out)
				if errors.Is(err, etcdpb.ErrTooManyRequests) {
					refused.Add(1)
				}
			})
			synctest.Wait()
		}
		t.Cleanup(lists.Wait)
		time.Sleep(100 * time.Millisecond)
		if n := refused.Load(); n == 0 || n > 20 {
			t.Errorf("%d lists were refused", n)
		}
		p.mustPut("k", strings.Repeat("v", 1<<20), 0)
		if _, err := p.Range(testContext(t), &etcdpb.RangeRequest{Key: []byte("k")}); err != nil {
			t.Errorf("a get beside the lists: %v", err)
		}
	})
}
