package simulator

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/test/s3test"
	"github.com/shardd/shardd/internal/test/testutil"
)

const (
	// archiveFolder also names the continuous schedule.
	archiveFolder = "continuous"
	archiveURL    = "s3://" + s3test.Bucket + "/" + archiveFolder
	// pointWithin is how soon a cluster without faults must make a restore point.
	pointWithin = 30 * time.Second
	// imageWarning begins the line that a node logs before it makes an image.
	imageWarning = "the archive lacks some changes"
)

// hasArchive reports whether a seed has a continuous schedule. The period is prime to those of the seeds' other features.
func hasArchive(seed int64) bool { return seed%7%2 == 0 }

// archive is the continuous backup of all keys of a simulation. It is the nodes' transport to S3 (destination_test.go).
type archive struct {
	// These are set before the schedule is.
	*cluster
	rhythm    *rhythm
	chain     *workload.Chain
	transfers *workload.TransferLedger

	s3           *s3test.Server
	dice         dice // belongs to the goroutine of the test
	consumerDice dice
	standbyRound int
	published    chan struct{} // wakes the audit
	inOutage     atomic.Bool

	mu struct {
		sync.Mutex
		dice     dice
		fault    destinationFault
		timeline backup.Timeline
		rounds   []publication // from round 1
		points   []point       // the first stands for the rows before round 1
		counts   map[string]int
		storming bool
		// losing counts the running faults that may destroy change records, and lostAt is when the last one ended.
		losing int
		lostAt time.Time
	}
}

// newArchive adds an archive to a scenario. It draws from dice of its own, so the rest of the scenario does not depend on it.
func newArchive(seed int64, s *scenario, s3 *s3test.Server) *archive {
	a := &archive{s3: s3, dice: newDice(uint64(seed) << 32), consumerDice: newDice(uint64(seed)<<32 + 1), published: make(chan struct{}, 1)}
	a.mu.dice, a.mu.counts = a.dice.fork(), map[string]int{}
	a.standbyRound = 1 + a.dice.IntN(rounds)
	s.workloads[workload.ChainName], s.settings.ArchiveDiskBytes = 0.5, pick[uint64](a.dice, 0, 0, 64<<10)
	return a
}

// startArchive returns once a restore point can be restored. The clients must be idle.
func (s *simulation) startArchive() (finish func()) {
	a := s.archive
	if a == nil {
		return func() {}
	}
	s.timeline.Logf("all keys get an archive, with an archive-disk-limit of %d", s.scenario.settings.ArchiveDiskBytes)
	a.cluster, a.rhythm, a.transfers = s.cluster, s.rhythm, s.transfers
	a.chain = &workload.Chain{Prefixes: []string{"00/chain/", "01/chain/", "z-chain/"}, Pace: s.rhythm.wait}
	stopChain := a.chain.Start(s.timeline, s.db)
	time.Sleep(5 * time.Second) // for the last pulse to end
	first := point{publication: a.now(), rows: s.readAllRows(s.db)}
	a.mu.Lock()
	a.mu.points = []point{first}
	a.mu.Unlock()

	ctx, cancel := context.WithCancel(context.Background())
	var audit sync.WaitGroup
	audit.Go(func() { a.audit(ctx, maps.Clone(first.rows)) })
	stop := func() {
		cancel()
		audit.Wait()
	}
	s.t.Cleanup(stop)
	s.await("the continuous schedule is set", servedWithin, func(ctx context.Context) error {
		_, err := s.admin.SetBackupSchedule(ctx, &pb.BackupSchedule{
			Name: archiveFolder, Cron: "@every 2m", Keep: 4, Continuous: true, Spec: &pb.BackupSpec{Url: archiveURL, Incremental: true},
		})
		return err
	})
	s.await("the archive has a base", pointWithin, func(ctx context.Context) error {
		_, err := a.pickPoint(ctx, a.dice)
		return err
	})
	finishConsumers := s.startConsumers()
	return func() {
		stopChain()
		s.finishArchive(finishConsumers)
		stop()
	}
}

func (a *archive) now() publication {
	return publication{time: time.Now(), chain: a.chain.Count(), transfers: a.transfers.Counts()}
}

func (a *archive) count(what string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.mu.counts[what]++
}

func (a *archive) counts() map[string]int {
	a.mu.Lock()
	defer a.mu.Unlock()
	return maps.Clone(a.mu.counts)
}

// notePublished is called for each upload of a round's index. No fault of the simulator may end a timeline.
func (a *archive) notePublished(timeline backup.Timeline, round uint64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch known := uint64(len(a.mu.rounds)); {
	case known > 0 && timeline != a.mu.timeline || round > known+1:
		a.timeline.Errorf("round %s/%d follows round %s/%d", timeline, round, a.mu.timeline, known)
	case round > known:
		a.mu.timeline, a.mu.rounds = timeline, append(a.mu.rounds, a.now())
		ctxutil.Poke(a.published)
		if a.mu.storming && a.mu.dice.oneIn(3) { // the next cut meets writes in flight, which a random pulse hardly achieves
			early := a.mu.dice.between(2*a.scenario.writeTime(), 6*a.scenario.writeTime()+pulseSpread)
			time.AfterFunc(defaults.ArchiveInterval-early, func() {
				a.rhythm.pulseOne(workload.ChainName)
				a.rhythm.pulseOne("transfers")
			})
		}
	}
}

func (a *archive) setStorming(storming bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.mu.storming = storming
}

// losesChanges reports whether a fault may destroy the only record of a change, or ingests rows.
func losesChanges(fault string) bool {
	return slices.Contains([]string{
		"low disk space", "full disk", "start on a full disk", "keyspace: fault of the sequencer's node",
		"damaged file", "zeroed values", "file loses its end", "damaged log after a stop", "lost node",
		"backup and restore", "restore of a point",
	}, fault)
}

// excuseImages allows images for the changes that are made before end is called. a may be nil.
func (a *archive) excuseImages() (end func()) {
	if a == nil {
		return func() {}
	}
	add := func(n int) {
		a.mu.Lock()
		defer a.mu.Unlock()
		a.mu.losing, a.mu.lostAt = a.mu.losing+n, time.Now()
	}
	add(1)
	return func() { add(-1) }
}

// noteImage fails unless changes may have been lost since the cut of the last restore point.
func (a *archive) noteImage() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.mu.counts["archive: image"]++
	since := a.mu.points[max(0, len(a.mu.points)-2)].time
	if a.scenario.settings.ArchiveDiskBytes == 0 && a.mu.losing == 0 && a.mu.lostAt.Before(since) {
		a.timeline.Errorf("the archive needs an image, although no fault has destroyed changes since %s", since.UTC().Format(time.TimeOnly))
	}
}

// imageWatcher is the nodes' log. Unlike their metrics, it also tells of an empty image, and of one just before a crash.
type imageWatcher struct {
	slog.Handler
	archive *archive
}

func (w imageWatcher) Handle(ctx context.Context, r slog.Record) error {
	if strings.HasPrefix(r.Message, imageWarning) {
		w.archive.noteImage()
	}
	return w.Handler.Handle(ctx, r)
}

func (w imageWatcher) WithAttrs(attrs []slog.Attr) slog.Handler {
	return imageWatcher{w.Handler.WithAttrs(attrs), w.archive}
}

// readRows returns the rows of a range, but for those of keyspaces.
func readRows(ctx context.Context, r *client.Range) (workload.Rows, error) {
	rows, err := workload.ReadRows(ctx, r)
	dropKeyspaces(rows)
	return rows, err
}

func (c *cluster) readAllRows(db *client.DB) (rows workload.Rows) {
	c.await("all rows are read", servedWithin, func(ctx context.Context) (err error) {
		rows, err = readRows(ctx, db.All())
		return err
	})
	return rows
}

// checkAPointIsMade waits for a restore point with a new write.
func (s *simulation) checkAPointIsMade() {
	if s.archive == nil {
		return
	}
	const key = "tick"
	value := time.Now().String()
	s.await("a row is written", servedWithin, func(ctx context.Context) error {
		_, err := s.db.All().Put(ctx, []byte(key), []byte(value))
		return err
	})
	s.await("the archive gets a restore point", pointWithin, func(ctx context.Context) error {
		if s.archive.newestPoint().rows[key] == value {
			return nil
		}
		catalog, err := s.admin.BackupStatus(ctx)
		return errors.Join(err, fmt.Errorf("its state is %v", catalog.GetArchive()))
	})
}

// checkArchiveAtRest waits until the archive has exactly the live rows, and the nodes keep no more than one segment for it.
func (s *simulation) checkArchiveAtRest() {
	if s.archive == nil {
		return
	}
	s.checkAPointIsMade()
	s.await("the newest restore point has the live rows", pointWithin, func(ctx context.Context) error {
		live, err := readRows(ctx, s.db.All())
		return errors.Join(err, s.archive.newestPoint().rows.Compare(live))
	})
	segment := float64(s.scenario.settings.MemTableBytes/8 + fillBytes) // a segment ends with a whole batch
	if s.keyspace != nil {
		segment += 4 << 20
	}
	s.await("the nodes free the changes that the archive has", pointWithin, func(context.Context) (err error) {
		for _, m := range s.all() {
			if kept := testutil.Metric(s.timeline, m.node.Metrics(), "shardd_backup_archive_kept_bytes"); kept > segment {
				err = errors.Join(err, fmt.Errorf("%s keeps %.0f bytes, want at most %.0f", m, kept, segment))
			}
		}
		return err
	})
}

// restorable returns the restore points that retention has left.
func (a *archive) restorable(ctx context.Context) ([]point, error) {
	backups, err := a.admin.ListBackups(ctx, archiveURL)
	for _, b := range backups {
		if times := b.GetRestorable(); len(times) > 0 {
			return slices.DeleteFunc(slices.Clone(a.points()), func(p point) bool { return p.round < times[0].GetFirstRound() }), nil
		}
	}
	return nil, err
}

func (a *archive) pickPoint(ctx context.Context, d dice) (point, error) {
	points, err := a.restorable(ctx)
	if len(points) == 0 {
		return point{}, errors.Join(err, errors.New("no restore point is listed"))
	}
	return pick(d, points...), nil
}

// at returns the text that selects a restore point.
func (a *archive) at(p point) string {
	a.mu.Lock()
	defer a.mu.Unlock()
	return fmt.Sprintf("%s/%d", a.mu.timeline, p.round)
}

// restorePoint restores the transfers of a random point beside the original, while the storm goes on.
func (in *incident) restorePoint() bool {
	a, prefix := in.storm.archive, fmt.Sprintf("x-point/%d/", in.storm.round)
	var p point
	if !in.request(func(ctx context.Context) (err error) {
		p, err = a.pickPoint(ctx, in.dice)
		return err
	}, "restore a point of the archive to %s", prefix) {
		return false
	}
	req := &pb.RestoreRequest{Url: archiveURL, At: a.at(p), Token: prefix, Prefix: []byte(transferPrefix), ToPrefix: []byte(prefix + transferPrefix)}
	expired := false
	if !in.eventually(req.At+" is restored", func(ctx context.Context) error {
		if points, err := a.restorable(ctx); err == nil && len(points) > 0 && points[0].round > p.round {
			expired = true
			return nil
		}
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
		defer cancel()
		last, err := in.admin.Restore(ctx, req, nil)
		if last != nil {
			req.BackupId = last.GetBackupId()
		}
		if err != nil {
			in.timeline.Logf("restore of %s: %v", req.At, err)
		}
		if errors.Is(err, admin.ErrConflict) { // the try before may have been done, without its response
			return nil
		}
		return err
	}) || expired {
		return false
	}
	want := workload.Rows{}
	for key, value := range p.rows {
		if strings.HasPrefix(key, transferPrefix) {
			want[prefix+key] = value
		}
	}
	in.checkAndDelete("the restore of "+req.At, prefix, want)
	return true
}

// checkAndDelete demands that a prefix has exactly some rows, and then deletes them.
func (in *incident) checkAndDelete(what, prefix string, want workload.Rows) {
	loaded := in.storm.registers.DBs[0].Prefix([]byte(prefix))
	in.eventually("the rows of "+what+" are read", func(ctx context.Context) error {
		rows, err := readRows(ctx, loaded)
		if diff := rows.Compare(want); err == nil && diff != nil {
			in.timeline.Errorf("%s: %v", what, diff)
		}
		return err
	})
	in.eventually("the rows of "+what+" are deleted", func(ctx context.Context) error { return loaded.DeleteAll(ctx) })
	in.timeline.Logf("%s has the right rows", what)
}

// finishArchive ends the schedule, verifies what it has written, and restores a random point into a new cluster.
func (s *simulation) finishArchive(finishConsumers func() map[uint64]workload.Rows) {
	a := s.archive
	s.await("the schedule is removed, and its last backup ends", time.Minute, func(ctx context.Context) error {
		if err := s.admin.RemoveBackupSchedule(ctx, archiveFolder); err != nil && !errors.Is(err, admin.ErrNotFound) {
			return err
		}
		catalog, err := s.admin.BackupStatus(ctx)
		if slices.ContainsFunc(catalog.GetJobs(), func(j *pb.BackupJob) bool { return j.GetEndedMs() == 0 }) {
			return fmt.Errorf("the jobs are %v", catalog.GetJobs())
		}
		return err
	})
	marks := finishConsumers()
	ctx, cancel := context.WithTimeout(context.Background(), backupWithin)
	defer cancel()
	backups, err := s.admin.ListBackups(ctx, archiveURL)
	s.must("list the backups of the archive", err)
	for _, b := range backups {
		verified, err := s.admin.VerifyBackup(ctx, archiveURL, b.GetId(), nil)
		if problems := verified.GetProblems(); len(problems) > 0 {
			err = fmt.Errorf("%q", problems)
		}
		s.must("verify backup "+b.GetId(), err)
	}

	p, err := a.pickPoint(ctx, a.dice)
	s.must("pick a restore point", err)
	target := s.startCopy("restored", 1, s.backups.s3)
	defer target.close()
	restored, err := target.admin.Restore(ctx, &pb.RestoreRequest{Url: archiveURL, At: a.at(p)}, nil)
	target.must("restore "+a.at(p), err)
	rows := target.readAllRows(target.db)
	target.must("the rows of "+a.at(p), rows.Compare(p.rows))
	target.must("the feed's rows at "+a.at(p), marks[p.round].Compare(rows))
	target.checkKeyspaces(restored.GetKeyspaces())
	a.count("archive: restore into a new cluster")

	for _, m := range s.all() {
		if testutil.Metric(s.timeline, m.node.Metrics(), "shardd_backup_archive_image_bytes_total") > 0 && a.counts()["archive: image"] == 0 {
			s.timeline.Errorf("%s has made an image, but no node has logged %q", m, imageWarning)
		}
	}
}
