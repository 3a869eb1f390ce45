package snapshotter

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testutil"
)

const leaderStore base.StoreID = 3

// checkedSource is a replica whose check returns err.
type checkedSource struct{ err error }

func (s checkedSource) Check() error { return s.err }
func (checkedSource) Failed(error)   {}

// startLeader runs a service for which the pair's source is a follower. Its store is empty, so a snapshot that it takes back fails.
func (p *pair) startLeader(on *memnet.Host) *Service {
	h := &host{t: p.t, dir: "data", fs: engine.NewMemFS(), target: &target{}}
	h.open()
	cc, err := grpc.NewClient("passthrough:///"+p.from.addr, append(DialOptions(), grpc.WithContextDialer(on.Dial))...)
	testutil.Must(p.t, err)
	cfg := testConfig()
	cfg.Engine, cfg.Store, cfg.Target = h.engine, leaderStore, h.target
	cfg.Dial = func(base.StoreID) (grpc.ClientConnInterface, error) { return cc, nil }
	s, err := New(cfg)
	testutil.Must(p.t, err)
	var wg sync.WaitGroup
	wg.Go(func() { err = s.Run(p.t.Context()) })
	p.t.Cleanup(func() {
		wg.Wait()
		testutil.Must(p.t, errors.Join(err, cc.Close(), h.engine.Close()))
	})
	return s
}

func TestAFollowerSendsOnlyWhatItsLeaderCanContinue(t *testing.T) {
	for name, c := range map[string]struct {
		term, index uint64
		to          base.ReplicaID
		check       error
		sent        bool
	}{
		"it is up to date":                   {term: engine.InitialTerm, index: 100, to: 2, sent: true},
		"it is below the leader's log":       {term: engine.InitialTerm, index: 101, to: 2},
		"its last entry is of an older term": {term: engine.InitialTerm + 1, index: 100, to: 2},
		"it does not know the receiver":      {term: engine.InitialTerm, index: 100, to: 4},
		"it is being removed":                {term: engine.InitialTerm, index: 100, to: 2, check: errors.New("removed")},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				network := memnet.New(1)
				p := newPair(t, options{sender: network.NewHost("callers"), receiver: network.NewHost("servers"), config: func(cfg *Config) {
					cfg.Source = func(context.Context, base.ShardID, uint64, uint64) (Source, error) {
						return checkedSource{c.check}, nil
					}
				}})
				d := p.testShard(7, 100, 1000)
				p.to.target.accept = func(m *engine.SnapshotMeta) error {
					if m.From != 3 || m.FromStore != leaderStore {
						t.Errorf("the receiver would respond to replica %d on %s", m.From, m.FromStore)
					}
					return nil
				}
				done := make(chan error, 1)
				var logReleased atomic.Bool
				p.startLeader(network.NewHost("leader")).Send(Request{
					Shard: 7, From: 3, To: c.to, ToStore: sink, Term: c.term, Index: c.index, Done: func(err error) { done <- err },
					Queued:   func(bool) { logReleased.Store(true) },
					Delegate: func(context.Context, bool) (base.StoreID, bool) { return source, true },
				})
				err := p.await(done)
				switch {
				case !c.sent && !errors.Is(err, engine.ErrNoReplica):
					t.Errorf("the leader has not taken the snapshot back: %v", err)
				case c.sent && (err != nil || logReleased.Load()):
					t.Errorf("got %v; the leader's log was released: %t", err, logReleased.Load())
				case c.sent:
					p.same(d, contents(t, p.from.engine, d), 100)
				}
			})
		})
	}
}

func TestASnapshotWaitsAtABusyFollowerOnlyIfThatIsNearer(t *testing.T) {
	for _, nearer := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			network := memnet.New(1)
			p := newPair(t, options{sender: network.NewHost("callers"), receiver: network.NewHost("servers"), config: func(cfg *Config) {
				cfg.MaxSending = 1
				cfg.Source = func(context.Context, base.ShardID, uint64, uint64) (Source, error) { return checkedSource{}, nil }
			}})
			p.to.target.install = func(context.Context, *engine.SnapshotMeta) error {
				time.Sleep(5 * time.Second)
				return nil
			}
			p.testShard(8, 10, 100)
			first := p.send(p.testShard(7, 10, 100))
			time.Sleep(time.Second)
			if !p.from.service.queue.busy() {
				t.Error("the follower has a free slot")
			}
			done := make(chan error, 1)
			p.startLeader(network.NewHost("leader")).Send(Request{
				Shard: 8, From: 3, To: 2, ToStore: sink, Term: engine.InitialTerm, Index: 100, Done: func(err error) { done <- err },
				Delegate: func(_ context.Context, busy bool) (base.StoreID, bool) {
					if busy {
						t.Error("the leader has no free slot")
					}
					return source, nearer
				},
			})
			if err := p.await(done); nearer && err != nil || !nearer && !errors.Is(err, engine.ErrNoReplica) {
				t.Errorf("nearer %t: got %v", nearer, err)
			}
			testutil.Must(t, p.await(first))
		})
	}
}

func TestAWaitingSnapshotEndsWithItsLeadersCall(t *testing.T) {
	q := newQueue(0)
	ctx, cancel := context.WithCancel(t.Context())
	q.add(&job{ctx: ctx, notBefore: time.Hour})
	if _, ended, _ := q.next(0); len(ended) != 0 {
		t.Error("the snapshot does not wait")
	}
	cancel()
	if _, ended, _ := q.next(0); len(ended) != 1 || len(q.mu.current) != 0 {
		t.Errorf("%d snapshots have ended, and %d are left", len(ended), len(q.mu.current))
	}
}
