package node

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	pb "github.com/shardd/shardd/api/shardd/v1"
	adminclient "github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/verdict"
)

func awaitReady(t *testing.T, ps ...*proc) {
	t.Helper()
	for _, p := range ps {
		eventually(t, p.name+" is ready", func(context.Context) error { return p.n.checks.Ready() })
	}
}

// awaitFinding waits until a check of the cluster or of the node fails with a text.
func awaitFinding(t *testing.T, p *proc, check, text string) {
	t.Helper()
	eventually(t, check+" fails", func(ctx context.Context) error {
		if bad, err := failed(ctx, p); !strings.Contains(bad[check], text) {
			return fmt.Errorf("%v %v", bad, err)
		}
		return nil
	})
}

// surveyAt runs the checks of `shardctl health` with one endpoint.
func surveyAt(ctx context.Context, p *proc) *verdict.Survey {
	a, err := adminclient.Open([]string{p.Addr()}, inMemory(p.t))
	if err != nil {
		p.t.Fatal(err)
	}
	defer a.Close()
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	self, _ := a.NodeStatus(ctx) // a failure shows in the checks
	return verdict.Asker{
		At:         func(n *pb.NodeInfo) (verdict.Node, error) { return a.At(n.Address), nil },
		NoResponse: func(_ string, err error) string { return err.Error() },
	}.Survey(ctx, a, self, 5*time.Second)
}

func putRandom(ctx context.Context, p *proc, key string, size int) error {
	value := make([]byte, size)
	rand.Read(value) // never fails
	_, err := p.kv().Put(ctx, &pb.PutRequest{Key: []byte(key), Value: value})
	return err
}

// startBalanced starts a cluster whose placement driver works. Each node can join again after it has lost its data.
func startBalanced(t *testing.T, nodes, shards int, tune func(*proc, *Config)) (ps []*proc) {
	for i := range nodes {
		p := newProc(t, fmt.Sprint("p", i))
		p.tune = func(c *Config) {
			c.Settings.NoBalance = false
			tune(p, c)
		}
		ps = append(ps, p.start())
	}
	initAll(t, ps[0], ps, shards)
	awaitReady(t, ps...)
	for _, p := range ps {
		p.join = addrs(ps)
	}
	return ps
}

func TestARestartedNodeIsReadyOnceItHasCaughtUp(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startSettled(t, 3, 2)
		awaitReady(t, ps...)
		late := ps[2]
		late.halt()
		for i := range 40 {
			eventually(t, "put", func(ctx context.Context) error { return putRandom(ctx, ps[0], fmt.Sprint("a", i), 8<<10) })
		}
		for _, p := range ps[:2] {
			clusterOf(t).Net.ChangeLink(p.Host, late.Host, func(l *memnet.Link) { l.BytesPerSecond = 8 << 10 })
		}
		late.start()
		for range 15 { // longer than a node waits for the faults of others
			time.Sleep(time.Second)
			if late.n.checks.Ready() == nil {
				t.Fatal("the node is ready before it can have received the writes")
			}
			if err := errors.Join(ps[0].n.checks.Ready(), ps[1].n.checks.Ready()); err != nil {
				t.Fatal(err)
			}
		}
		awaitFinding(t, ps[0], verdict.CaughtUp, late.n.self().String())
		awaitFinding(t, ps[0], verdict.NodeToSpare, "would stop")
		clusterOf(t).Net.Heal()
		awaitReady(t, late)

		// A majority that starts at once becomes ready without the third node.
		for _, p := range ps {
			p.halt()
		}
		awaitReady(t, ps[0].start(), ps[1].start())
	})
}

func TestReadinessIsEnoughToReplaceAllVolumes(t *testing.T) {
	for _, tc := range []struct {
		nodes int
		named bool
	}{{3, true}, {5, false}} {
		runInVirtualTime(t, fmt.Sprint(tc.nodes, " nodes"), func(t *testing.T) {
			if testing.Short() && tc.nodes > 3 {
				t.Skip("not with -short")
			}
			const shards = 6
			ps := startBalanced(t, tc.nodes, shards, func(p *proc, c *Config) {
				if tc.named {
					c.Name = p.name
				}
			})
			db, err := openDB(t.Context(), t, addrs(ps))
			if err != nil {
				t.Fatal(err)
			}
			defer db.Close()
			rows := newLedger(0)
			ctx, stop := context.WithCancel(t.Context())
			var load sync.WaitGroup
			defer load.Wait()
			defer stop()
			load.Go(func() {
				for i := 0; ctxutil.Sleep(ctx, 50*time.Millisecond); i++ {
					key, began := fmt.Sprintf("k%03d-%d", i%shards, i), time.Now()
					_, err := db.All().Put(t.Context(), []byte(key), []byte(key))
					if took := time.Since(began); err != nil || took > 3*time.Second {
						t.Errorf("a put took %s: %v", took, err)
						return
					}
					rows.rows[key] = key
				}
			})
			for _, p := range ps {
				if err := p.term(); err != nil {
					t.Fatal(err)
				}
				p.SetDisk(engine.NewMemFS())
				awaitReady(t, p.start())
			}
			stop()
			load.Wait()
			rows.check(t, ps[0])
			eventually(t, "the old ids are retired if, and only if, the new nodes have their names", func(ctx context.Context) error {
				st, err := ps[0].admin().ClusterStatus(ctx, &pb.ClusterStatusRequest{})
				removed := slices.ContainsFunc(st.GetNodes(), func(n *pb.NodeInfo) bool { return n.Commission != "" })
				if removed || (len(st.GetNodes()) == tc.nodes) != tc.named {
					return fmt.Errorf("%v", st.GetNodes())
				}
				return err
			})
		})
	}
}

func TestHealthFailsWhileAFullShardRefusesPuts(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := newProc(t, "p")
		p.tune = func(c *Config) { c.Settings.SplitBytes = 1 << 20 }
		initAll(t, p.start(), []*proc{p}, 1)
		var refusal error
		for i := 0; refusal == nil && i < 100; i++ {
			ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
			refusal = putRandom(ctx, p, fmt.Sprint("a", i), 64<<10)
			cancel()
		}
		if refusal == nil {
			t.Fatal("the shard does not fill up")
		}
		awaitFinding(t, p, verdict.Writes, "twice the split size")
	})
}

func (p *proc) grpcServes(service string) bool {
	h, err := healthpb.NewHealthClient(p.conn).Check(p.t.Context(), &healthpb.HealthCheckRequest{Service: service})
	testutil.Must(p.t, err)
	return h.Status == healthpb.HealthCheckResponse_SERVING
}

// staysUnready waits for longer than a node waits for the faults of others.
func (p *proc) staysUnready() {
	p.t.Helper()
	for range 25 {
		time.Sleep(time.Second)
		if ready, alive := p.grpcServes(""), p.grpcServes(livenessService); ready || !alive {
			p.t.Fatalf("%s: ready %t, alive %t", p.name, ready, alive)
		}
	}
}

func TestNodesStartOneAfterTheOtherAfterAFullStop(t *testing.T) {
	for _, swapped := range []bool{false, true} {
		runInVirtualTime(t, fmt.Sprint("swapped volumes: ", swapped), func(t *testing.T) {
			ps := startNamed(t, 5, 2)
			for _, p := range ps {
				p.halt()
			}
			if swapped {
				first := ps[0].Disk()
				ps[0].SetDisk(ps[1].Disk())
				ps[1].SetDisk(first)
			} else {
				slices.Reverse(ps) // the voters of the meta shard come last
			}
			for i, p := range ps {
				p.start()
				awaitReady(t, ps[:i+1]...)
			}
			awaitMembers(t, ps...)
		})
	}
}

func TestANodeThatIsCutOffDoesNotAssumeAFullStop(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startNamed(t, 3, 1)
		cutOff := func() {
			for _, p := range ps[1:] {
				clusterOf(t).Net.ChangeLink(p.Host, ps[0].Host, func(l *memnet.Link) { l.Cut = true })
				clusterOf(t).Net.ChangeLink(ps[0].Host, p.Host, func(l *memnet.Link) { l.Cut = true })
			}
		}
		ps[0].halt()
		cutOff()
		ps[0].start().staysUnready()

		// The assumption lasts only as long as its evidence.
		ps[1].halt()
		ps[2].halt()
		clusterOf(t).Net.Heal()
		awaitReady(t, ps[0])
		cutOff()
		time.Sleep(20 * time.Second)
		ps[0].staysUnready()
	})
}

func TestANewNodeWaitsForARepairThatItCanTake(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startNamed(t, 3, 1)
		lost := uint64(ps[2].n.self())
		ps[2].halt()
		time.Sleep(15 * time.Second)
		ps[2].SetDisk(engine.NewMemFS())
		ps[2].moveAddr()
		ps[2].start().staysUnready()
		_, err := ps[0].admin().RemoveNode(t.Context(), &pb.RemoveNodeRequest{NodeId: lost, Dead: true})
		testutil.Must(t, err)
		awaitReady(t, ps[2])
	})
}
