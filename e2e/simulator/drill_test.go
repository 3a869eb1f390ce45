package simulator

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/node"
)

// A drill is the simulation of a negative seed. An archive meets a faulty destination and a careless operator (mishaps_test.go). The
// load is light and the clocks are right, so an hour is cheap, and the rows of a restore can be compared with its time.

const (
	// toldWithin is how soon the status must tell that a point which it has offered cannot be restored.
	toldWithin = 2 * time.Minute
	// settledWithin leaves time for a backup to fail, and for the next one.
	settledWithin = 5 * time.Minute
	backupPeriod  = 5 * time.Minute
	// liveWrites is how many of the latest writes have a row of their own.
	liveWrites = 64
)

// TestEachMishap runs a drill of each mishap alone.
func TestEachMishap(t *testing.T) {
	if testing.Short() {
		t.Skip("simulates whole clusters; not with -short")
	}
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // as in runSeed
	for i, m := range allMishaps() {
		t.Run(m.name, func(t *testing.T) {
			runReplayably(t, func(t *testing.T) { startDrill(t, int64(-1-i), slog.New(slog.DiscardHandler)).suffer(m) })
		})
	}
}

func simulateMishaps(t *testing.T, seed int64, nodeLog *slog.Logger) result {
	began, d := time.Now(), startDrill(t, seed, nodeLog)
	for _, m := range shuffled(d.dice, allMishaps()) {
		d.bucket.setUsual(bucketFault{immutable: d.dice.oneIn(2), losesResponses: d.dice.oneIn(4), latency: pick(d.dice, 0, 0, 50*time.Millisecond)})
		d.suffer(m)
	}
	d.result.ClusterTime = time.Since(began)
	return d.result
}

type drill struct {
	*timeline
	dice     dice
	nodeLog  *slog.Logger
	storage  backupStorage
	bucket   *faultyBucket
	schedule *pb.BackupSchedule
	result   result
	hasLost  bool // the destination has lost objects

	source, standby *site
	target          *site // of the restores; no fault lies between it and the objects
	sites           int
	writers         map[uint64]*site // of each timeline: the first cluster whose status has shown it
}

// site is a cluster with the history of its rows.
type site struct {
	copyCluster
	name   string
	states []state
}

// state is the rows after a write.
type state struct {
	sent, acknowledged time.Time
	rows               workload.Rows
}

// image is a snapshot of a site's disks.
type image struct {
	disks  []*engine.FS
	addrs  []string
	states []state
}

func startDrill(t *testing.T, seed int64, nodeLog *slog.Logger) *drill {
	d := &drill{
		timeline: &timeline{T: t}, dice: newDice(uint64(seed)), nodeLog: nodeLog, storage: newBackupStorage(t, seed), writers: map[uint64]*site{},
		result: result{Faults: map[string]int{}, Operations: map[string]int{}},
		schedule: &pb.BackupSchedule{
			Name: archiveFolder, Cron: "@every " + backupPeriod.String(), Keep: 3, Continuous: true,
			Spec: &pb.BackupSpec{Url: archiveURL, Incremental: true},
		},
	}
	d.bucket = &faultyBucket{s3: d.storage.s3}
	d.bucket.mu.dice = d.dice.fork()
	d.source, d.target = d.startSite("source", 3, nil), d.startSite("target", 1, nil)
	d.write(d.source)
	d.setSchedule()
	d.settle()
	return d
}

// startSite starts a new cluster, or one from an image.
func (d *drill) startSite(role string, nodes int, from *image) *site {
	d.sites++
	s := &site{name: fmt.Sprint(role, d.sites), states: []state{{rows: workload.Rows{}}}}
	sc := &scenario{nodes: nodes, settings: node.Settings{
		Workers: 1, ApplyWorkers: 1, NoBalance: true, MemTableBytes: 1 << 20, CacheBytes: 4 << 20, RowCacheBytes: -1, ReserveBytes: -1,
	}}
	if nodes > 1 {
		sc.splits, sc.latency = [][]byte{[]byte("k/m")}, pick(d.dice, 0, 5*time.Millisecond)
	}
	storage, tl, log := d.storage, &timeline{T: d.T, prefix: s.name + ": "}, d.nodeLog.With("site", s.name)
	if role != "target" {
		storage.route = func(m *member) http.RoundTripper { return bucketRoute{d.bucket, s, m} }
	}
	if from == nil {
		s.cluster = startCluster(d.T, d.dice.Int64(), sc, tl, log, storage)
	} else {
		s.cluster, s.states = newCluster(d.T, d.dice.Int64(), sc, tl, log, storage), from.states
		for i, disk := range from.disks {
			m := s.addMember()
			m.SetDisk(disk)
			m.SetAddr(from.addrs[i])
			s.must("start", s.start(m))
		}
		s.openAdmin()
		d.Cleanup(func() { s.admin.Close() })
		s.awaitMembers()
	}
	s.db = s.openClient("client")
	return s
}

func (s *site) snapshot() *image {
	synctest.Wait() // so that all disks are of one instant
	im := &image{addrs: s.addrs(), states: slices.Clone(s.states)}
	for _, m := range s.all() {
		im.disks = append(im.disks, m.Disk().CrashClone(100, 1))
	}
	return im
}

func (d *drill) setSchedule() {
	d.source.await("the schedule is set", servedWithin, func(ctx context.Context) error {
		_, err := d.source.admin.SetBackupSchedule(ctx, d.schedule)
		return err
	})
}

// write makes one transaction across two shards.
func (d *drill) write(s *site) {
	n := len(s.states)
	next, value, old := state{sent: time.Now(), rows: maps.Clone(s.states[n-1].rows)}, fmt.Sprint(s.name, "/", n), fmt.Sprint("k/z", n-liveWrites)
	batch := new(client.Batch).Delete([]byte(old))
	delete(next.rows, old)
	for _, key := range []string{"k/a", fmt.Sprint("k/z", n)} {
		next.rows[key] = value
		batch.Put([]byte(key), []byte(value))
	}
	s.await("a write succeeds", time.Minute, func(ctx context.Context) error {
		_, err := s.db.All().Batch(ctx, batch)
		return err
	})
	next.acknowledged = time.Now()
	s.states = append(s.states, next)
}

// tick lets a few seconds pass with a write.
func (d *drill) tick() {
	d.write(d.source)
	time.Sleep(d.dice.between(2*time.Second, 4*time.Second))
}

func (d *drill) pass(duration time.Duration) {
	for end := time.Now().Add(duration); time.Now().Before(end); {
		d.tick()
	}
}

// expect ticks until something holds.
func (d *drill) expect(what string, limit time.Duration, holds func() bool) {
	for end := time.Now().Add(limit); !holds(); d.tick() {
		if time.Now().After(end) {
			if d.standby != nil {
				d.Logf("the standby: %v", d.status(d.standby).Standby)
			}
			c := d.status(d.source)
			d.Fatalf("expected within %s that %s\narchive: %v\nlast job: %v", limit, what, c.Archive, c.Jobs[max(0, len(c.Jobs)-1):])
		}
	}
}

func (d *drill) status(s *site) (catalog *pb.BackupCatalog) {
	s.await("the status is shown", time.Minute, func(ctx context.Context) (err error) {
		catalog, err = s.admin.BackupStatus(ctx)
		return err
	})
	if a := catalog.Archive; a != nil && d.writers[a.Timeline] == nil {
		d.writers[a.Timeline] = s
	}
	return catalog
}

func (d *drill) archive() *pb.ArchiveState { return d.status(d.source).Archive }

func timeOf(ms uint64) time.Time { return time.UnixMilli(int64(ms)).UTC() }

// awaitPoint waits until the source offers a point with all its writes so far.
func (d *drill) awaitPoint(limit time.Duration) (a *pb.ArchiveState) {
	since := time.Now()
	d.expect("the source offers a new restore point", limit, func() bool {
		a = d.archive()
		return a.GetBase() != "" && a.Error == "" && timeOf(a.MomentMs).After(since)
	})
	return a
}

// fails reports whether a node of a site has a failed health check with a name.
func (d *drill) fails(s *site, check string) bool {
	return slices.ContainsFunc(s.all(), func(m *member) bool {
		health, _ := s.admin.At(m.Addr()).Findings(d.Context()) // a node that does not respond reports nothing
		return slices.ContainsFunc(health.GetFindings(), func(c *pb.HealthCheck) bool { return c.Name == check && !c.Ok })
	})
}

// checkRows fails unless rows are exactly those that the writer of a timeline had at a time, which is rounded up.
func (d *drill) checkRows(what string, rows workload.Rows, timeline uint64, at time.Time) {
	writer := d.writers[timeline]
	var differs error
	for i, s := range writer.states {
		if !s.sent.After(at) && (i+1 == len(writer.states) || !writer.states[i+1].acknowledged.Before(at.Add(-time.Millisecond))) {
			differs = rows.Compare(s.rows)
			if differs == nil {
				d.result.Operations["drill: rows of "+what]++
				return
			}
		}
	}
	d.Fatalf("%s does not have the rows of %s at %s: %v", what, writer.name, at.Format(backup.TimeLayout), differs)
}

// restore checks the rows of a restore into the target, and then deletes them. A restore that fails must have written nothing.
func (d *drill) restore(req *pb.RestoreRequest) (*pb.RestoreResponse, error) {
	req.Url = archiveURL
	resp, err := d.target.admin.Restore(d.Context(), req, nil)
	rows := d.target.readAllRows(d.target.db)
	if err != nil {
		if len(rows) > 0 {
			d.Fatalf("the restore to %s has left %d rows: %v", req.At, len(rows), err)
		}
		return nil, err
	}
	at, _ := backup.ParseAt(resp.At) // the node has made it
	d.checkRows("a restore", rows, uint64(at.Timeline), timeOf(uint64(resp.MomentMs)))
	d.target.must("empty the target", d.target.db.All().DeleteAll(d.Context()))
	return resp, nil
}

// restoreOffered returns why the point that a status offers cannot be restored.
func (d *drill) restoreOffered(a *pb.ArchiveState) error {
	if a.GetBase() == "" {
		return nil
	}
	resp, err := d.restore(&pb.RestoreRequest{At: backup.Timeline(a.Timeline).String()})
	if err == nil && uint64(resp.MomentMs) < a.MomentMs {
		return fmt.Errorf("the status offers %s, but the newest point is %s", timeOf(a.MomentMs), timeOf(uint64(resp.MomentMs)))
	}
	return err
}

func (d *drill) checkOffered() {
	d.source.must("restore the point of the status", d.restoreOffered(d.archive()))
}

// listed returns the spans that the list offers of the source's timeline.
func (d *drill) listed() (spans []*pb.RestorableTimes) {
	timeline := backup.Timeline(d.archive().Timeline).String()
	backups, err := d.target.admin.ListBackups(d.Context(), archiveURL)
	d.target.must("list the backups", err)
	for _, b := range backups {
		spans = append(spans, b.Restorable...)
	}
	return slices.DeleteFunc(spans, func(s *pb.RestorableTimes) bool { return s.Timeline != timeline })
}

// restoresListed restores the end of each listed span, which needs all of its rounds.
func (d *drill) restoresListed() bool {
	return !slices.ContainsFunc(d.listed(), func(s *pb.RestorableTimes) bool {
		_, err := d.restore(&pb.RestoreRequest{At: fmt.Sprint(s.Timeline, "/", s.LastRound)})
		if err != nil {
			d.Logf("the list offers %v, but: %v", s, err)
		}
		return err != nil
	})
}

func (d *drill) suffer(m mishap) {
	d.Logf("---- %s", m.name)
	began := time.Now()
	m.run(d)
	d.bucket.set(bucketFault{})
	d.result.StormTime += time.Since(began)
	d.result.Faults[m.name]++
	d.settle()
}

// settle checks that the archive recovers by itself, and that the standby either follows it or says that it does not.
func (d *drill) settle() {
	a := d.awaitPoint(settledWithin)
	d.checkOffered()
	d.expect("all listed times can be restored", toldWithin, d.restoresListed)
	// Health reports a failed backup until the next scheduled one has finished.
	d.expect("the source is healthy", backupPeriod+time.Minute, func() bool {
		if a := d.archive(); d.hasLost && a.Losses > a.AcceptedLosses {
			d.setSchedule() // which accepts the loss
		}
		return !d.fails(d.source, "backups")
	})
	// With several histories at the URL, "latest" may refuse to choose, but it must not choose another.
	timeline := backup.Timeline(a.Timeline).String()
	if resp, err := d.restore(&pb.RestoreRequest{At: "latest"}); err == nil && !strings.HasPrefix(resp.At, timeline) {
		d.Fatalf("the latest point is %s, but the source writes %s", resp.At, timeline)
	}
	if d.standby != nil {
		var follows bool
		d.expect("the standby has the point, or reports that it does not advance", toldWithin, func() bool {
			s := d.status(d.standby).Standby
			follows = s.Timeline == a.Timeline && s.MomentMs >= a.MomentMs
			return follows || s.Error != "" && d.fails(d.standby, "standby")
		})
		if !follows || d.dice.oneIn(4) {
			d.promote(!follows)
		}
	}
	if d.standby == nil {
		d.standby = d.startSite("standby", 1, nil)
		d.standby.must("follow", d.follow(d.Context(), nil))
	}
}

func (d *drill) follow(ctx context.Context, progress func(*pb.RestoreResponse)) error {
	_, err := d.standby.admin.Restore(ctx, &pb.RestoreRequest{Url: archiveURL, Follow: true, At: backup.Timeline(d.archive().Timeline).String()}, progress)
	return err
}

// promote ends the standby, which must be at a whole point.
func (d *drill) promote(force bool) {
	s, err := d.standby.admin.Promote(d.Context(), force)
	d.standby.must("promote", err)
	if s.Cut != s.Goal {
		d.Fatalf("the standby has left its restore point: %v", s)
	}
	d.checkRows("a standby", d.standby.readAllRows(d.standby.db), s.Timeline, timeOf(s.MomentMs))
	d.standby.close()
	d.standby = nil
}
