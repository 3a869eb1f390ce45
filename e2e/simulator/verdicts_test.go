package simulator

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/verdict"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node"
)

// The simulator compares what the cluster says about itself with what a client gets. That client is on the operator's machine, so the
// faults of links spare it.

const (
	// failoverWithin is how long writes may stall when a node stops. It allows for a split vote.
	failoverWithin = 6 * time.Second
	// rejoinedWithin is how long a restarted or replaced node may stay unready. It is well below the default of down-after.
	rejoinedWithin = 2 * time.Minute
	// missedBytes are written while a node is away, and its thin links need 12 s for them. Thinner links could not carry the records
	// of the placement driver's jobs, about 30 KB a second, so a node that has caught up would fall behind again.
	missedBytes = 3 * fillBytes
)

func (c *cluster) openProbe() *client.DB {
	db, err := client.Open(c.t.Context(), c.addrs(), client.WithDialOptions(grpc.WithContextDialer(c.machines.Dial)))
	c.must("open a client", err)
	return db
}

// unusedKey returns a key of a shard that no workload has.
func unusedKey(s *pb.ShardInfo) []byte {
	return slices.Concat(s.GetStart()[len(base.UserStart()):], []byte{0})
}

// isGuardedByPasswords reports whether a request was refused because its key belongs to a keyspace with authentication.
func isGuardedByPasswords(err error) bool {
	return err != nil && strings.Contains(err.Error(), "has authentication enabled") // after a lost first attempt, it is no ErrDenied
}

// putToAll sends a put to each shard of user keys. The puts have a false condition, so they take the whole path of a write, but leave
// the rows of the workloads alone.
func putToAll(db *client.DB, shards []*pb.ShardInfo, limit time.Duration) error {
	return putValueToAll(db, shards, []byte("probe"), limit)
}

func putValueToAll(db *client.DB, shards []*pb.ShardInfo, value []byte, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	return errors.Join(ctxutil.Gather(shards[1:], func(s *pb.ShardInfo) error {
		_, err := db.All().CompareAndSwap(ctx, unusedKey(s), math.MaxInt64, value)
		isRestoring := errors.Is(err, client.ErrInvalid) && strings.Contains(err.Error(), wire.RestoringText)
		if !errors.Is(err, client.ErrConflict) && !isGuardedByPasswords(err) && !isRestoring {
			return fmt.Errorf("a put to s%d: %v", s.GetShardId(), err)
		}
		return nil
	})...)
}

// checkHealthIsTrue fails the simulation if puts keep failing for healthNotices while health keeps passing.
func (c *cluster) checkHealthIsTrue(db *client.DB, shards []*pb.ShardInfo) {
	for began := time.Now(); ; time.Sleep(time.Second) {
		asked := time.Since(began)
		err := putToAll(db, shards, failoverWithin)
		if err == nil {
			return
		}
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		unhealthy := c.health(ctx)
		cancel()
		if unhealthy != nil {
			return
		}
		if asked >= healthNotices {
			c.timeline.Errorf("false verdict: health has passed for %s, but %v", asked, err)
			return
		}
	}
}

// auditHealth runs checkHealthIsTrue now and then during a storm.
func (s *simulation) auditHealth(storm *storm) (stop func()) {
	db := s.openProbe()
	stopChecks := every(newDice(uint64(storm.round)), healthNotices, func() { s.checkHealthIsTrue(db, storm.knownShards()) })
	return func() {
		stopChecks()
		db.Close()
	}
}

// ready returns nil if /readyz of a node succeeds.
func (c *cluster) ready(ctx context.Context, m *member) error {
	code, text, err := c.getPage(ctx, m.httpAddr+"/readyz")
	if err == nil && code != http.StatusOK {
		err = errors.New(text)
	}
	return err
}

func (c *cluster) getPage(ctx context.Context, url string) (code int, text string, _ error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+url, nil)
	if err != nil {
		return 0, "", err
	}
	dial := func(ctx context.Context, _, addr string) (net.Conn, error) { return c.machines.Dial(ctx, addr) }
	resp, err := (&http.Transport{DialContext: dial, DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		return 0, "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	return resp.StatusCode, string(body), err
}

// canSpareANode returns nil if the cluster says so.
func (c *cluster) canSpareANode(ctx context.Context) error {
	st, err := c.admin.ClusterStatus(ctx)
	for _, check := range st.GetFindings() {
		if check.GetName() == verdict.NodeToSpare && !check.GetOk() {
			return errors.New(check.GetDetail())
		}
	}
	return err
}

// tryVerdicts runs the trial of a round on the healthy cluster, and leaves it healthy.
func (s *simulation) tryVerdicts(round int) {
	db := s.openProbe()
	defer db.Close()
	defer s.archive.excuseImages()()
	var shards []*pb.ShardInfo
	s.await("the shards are listed", servedWithin, func(ctx context.Context) (err error) {
		shards, err = s.shards(ctx)
		return err
	})
	for _, m := range s.all() {
		s.await(m.String()+" is ready", servedWithin, func(ctx context.Context) error { return s.ready(ctx, m) })
	}
	d := s.dice.fork()
	switch {
	case round == 4:
		s.tryLowDisks(db, shards)
	case len(s.all()) < 3 || slices.ContainsFunc(s.all(), func(m *member) bool { return m.damaged }):
		return
	case round == 1:
		s.tryRollingUpdate(d, db, shards)
	case round == 2:
		s.tryCutOff(pick(d, s.all()...))
	case round == 3:
		l, members := pick(d, allLimps()...), shuffled(d, s.all())
		defer every(d.fork(), pulsePeriod, s.rhythm.pulse)()
		s.tryLimp(l, pick(d, alone, flapping), members, db, shards)
		s.result.Faults["trial: "+l.name]++
	}
	s.repair()
}

func (s *simulation) tryLowDisks(db *client.DB, shards []*pb.ShardInfo) {
	s.timeline.Logf("all disks are short of space")
	for _, m := range s.all() {
		m.Disk().SetFree(lowBytes)
	}
	s.await("puts are refused", healthNotices, func(context.Context) error {
		if putToAll(db, shards, time.Second) == nil {
			return errors.New("they succeed")
		}
		return nil
	})
	s.checkHealthIsTrue(db, shards)
	for _, m := range s.all() {
		s.must("false verdict: "+m.String()+" is unready for a fault that all nodes share", s.ready(s.t.Context(), m))
		m.Disk().SetFree(freeBytes)
	}
	s.result.Faults["trial: all disks are short of space"]++
}

// tryCutOff separates a node from the others, and runs health at that node.
func (s *simulation) tryCutOff(m *member) {
	s.timeline.Logf("%s is cut off, and the operator asks it", m)
	others := without(s.all(), []*member{m})
	defer s.network.injectBetween([]*memnet.Host{m.Host}, hostsOf(others), memnet.Link{Cut: true})()
	s.await(m.String()+" becomes unready", 2*healthNotices, func(ctx context.Context) error {
		if s.ready(ctx, m) == nil {
			return errors.New("false verdict: it is ready")
		}
		return nil
	})
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	for _, other := range others {
		s.must("false verdict: "+other.String()+" is unready", s.ready(ctx, other))
	}
	at := s.admin.At(m.Addr())
	self, err := at.NodeStatus(ctx)
	s.must("status", err)
	survey := s.asker().Survey(ctx, at, self, callTimeout/2)
	said := fmt.Sprint(survey.Advice(), slices.DeleteFunc(survey.Checks, func(c verdict.Check) bool { return c.OK }))
	if survey.Status == nil || !strings.Contains(said, "cut off") || strings.Contains(said, "recover-quorum") || strings.Contains(said, "--dead") {
		s.must("false verdict: the majority serves, but health says", errors.New(said))
	}
	s.result.Faults["trial: health at a node that is cut off"]++
}

// tryRollingUpdate is an impatient operator. It restarts each node or replaces its volume, and stops the next node as soon as readiness
// or "a node to spare" allows. A node misses writes while it is away, and catches up over thin links.
func (s *simulation) tryRollingUpdate(d dice, db *client.DB, shards []*pb.ShardInfo) {
	const thinFor, thinRate = 20 * time.Second, missedBytes / 12
	defer every(d.fork(), 2*time.Second, func() { s.rhythm.pulseOne("registers") })()
	var healing sync.WaitGroup
	defer healing.Wait()
	healLast := func() {}
	for _, m := range shuffled(d, s.all()) {
		how := pick(d, "restart", "restart", "new volume")
		if s.scenario.settings.NoBalance {
			how = "restart"
		}
		s.timeline.Logf("the operator stops %s for a %s", m, how)
		if d.oneIn(2) {
			s.ended(m, m.Stop())
		} else {
			s.crash(d, m)
		}
		s.must("false verdict: the cluster could not spare "+m.String(), putToAll(db, shards, failoverWithin))
		// These writes would fill the last node's links for twelve seconds. That is a new fault, which no verdict can foresee.
		healLast()
		workload.Fill(s.timeline, db, 0, missedBytes)

		own := []*memnet.Host{m.Host}
		heal := sync.OnceFunc(s.network.inject(without(hostsOf(s.all()), own), own, memnet.Link{BytesPerSecond: thinRate}))
		healLast = heal
		healing.Go(func() {
			time.Sleep(thinFor)
			heal()
		})
		if how == "new volume" {
			m.SetDisk(engine.NewMemFS())
		}
		s.restart(m)
		s.await(m.String()+" serves", servedWithin, func(ctx context.Context) error { return s.learnID(ctx, m) })
		if how == "restart" && d.oneIn(3) {
			s.await("the cluster can spare a node", rejoinedWithin, s.canSpareANode)
		} else {
			s.await(m.String()+" becomes ready", rejoinedWithin, func(ctx context.Context) error { return s.ready(ctx, m) })
		}
		s.result.Faults["trial: "+how+" in a rolling update"]++
	}
}

func TestACrashLeavesNoNodeToSpareAtOnce(t *testing.T) {
	runReplayably(t, func(t *testing.T) {
		c := startPlainCluster(t, 3)
		c.await("the cluster can spare a node", rejoinedWithin, c.canSpareANode)
		m := c.all()[2]
		c.ended(m, m.Crash(0, 0))
		synctest.Wait()
		if c.canSpareANode(t.Context()) == nil {
			t.Error("the cluster can still spare a node")
		}
		c.restart(m)
		c.await("the cluster can spare a node again", rejoinedWithin, c.canSpareANode)
	})
}

// Hazard: clients and the etcd port's alarm wait for a leader with free space, although there is none.
func TestLeadersKnowFullDisksWithoutLeases(t *testing.T) {
	runReplayably(t, func(t *testing.T) {
		c := startPlainCluster(t, 3, func(s *node.Settings) { s.NoLeases = true })
		db := c.openProbe()
		defer db.Close()
		for _, m := range c.all() {
			m.Disk().SetFree(lowBytes)
		}
		c.await("a put is refused at once", healthNotices, func(ctx context.Context) error {
			if _, err := db.All().Put(ctx, []byte("k"), nil); !errors.Is(err, client.ErrDiskFull) || ctx.Err() != nil {
				return fmt.Errorf("it returns %v", err)
			}
			return nil
		})
	})
}
