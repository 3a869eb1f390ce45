package node

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/kv/serve"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/router"
)

// pair is two accounts that sum up to 0. The first only grows.
type pair [2][]byte

// transfer gives the first account the balance n. The range deletion makes the standby write that account in two entries.
func (p pair) transfer(b *client.Batch, n int) *client.Batch {
	return b.DeleteRange(p[0], append(slices.Clip(p[0]), 0)).Put(p[0], []byte(strconv.Itoa(n))).Put(p[1], []byte(strconv.Itoa(-n)))
}

// span returns the bounds of a range that has just the two accounts.
func (p pair) span() (lo, hi []byte) { return p[0], append(slices.Clip(p[1]), 0) }

// pairReader returns the balances of a pair.
type pairReader func(context.Context) ([]string, error)

func balancesOfScan(rows iter.Seq2[client.Row, error]) (balances []string, _ error) {
	for row, err := range rows {
		if err != nil {
			return nil, err
		}
		balances = append(balances, string(row.Value))
	}
	return balances, nil
}

func balancesOfRows(rows []*pb.Row) (balances []string) {
	for _, row := range rows {
		balances = append(balances, string(row.Value))
	}
	return balances
}

// readersOf returns the ways to read a pair in one state. The plain gRPC calls go to one node.
func (c archiveCluster) readersOf(p pair, kv pb.KVServiceClient) map[string]pairReader {
	lo, hi := p.span()
	both := testutil.Result(c.db.Range(lo, hi))(c.t)
	scan := func(opts ...client.ScanOption) pairReader {
		return func(ctx context.Context) ([]string, error) { return balancesOfScan(both.Scan(ctx, opts...)) }
	}
	transaction := func(run func(context.Context, func(*client.Txn) error) error) pairReader {
		return func(ctx context.Context) (balances []string, err error) {
			err = run(ctx, func(tx *client.Txn) error {
				balances = nil
				for _, key := range p {
					v, err := tx.MultiGet([][]byte{key})
					if err != nil {
						return err
					}
					balances = append(balances, string(v[0].Bytes))
				}
				return nil
			})
			return balances, err
		}
	}
	commit := func(readsOfEach int) pairReader {
		return func(ctx context.Context) (balances []string, _ error) {
			req := &pb.CommitRequest{}
			for i := range p {
				resp, err := kv.MultiGet(ctx, &pb.MultiGetRequest{Keys: p[i : i+1], Read: &pb.ReadOptions{Track: true}})
				if err != nil {
					return nil, err
				}
				balances = append(balances, balancesOfRows(resp.Rows)...)
				req.ReadTokens = append(req.ReadTokens, slices.Repeat([][]byte{resp.ReadToken}, readsOfEach)...)
			}
			_, err := kv.Commit(ctx, req)
			return balances, err
		}
	}
	return map[string]pairReader{
		"Scan": scan(), "Scan with a limit": scan(client.Limit(2)), "Scan at followers": scan(client.AtFollower()),
		"Read": transaction(both.Read), "View": transaction(both.View),
		"MultiGet": func(ctx context.Context) ([]string, error) {
			values, err := both.MultiGet(ctx, p[:])
			if err != nil {
				return nil, err
			}
			return []string{string(values[0].Bytes), string(values[1].Bytes)}, nil
		},
		"Snapshot": func(ctx context.Context) ([]string, error) {
			s, err := c.db.Snapshot(ctx, both)
			if err != nil {
				return nil, err
			}
			defer s.Close()
			return balancesOfScan(s.Scan(ctx, both))
		},
		"gRPC MultiGet whose last part has one key": func(ctx context.Context) ([]string, error) {
			resp, err := kv.MultiGet(ctx, &pb.MultiGetRequest{Keys: append(slices.Repeat(p[:1], serve.FirstKeys), p[1])})
			balances := balancesOfRows(resp.GetRows())
			return balances[max(0, len(balances)-2):], err
		},
		"gRPC Scan in pages": func(ctx context.Context) (balances []string, _ error) {
			for req := (&pb.ScanRequest{Start: lo, End: hi, Limit: 1}); ; {
				resp, err := kv.Scan(ctx, req)
				if balances = append(balances, balancesOfRows(resp.GetRows())...); len(resp.GetNext()) == 0 {
					return balances, err
				}
				req.Start, req.Read = resp.Next, &pb.ReadOptions{StateToken: resp.StateToken}
			}
		},
		"gRPC Scan with track": func(ctx context.Context) ([]string, error) {
			resp, err := kv.Scan(ctx, &pb.ScanRequest{Start: lo, End: hi, Read: &pb.ReadOptions{Track: true}})
			return balancesOfRows(resp.GetRows()), err
		},
		"gRPC Commit of reads": commit(1), "gRPC Commit of reads in two parts": commit(serve.FirstKeys),
	}
}

func TestEveryReadOnAStandbyReturnsAStateOfItsSource(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		source, standby := storage.startCluster(t, "p", 1, 3, nil), storage.startCluster(t, "s", 3, 3, nil)
		near, far := pair{[]byte("k000-a"), []byte("k000-b")}, pair{[]byte("k001-x"), []byte("k002-x")}
		var sent atomic.Int64
		transfer := func(ctx context.Context) error {
			n := int(sent.Add(1))
			_, err := source.db.All().Batch(ctx, near.transfer(far.transfer(new(client.Batch), n), n))
			return err
		}
		source.check(transfer(testContext(t)))
		source.startArchive(continuousSchedule())
		testutil.Result(standby.admin.Restore(testContext(t), &pb.RestoreRequest{Url: s3URL, Follow: true}, nil))(t)
		for _, from := range standby.procs { // so that a step lasts for several reads
			for _, to := range standby.procs {
				clusterOf(t).Net.ChangeLink(from.Host, to.Host, func(l *memnet.Link) { l.Latency = 10 * time.Millisecond })
			}
		}

		ctx, stop := context.WithCancel(t.Context())
		var running sync.WaitGroup
		defer running.Wait()
		defer stop()
		running.Go(func() {
			for ctxutil.Sleep(ctx, 200*time.Millisecond) {
				_ = transfer(ctx) // the sums hold either way
			}
		})
		victim := leaderOf(t, standby.procs, 1)
		gateway := standby.procs[(slices.Index(standby.procs, victim)+1)%3]
		reached := map[string]*atomic.Int64{}
		for where, p := range map[string]pair{" in one shard": near, " across shards": far} {
			for name, read := range standby.readersOf(p, gateway.kv()) {
				last := new(atomic.Int64)
				reached[name+where] = last
				running.Go(func() {
					for ctxutil.Sleep(ctx, 30*time.Millisecond) {
						balances, err := read(ctx)
						if err != nil { // a reader that always fails reaches no transfer
							continue
						}
						n, _ := strconv.ParseInt(append(balances, "")[0], 10, 64)
						if want := []string{fmt.Sprint(n), fmt.Sprint(-n)}; !slices.Equal(balances, want) || n < last.Swap(n) {
							t.Errorf("%s%s has returned %q, which is torn or goes back", name, where, balances)
							stop()
						}
					}
				})
			}
		}
		for _, fault := range []func(){
			func() {},
			func() {},
			func() { splitAt(t, standby.procs, []uint64{100}, "k001-y") },
			func() { // the replay loses its coordinator within a step
				testutil.Poll{Limit: waitTimeout, Every: 5 * time.Millisecond}.Until(t, "a step", func() bool {
					_, value, _, _ := victim.n.eng.Get(placement.StandbyKey(), nil)
					var state pb.ReplayState
					return proto.Unmarshal(value, &state) == nil && state.Cut != state.Goal
				})
				time.Sleep(40 * time.Millisecond)
				victim.kill(0, 1)
			},
			func() { victim.start() },
		} {
			fault()
			goal := sent.Load() + 1
			eventually(t, "all readers to see a new transfer", func(context.Context) error {
				for name, last := range reached {
					if last.Load() < goal && !t.Failed() {
						return fmt.Errorf("%s is at transfer %d of %d", name, last.Load(), goal)
					}
				}
				return nil
			})
			if t.Failed() {
				return
			}
		}
	})
}

func TestAStandbyThatIsStuckBetweenTwoPointsSaysSo(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		source, standby := storage.startCluster(t, "p", 1, 1, nil), storage.startCluster(t, "s", 1, 3, nil)
		followed, own := pair{[]byte("k001-x"), []byte("k002-x")}, pair{[]byte("a"), []byte("b")}
		testutil.Result(source.db.All().Batch(testContext(t), followed.transfer(new(client.Batch), 1)))(t)
		source.startArchive(continuousSchedule())
		testutil.Result(standby.admin.Restore(testContext(t), &pb.RestoreRequest{Url: s3URL, Follow: true}, nil))(t)
		routes, key := standby.procs[0].member().router, base.UserKey(followed[0])
		unaware := testutil.Result(routes.FindState(testContext(t), wire.SpanOf(key), router.Need{}))(t)
		unaware.Standby = false
		if got := routes.GetOneState(testContext(t), [][]byte{key}, router.ReadMode{}, &unaware); !errors.Is(got.Errs[0], router.ErrHistoryLost) {
			t.Errorf("a read at a version that was not chosen for a standby has ended with %v", got.Errs[0])
		}
		storage.s3.SetHook(denyAll)
		standby.awaitStatus("a failure", func(s *pb.BackupCatalog) bool { return s.Standby.Error != "" })
		editRecord(standby, placement.StandbyKey(), new(pb.ReplayState), func(s *pb.ReplayState) { s.Goal++ })
		says := func(err error) bool { return err != nil && strings.Contains(err.Error(), "between two restore points") }
		both := testutil.Result(standby.db.Range(followed.span()))(t)
		eventually(t, "a scan that fails", func(ctx context.Context) error {
			ctx, cancel := context.WithTimeout(ctx, time.Second)
			defer cancel()
			if _, err := balancesOfScan(both.Scan(ctx)); !says(err) || !errors.Is(err, client.ErrUnavailable) {
				return fmt.Errorf("it has ended with %v", err)
			}
			return nil
		})
		wantAll := func(p pair) {
			t.Helper()
			for name, read := range standby.readersOf(p, standby.procs[0].kv()) {
				if balances, err := read(testContext(t)); err != nil || !slices.Equal(balances, []string{"1", "-1"}) {
					t.Errorf("%s of %q has returned %q, %v", name, p, balances, err)
				}
			}
		}
		for name, read := range standby.readersOf(followed, standby.procs[0].kv()) {
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			// Reads of rows that the step has not changed may also prove to be those of the last point.
			if balances, err := read(ctx); !says(err) && (!strings.HasPrefix(name, "gRPC Commit of reads") || err != nil) {
				t.Errorf("%s has returned %q, %v", name, balances, err)
			}
			cancel()
		}
		testutil.Result(balancesOfScan(both.Scan(testContext(t), client.Latest())))(t)
		testutil.Result(standby.db.All().Get(testContext(t), followed[0]))(t)
		testutil.Result(standby.db.All().Batch(testContext(t), own.transfer(new(client.Batch), 1)))(t)
		wantAll(own)
		testutil.Result(standby.admin.Promote(testContext(t), true))(t)
		wantAll(followed)
	})
}
