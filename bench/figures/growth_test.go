package figures

import (
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"math"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/verdict"
	"github.com/shardd/shardd/node"
)

// How costs grow with the nodes, counted on whole nodes in virtual time. reporters_test.go goes on from there.

const growthZones = 3

// meter counts what one node has sent and dialled.
type meter struct {
	zone              int
	sent, dials, open atomic.Int64
	// bulk has the bytes of large writes, within the zone and across zones. Only Raft snapshots make them in an idle cluster.
	bulk [2]atomic.Int64
}

// meteredConn calls its functions for what is written, and when it is first closed.
type meteredConn struct {
	net.Conn
	wrote  func(bytes int64)
	closed func()
}

func (c meteredConn) Write(b []byte) (int, error) {
	c.wrote(int64(len(b)))
	return c.Conn.Write(b)
}

func (c meteredConn) Close() error {
	c.closed()
	return c.Conn.Close()
}

type meteredListener struct {
	net.Listener
	*meter
}

func (l meteredListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	return &meteredConn{c, func(n int64) { l.sent.Add(n) }, func() {}}, err
}

func (m *meter) dialled(c net.Conn, to *meter) net.Conn {
	m.dials.Add(1)
	m.open.Add(1)
	bulk := &m.bulk[0]
	if to.zone != m.zone {
		bulk = &m.bulk[1]
	}
	return &meteredConn{c, func(n int64) {
		m.sent.Add(n)
		if n >= 4<<10 {
			bulk.Add(n)
		}
	}, sync.OnceFunc(func() { m.open.Add(-1) })}
}

// meteredCluster has default settings, except that caches are small and empty shards do not merge.
type meteredCluster struct {
	*testcluster.Cluster[*engine.FS]
	t      *testing.T
	addrs  []string
	meters map[string]*meter
	admin  *admin.Client
	db     *client.DB
}

func startOfShard(i int) []byte { return fmt.Appendf(nil, "user%012d", i) }

// newMeteredCluster creates a cluster on the first nodes of so many machines.
func newMeteredCluster(t *testing.T, machines, nodes, shards int) *meteredCluster {
	c := &meteredCluster{Cluster: testcluster.New(1, engine.NewMemFS), t: t, meters: map[string]*meter{}}
	t.Cleanup(func() { testutil.Must(t, c.Close()) })
	for i := range machines {
		c.addrs = append(c.addrs, c.Add(fmt.Sprint(i)).Addr())
		c.meters[c.addrs[i]] = &meter{zone: i % growthZones}
	}
	for i := range nodes {
		c.start(i, nil)
	}
	var splits [][]byte
	for i := 1; i < shards; i++ {
		splits = append(splits, startOfShard(i))
	}
	dial := grpc.WithContextDialer(c.Dial)
	c.admin = testutil.Result(admin.Open(c.addrs[:1], dial))(t)
	t.Cleanup(func() { testutil.Must(t, c.admin.Close()) })
	testutil.Result(c.admin.Init(t.Context(), c.addrs[:nodes], splits))(t)
	c.awaitRest()
	c.db = testutil.Result(client.Open(t.Context(), c.addrs[:1], client.WithDialOptions(dial)))(t)
	t.Cleanup(func() { testutil.Must(t, c.db.Close()) })
	return c
}

func (c *meteredCluster) start(i int, join []string) {
	own := c.meters[c.addrs[i]]
	testutil.Must(c.t, c.Machines()[i].Start(func(env testcluster.Env[*engine.FS]) (testcluster.Process, error) {
		return node.New(node.Config{
			DataDir: "data", FS: env.FS, Listen: env.Listen, Listener: meteredListener{env.Listener, own}, Clock: env.Clock, Join: join,
			Labels: map[string]string{"zone": fmt.Sprint(own.zone)}, Logger: slog.New(slog.DiscardHandler), MaxFiles: 1 << 16,
			Settings: node.Settings{CacheBytes: mib, MemTableBytes: mib, EntryCacheBytes: mib, RowCacheBytes: -1, ReserveBytes: -1, MergeBytes: -1},
			Dial: func(ctx context.Context, addr string) (net.Conn, error) {
				conn, err := env.Dial(ctx, addr)
				if err != nil {
					return nil, err
				}
				return own.dialled(conn, c.meters[addr]), nil
			},
		})
	}))
}

// awaitRest waits until the driver has found nothing to do for some rounds.
func (c *meteredCluster) awaitRest() {
	for began := time.Now(); time.Since(began) < 10*time.Minute; {
		time.Sleep(2 * time.Second)
		if b, err := c.admin.BalanceStatus(c.t.Context()); err == nil && b.State == "running" && b.QuietMs >= 3000 {
			return
		}
	}
	c.t.Fatal("the driver does not come to rest")
}

// during returns how much a counter of all nodes rises while f runs.
func (c *meteredCluster) during(counter func(*meter) int64, f func()) float64 {
	before := c.total(counter)
	f()
	return c.total(counter) - before
}

func (c *meteredCluster) total(counter func(*meter) int64) (sum float64) {
	for _, m := range c.meters {
		sum += float64(counter(m))
	}
	return sum
}

// cost is a count that must grow no faster than the nodes.
type cost struct {
	what  string
	count float64
}

func (c *meteredCluster) costs() []cost {
	t, ctx := c.t, c.t.Context()
	sent := func(m *meter) int64 { return m.sent.Load() }
	leader := c.meters[c.addrs[testutil.Result(c.admin.ClusterStatus(ctx))(t).MetaLeader-1]]
	const seconds = 4
	ofLeader := leader.sent.Load()
	ofAll := c.during(sent, func() { time.Sleep(seconds*time.Second + time.Millisecond) })
	var open []float64
	for _, m := range c.meters {
		open = append(open, float64(m.open.Load()))
	}
	return []cost{
		{"bytes a second from the idle meta leader", float64(leader.sent.Load()-ofLeader) / seconds},
		{"bytes a second from all idle nodes", ofAll / seconds},
		{"open connections of the median node, times the nodes", median(open) * float64(len(open))},
		{"connections of `health`", c.dialsOfHealth()},
		{"bytes of a read snapshot", c.during(sent, func() { testutil.Must(t, testutil.Result(c.db.Snapshot(ctx))(t).Close()) })},
	}
}

// dialsOfHealth counts the connections that the nodes open for `shardctl health`.
func (c *meteredCluster) dialsOfHealth() float64 {
	t, ctx := c.t, c.t.Context()
	asker := verdict.Asker{
		At:         func(n *pb.NodeInfo) (verdict.Node, error) { return c.admin.At(n.Address), nil },
		NoResponse: func(_ string, err error) string { return err.Error() },
	}
	survey := func() {
		for _, check := range asker.Survey(ctx, c.admin, testutil.Result(c.admin.NodeStatus(ctx))(t), 5*time.Second).Checks {
			if !check.OK {
				t.Errorf("a check fails: %+v", check)
			}
		}
	}
	dials := func(m *meter) int64 { return m.dials.Load() }
	first := c.during(dials, survey)
	if second := c.during(dials, survey); first > 1.1*second {
		t.Errorf("`health` opens %.0f connections, and then %.0f: nodes dial twice where they are not connected", first, second)
	}
	return first
}

// TestGrowthWithTheNodes also runs without SHARDD_E2E, because counts do not depend on the machine.
func TestGrowthWithTheNodes(t *testing.T) {
	const shardsPerNode, mostExponent = 10, 1.2
	sizes := sized([2]int{15, 30}, [2]int{15, 60})
	var costs [2][]cost
	for i, nodes := range sizes {
		testcluster.Run(t, func(t *testing.T) { costs[i] = newMeteredCluster(t, nodes, nodes, shardsPerNode*nodes).costs() })
	}
	table := fmt.Sprintf("| | %d nodes | %d nodes | exponent |\n|---|--:|--:|--:|\n", sizes[0], sizes[1])
	for i, small := range costs[0] {
		large := costs[1][i]
		exponent := math.Log(large.count/small.count) / math.Log(float64(sizes[1])/float64(sizes[0]))
		table += fmt.Sprintf("| %s | %.0f | %.0f | %.2f |\n", small.what, small.count, large.count, exponent)
		if small.count == 0 || exponent > mostExponent {
			t.Errorf("%s: the exponent is %.2f, want at most %v", small.what, exponent, mostExponent)
		}
	}
	t.Log("\n" + table)
}

func TestGrowthByDoublingStaysInItsZones(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		nodes := sized(6, 15)
		shards := 4 * nodes
		c := newMeteredCluster(t, 2*nodes, nodes, shards)
		value := make([]byte, 128<<10)
		for i := range shards {
			rand.Read(value)
			testutil.Result(c.db.All().Put(t.Context(), startOfShard(i), value))(t)
		}
		c.awaitRest()
		var across float64
		within := c.during(func(m *meter) int64 { return m.bulk[0].Load() }, func() {
			across = c.during(func(m *meter) int64 { return m.bulk[1].Load() }, func() {
				for i := range nodes {
					c.start(nodes+i, c.addrs[:1])
				}
				for moved := 0; moved < shards; { // a third of the replicas
					c.awaitRest()
					moved = 0
					for _, n := range testutil.Result(c.admin.ListNodes(t.Context()))(t)[nodes:] {
						moved += int(n.Replicas)
					}
				}
			})
		})
		percent := 100 * across / (within + across)
		t.Logf("A doubling from %d nodes copies %.1f MiB, of which %.1f %% cross zones.", nodes, (within+across)/mib, percent)
		if within == 0 || percent >= 10 {
			t.Error("want less than 10 %")
		}
	})
}
