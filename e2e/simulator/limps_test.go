package simulator

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/node"
)

// limp is a fault of one node that lasts, while the simulator checks the service.
type limp struct {
	name   string
	inject func(c *cluster, m, peer *member) (heal func())
	// withinIfNeeded is how long a put may take if its quorum needs the node. It is 0 if such a quorum cannot work.
	withinIfNeeded time.Duration
	oneLink        bool // the node itself still has to serve requests
}

func allLimps() []limp {
	allLinks := func(link memnet.Link) func(*cluster, *member, *member) func() {
		return func(c *cluster, m, _ *member) func() {
			own := []*memnet.Host{m.Host}
			return c.network.injectBetween(own, without(hostsOf(c.all()), own), link)
		}
	}
	oneLink := func(link memnet.Link) func(*cluster, *member, *member) func() {
		return func(c *cluster, m, peer *member) func() {
			return c.network.inject([]*memnet.Host{m.Host}, []*memnet.Host{peer.Host}, link)
		}
	}
	return []limp{
		{"slow disk", func(c *cluster, m, _ *member) func() {
			m.Disk().DelayLogSyncs(600 * time.Millisecond)
			return func() { m.Disk().DelayLogSyncs(c.scenario.syncTime) }
		}, 15 * time.Second, false},
		{"slow CPU", throttle, 15 * time.Second, false},
		{"thin links", allLinks(memnet.Link{BytesPerSecond: 8 << 10}), 15 * time.Second, false},
		{"lossy links", allLinks(memnet.Link{Loss: 0.2}), time.Minute, false},
		{"lost large packets", allLinks(memnet.Link{MaxPacket: 1400}), 0, false},
		{"one cut link", func(c *cluster, m, peer *member) func() {
			return c.network.injectBetween([]*memnet.Host{m.Host}, []*memnet.Host{peer.Host}, memnet.Link{Cut: true})
		}, 0, true},
		{"a link that works one way", oneLink(memnet.Link{Cut: true}), 0, true},
		{"a link that can be dialled one way", oneLink(memnet.Link{Firewalled: true}), 0, true},
	}
}

// throttle shows a node to the others as a tight CPU limit does. The node sends and receives only for a tenth of each period, and
// notices a finished sync late. Its own timers stay punctual, because computing takes no virtual time.
func throttle(c *cluster, m, _ *member) (heal func()) {
	const runs, waits = 43 * time.Millisecond, 387 * time.Millisecond // out of step with pings and puts
	ctx, cancel := context.WithCancel(context.Background())
	var periods sync.WaitGroup
	periods.Go(func() {
		for own := []*memnet.Host{m.Host}; ctxutil.Sleep(ctx, runs); {
			resume := c.network.injectBetween(own, c.network.hostsExcept(own), memnet.Link{Cut: true})
			ctxutil.Sleep(ctx, waits)
			resume()
		}
	})
	m.Disk().DelayLogSyncs(c.scenario.syncTime + runs)
	return func() {
		cancel()
		periods.Wait()
		m.Disk().DelayLogSyncs(c.scenario.syncTime)
	}
}

type limpMode string

const (
	alone      limpMode = "alone"
	flapping   limpMode = "flapping"
	besideDead limpMode = "beside a dead node"
)

// adaptedWithin is how long a limping node may slow the service down.
const adaptedWithin = 20 * time.Second

// tryLimp lets the first of the members limp, and puts values to all shards. After a while, the puts must be about as quick as
// without the fault. Beside a dead node, some quorums need the limping one, so the puts only have to succeed.
func (c *cluster) tryLimp(l limp, mode limpMode, members []*member, db *client.DB, shards []*pb.ShardInfo) {
	m, settle, limit := members[0], adaptedWithin, 100*time.Millisecond+4*c.scenario.writeTime()
	c.timeline.Logf("%s limps: %s, %s", m, l.name, mode)
	ctx, cancel := context.WithCancel(context.Background())
	var faults sync.WaitGroup
	defer faults.Wait()
	defer cancel()
	on := time.Hour
	switch mode {
	case flapping:
		on, settle = 7*time.Second, 2*adaptedWithin
	case besideDead:
		settle, limit = 0, l.withinIfNeeded
		dead := members[2]
		if limit == 0 {
			dead, settle, limit = members[len(members)-1], adaptedWithin, failoverWithin
			shards = withQuorum(shards, m, dead)
		}
		c.ended(dead, dead.Crash(100, 0))
		defer c.restart(dead)
	}
	faults.Go(func() {
		for ; ctx.Err() == nil; ctxutil.Sleep(ctx, 2*time.Second) {
			heal := l.inject(c, m, members[1])
			ctxutil.Sleep(ctx, on)
			heal()
		}
	})
	value := make([]byte, 3<<10)
	var lastSlow time.Duration
	var failures []error
	slow := 0
	for began := time.Now(); time.Since(began) < settle+10*time.Second; time.Sleep(250 * time.Millisecond) {
		rand.Read(value) // never fails
		sent := time.Since(began)
		if err := putValueToAll(db, shards, value, limit); err != nil {
			if slow == 0 && mode != besideDead { // a thin link shows only once the node has leaders, which it may get late
				settle += sent
			}
			lastSlow = sent
			slow++
			if sent >= settle {
				failures = append(failures, err)
			}
		}
	}
	c.timeline.Logf("the last put that took over %s came %s after the fault", limit, lastSlow.Round(time.Second))
	if len(failures) > 2 || len(failures) > 0 && mode == besideDead { // a move or a transfer may delay a few
		c.describe()
		c.must(fmt.Sprintf("%d rounds of puts were slow beside a limping node", len(failures)), failures[0])
	}
	if mode != alone {
		return
	}
	gateways := members
	if !l.oneLink {
		gateways = members[1:]
	}
	for _, gateway := range gateways {
		c.await(gateway.String()+" forwards requests to all shards", failoverWithin, func(ctx context.Context) error {
			return c.readThrough(ctx, gateway, shards)
		})
	}
	if slow > 2 {
		c.await("health names "+m.String(), adaptedWithin, func(ctx context.Context) error {
			if err := c.health(ctx); err == nil || !strings.Contains(err.Error(), m.String()) {
				return errors.Join(errors.New("it does not"), err)
			}
			return nil
		})
	}
}

// withQuorum returns the meta shard, and the shards that do not have replicas on both of two nodes.
func withQuorum(shards []*pb.ShardInfo, a, b *member) []*pb.ShardInfo {
	return slices.DeleteFunc(slices.Clone(shards), func(s *pb.ShardInfo) bool { return s != shards[0] && a.holds(s) && b.holds(s) })
}

func (m *member) holds(s *pb.ShardInfo) bool {
	return slices.ContainsFunc(s.GetReplicas(), func(r *pb.ReplicaInfo) bool { return r.GetNodeId() == m.id.Load() })
}

// readThrough has a node forward a read to the leader of each shard.
func (c *cluster) readThrough(ctx context.Context, m *member, shards []*pb.ShardInfo) error {
	conn, err := grpc.NewClient("passthrough:///"+m.Addr(), grpc.WithContextDialer(c.machines.Dial),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()
	return errors.Join(ctxutil.Gather(shards[1:], func(s *pb.ShardInfo) error {
		_, err := pb.NewKVServiceClient(conn).Get(ctx, &pb.GetRequest{Key: unusedKey(s)})
		if code := status.Code(err); code == codes.NotFound || code == codes.PermissionDenied { // a keyspace may need a password
			return nil
		}
		return err
	})...)
}

// TestLastingFaults runs each limp alone on three nodes, and a slow disk beside a dead node. SHARDD_E2E=long runs all combinations.
func TestLastingFaults(t *testing.T) {
	for _, nodes := range []int{3, 5} {
		for i, l := range allLimps() {
			for _, mode := range []limpMode{alone, flapping, besideDead} {
				usual := nodes == 3 && (mode == alone || mode == besideDead && i == 0)
				if !usual && os.Getenv("SHARDD_E2E") != "long" {
					continue
				}
				t.Run(fmt.Sprintf("%s, %s, %d nodes", l.name, mode, nodes), func(t *testing.T) {
					runReplayably(t, func(t *testing.T) { runLimp(t, l, mode, nodes) })
				})
			}
		}
	}
}

func TestANodeThatIsFarAwayIsNotSlow(t *testing.T) {
	runReplayably(t, func(t *testing.T) {
		c := startPlainCluster(t, 3)
		far, hosts := c.all()[2], hostsOf(c.all())
		c.ended(far, far.Stop())
		c.network.injectBetween(hosts[2:], hosts[:2], memnet.Link{Latency: 160 * time.Millisecond})
		c.restart(far)
		time.Sleep(adaptedWithin)
		resp, err := c.admin.At(far.Addr()).Findings(t.Context())
		if !slices.ContainsFunc(resp.GetFindings(), func(k *pb.HealthCheck) bool { return k.Name == "speed" && k.Detail == "ok" }) {
			t.Error(resp, err)
		}
	})
}

func TestBalanceGivesNoLeadersToASlowDiskThatQuorumsNeed(t *testing.T) {
	runReplayably(t, func(t *testing.T) {
		c := startPlainCluster(t, 3)
		slow, dead := c.all()[1], c.all()[2]
		leadersAfter := func(d time.Duration) float64 {
			time.Sleep(d)
			gauges, err := slow.gauges()
			c.must("metrics", err)
			return gauges["shardd_shard_leaders"]
		}
		slow.Disk().DelayLogSyncs(300 * time.Millisecond)
		before := leadersAfter(adaptedWithin)
		gauges, err := slow.gauges()
		c.must("metrics", err)
		if said := fmt.Sprint(c.health(t.Context())); !strings.Contains(said, "its disk takes") || gauges["shardd_node_slow"] != 1 {
			t.Errorf("shardd_node_slow is %g, and health says: %s", gauges["shardd_node_slow"], said)
		}
		c.ended(dead, dead.Crash(100, 0))
		if after := leadersAfter(2 * time.Minute); before+after > 0 {
			t.Errorf("the slow node leads %g shards beside two nodes, and %g beside one", before, after)
		}
	})
}

// Hazard: the peers take late pings of the last process for those of a running copy, and the node refuses to start.
func TestANodeRestartsWhileItsOldPingsAreInFlight(t *testing.T) {
	runReplayably(t, func(t *testing.T) {
		c := startPlainCluster(t, 3)
		m, hosts := c.all()[2], hostsOf(c.all())
		heal := c.network.inject(hosts[2:], hosts[:2], memnet.Link{Jitter: 3 * time.Second})
		time.Sleep(2500 * time.Millisecond)
		c.ended(m, m.Crash(100, 0))
		heal()
		c.restart(m)
		c.await("the node serves", servedWithin, func(ctx context.Context) error { return c.learnID(ctx, m) })
	})
}

func startPlainCluster(t *testing.T, nodes int, changes ...func(*node.Settings)) *cluster {
	s := &scenario{nodes: nodes, keyspace: true, syncTime: time.Millisecond, splits: bytes.Fields([]byte("b c d e f"))}
	s.settings = node.Settings{Workers: 1, ApplyWorkers: 1, CacheBytes: 1 << 20, MemTableBytes: 1 << 20, ReserveBytes: -1}
	for _, change := range changes {
		change(&s.settings)
	}
	c := startCluster(t, 1, s, &timeline{T: t}, slog.New(slog.DiscardHandler), backupStorage{})
	c.repair()
	return c
}

func runLimp(t *testing.T, l limp, mode limpMode, nodes int) {
	c := startPlainCluster(t, nodes)
	db := c.openProbe()
	defer db.Close()
	shards, err := c.shards(t.Context())
	c.must("list the shards", err)
	c.must("put", putToAll(db, shards, failoverWithin))
	c.tryLimp(l, mode, c.all(), db, shards) // the first node leads the meta shard
	c.repair()
	if mode != alone || nodes > 3 { // with more nodes, so few leaders may be balanced without this one
		return
	}
	c.await("leaders return to the node", healthyWithin, func(ctx context.Context) error {
		shards, err := c.shards(ctx)
		if !slices.ContainsFunc(shards, func(s *pb.ShardInfo) bool { return s.GetLeader() == c.all()[0].id.Load() }) {
			return errors.Join(errors.New("it leads no shard"), err)
		}
		return nil
	})
}
