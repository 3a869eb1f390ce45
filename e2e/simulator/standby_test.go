package simulator

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/test/memnet"
)

// copyCluster is a cluster that gets its rows from the archive. It has a network of its own.
type copyCluster struct {
	*cluster
	db *client.DB
}

// startCopy starts an empty cluster with the settings of the simulated one. Its faults destroy no data.
func (s *simulation) startCopy(name string, nodes int, s3 http.RoundTripper) copyCluster {
	sc, d := *s.scenario, s.archive.dice
	sc.nodes, sc.capacities, sc.settings.NoBalance = nodes, nil, true
	sc.splits = [][]byte{pick(d, splitKeys()...)}
	sc.faults = slices.DeleteFunc(allFaults(), func(f fault) bool {
		return !slices.Contains([]string{
			"power loss", "power loss of all nodes", "kill", "restart", "partition", "one-way cut", "broken connections", "slow network",
			"clock jump", "low disk space", "split", "merge", "leader transfer",
		}, f.name)
	})
	storage := backupStorage{s3: s.backups.s3, access: backup.WithS3Transport(s.backups.access, s3)}
	c := startCluster(s.t, d.Int64(), &sc, &timeline{T: s.t, prefix: name + ": "}, s.nodeLog.With("copy", name), storage)
	return copyCluster{c, c.openClient("client")}
}

func (c copyCluster) close() {
	c.must("close the clients", errors.Join(c.db.Close(), c.admin.Close()))
	for _, m := range c.all() {
		c.ended(m, m.Kill())
	}
}

// checkKeyspaces fails unless a restore or a promotion has activated the keyspaces, and their rows fit together.
func (c copyCluster) checkKeyspaces(keyspaces []*pb.KeyspaceInfo) {
	if c.scenario.keyspace && len(keyspaces) != 4 {
		c.timeline.Errorf("the keyspaces are %v, want four", keyspaces)
	}
	for _, k := range keyspaces {
		c.await("keyspace "+k.GetName()+" can be checked", servedWithin, func(ctx context.Context) error {
			result, err := c.admin.CheckKeyspace(ctx, k.GetName())
			if k.GetState() != "active" || result.GetProblemCount() > 0 {
				c.timeline.Errorf("the keyspace is %v, and has the problems %q", k, result.GetProblems())
			}
			return err
		})
	}
}

// standby follows the archive for one round of the simulation, through a storm of its own.
type standby struct {
	copyCluster
	archive *archive
	// beforeChanges is called once, when a node next reads a file of changes.
	beforeChanges atomic.Pointer[func()]
	promoted      *pb.ReplayState
}

// RoundTrip implements http.RoundTripper.
func (b *standby) RoundTrip(r *http.Request) (*http.Response, error) {
	if strings.HasSuffix(r.URL.Path, ".changes") {
		if f := b.beforeChanges.Swap(nil); f != nil {
			(*f)()
		}
	}
	return b.archive.RoundTrip(r)
}

// runStandby starts a standby, if the round has one. It is promoted either in its storm, or in finish beside a late write.
func (s *simulation) runStandby(round int) (finish func()) {
	a := s.archive
	if a == nil || round != a.standbyRound {
		return func() {}
	}
	b := &standby{archive: a}
	b.copyCluster = s.startCopy("standby", 3, b)
	storm := &storm{cluster: b.cluster, round: round, rhythm: newRhythm(a.dice.fork(), nil)}
	storm.begin()
	d, inStorm, followFor := a.dice.fork(), a.dice.oneIn(2), a.dice.between(20*time.Second, 3*time.Minute)
	var running sync.WaitGroup
	s.t.Cleanup(running.Wait)
	running.Go(func() { storm.run(d) })
	running.Go(func() {
		b.repeat("follow the archive", func(ctx context.Context) error {
			_, err := b.admin.Restore(ctx, &pb.RestoreRequest{Url: archiveURL, Follow: true}, nil)
			return err
		})
		if inStorm {
			time.Sleep(followFor)
			b.promote()
		}
	})
	return func() {
		running.Wait()
		s.must("standby", nil)
		for name, n := range storm.happened {
			s.result.Faults["standby: "+name] += n
		}
		if inStorm {
			b.checkRows()
			a.count("archive: promotion in a storm")
		} else {
			b.promoteBesideLateWrite()
			a.count("archive: promotion beside a late write")
		}
		b.checkKeyspaces(b.promoted.GetKeyspaces())
		b.repair()
		b.checkEveryKeyIsServed(b.db)
		b.close()
	}
}

// repeat makes a long call until it succeeds.
func (b *standby) repeat(what string, call func(context.Context) error) {
	b.timeline.Logf("%s", what)
	if err := b.retry(backupWithin, func(context.Context) error {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
		defer cancel()
		err := call(ctx)
		if err != nil {
			b.timeline.Logf("%s: %v", what, err)
		}
		return err
	}); err != nil {
		b.timeline.Errorf("%s: %v", what, err)
	}
}

// promote fails unless the standby gets at least the newest restore point that exists now.
func (b *standby) promote() {
	newest := b.archive.newestPoint().round
	b.repeat("promote", func(ctx context.Context) (err error) {
		b.promoted, err = b.admin.Promote(ctx, false)
		return err
	})
	b.timeline.Logf("promoted at round %d", b.promoted.GetCut())
	if p := b.promoted; p != nil && (p.Cut != p.Goal || p.Cut < newest) {
		b.timeline.Errorf("the archive had round %d before the promotion, which has ended with %v", newest, p)
	}
}

func (b *standby) checkRows() {
	want, err := b.archive.rowsAt(b.promoted.GetCut())
	b.must("the promotion", err)
	b.must("the rows after the promotion", b.readAllRows(b.db).Compare(want))
}

// promoteBesideLateWrite delays a write of the replay until another node has finished the promotion, and a client has deleted the
// rows of that write (H8). Random faults hardly do that, because a connection that is silent for long is closed.
func (b *standby) promoteBesideLateWrite() {
	nodes := b.all()
	old, holder, next := nodes[0], nodes[1], nodes[2]
	b.await("the jobs end", healthyWithin, b.jobsEnded)
	b.await("the shards get their leaders", servedWithin, func(ctx context.Context) error { return b.placeLeaders(ctx, old, holder) })
	// The old coordinator learns where the leaders are, and opens its streams.
	b.archive.rhythm.pulseOne(workload.ChainName)
	time.Sleep(time.Second)
	count := b.archive.chain.Count()
	b.await("the standby catches up", pointWithin, func(ctx context.Context) error {
		rows, err := readRows(ctx, b.db.All())
		return errors.Join(err, b.archive.chain.CheckRows(rows, count, b.archive.chain.Count()))
	})
	b.await("a client's write is rejected", servedWithin, func(ctx context.Context) error {
		if err := b.db.All().Delete(ctx, []byte(busyKey)); !errors.Is(err, client.ErrInvalid) {
			return fmt.Errorf("its error is %v", err)
		}
		return nil
	})

	cut := make(chan func(), 1)
	b.beforeChanges.Store(new(func() {
		cut <- b.network.inject(hostsOf([]*member{old}), hostsOf([]*member{holder}), memnet.Link{Cut: true})
	}))
	b.archive.rhythm.pulseOne(workload.ChainName)
	var heal func()
	select {
	case heal = <-cut:
	case <-time.After(pointWithin):
		b.must("the standby", errors.New("it does not read the next changes"))
	}
	b.timeline.Logf("the replay's writes are held up between %s and %s, and %s takes over", old, holder, next)
	time.Sleep(100 * time.Millisecond)
	b.await("the meta shard gets another leader", servedWithin, func(ctx context.Context) error { return b.placeLeaders(ctx, next, holder) })
	b.promote()
	b.checkRows()
	b.await("all rows are deleted", servedWithin, func(ctx context.Context) error { return b.db.All().DeleteAll(ctx) })
	b.timeline.Logf("all rows are deleted, and the late writes arrive")
	heal()
	time.Sleep(time.Second)
	b.must("the rows after the late writes", b.readAllRows(b.db).Compare(nil))
}

// placeLeaders has one node lead the meta shard, and another one all other shards.
func (c copyCluster) placeLeaders(ctx context.Context, ofMeta, ofOthers *member) error {
	shards, err := c.shards(ctx)
	for i, shard := range shards {
		to := ofOthers
		if i == 0 {
			to = ofMeta
		}
		_, failure := c.admin.At(to.Addr()).TransferLeader(ctx, shard.GetShardId(), to.id.Load())
		err = errors.Join(err, failure)
	}
	return err
}
