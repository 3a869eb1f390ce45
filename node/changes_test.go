package node

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/test/testutil"
)

// changesUpTo returns the feed of the archived keys up to the mark of a round, or up to its error.
func (c archiveCluster) changesUpTo(round uint64, from ...client.ChangesOption) (all []client.Change, _ error) {
	for change, err := range c.db.Prefix([]byte("k")).Changes(testContext(c.t), from...) {
		if err != nil {
			return all, err
		}
		all = append(all, change)
		if strings.HasSuffix(change.Point, fmt.Sprint("/", round)) {
			break
		}
	}
	return all, nil
}

// cursorOfNewestPoint waits for a restore point, and returns the cursor of its mark.
func (c archiveCluster) cursorOfNewestPoint() string {
	point := c.awaitPoint()
	return testutil.Result(c.changesUpTo(point.Round, client.AfterTime(time.UnixMilli(int64(point.MomentMs)))))(c.t)[0].Cursor
}

// rowsAfter returns the rows that a feed leaves, in the form of archiveCluster.scan.
func rowsAfter(changes []client.Change) map[string]string {
	stored := map[string]client.Change{}
	for _, c := range changes {
		switch c.Kind {
		case client.EventRow, client.EventPut:
			stored[string(c.Key)] = c
		case client.EventDelete:
			delete(stored, string(c.Key))
		case client.EventDeleteRange, client.EventReset:
			maps.DeleteFunc(stored, func(key string, _ client.Change) bool { return key >= string(c.Key) && key < string(c.End) })
		}
	}
	rows := map[string]string{}
	for key, c := range stored {
		rows[key] = string(c.Value)
		if !c.Expires.IsZero() {
			rows["expiry of "+key] = c.Expires.UTC().String()
		}
	}
	return rows
}

// summaryOf has a line for each change but the stalls.
func summaryOf(changes []client.Change) (lines []string) {
	for _, c := range changes {
		if c.Kind != client.EventStalled {
			lines = append(lines, fmt.Sprintf("%s %s %s %d %s", c.Kind, c.Key, c.End, c.Version, c.Point))
		}
	}
	return lines
}

// wantResumes checks that each step-th cursor of a feed leads to exactly the rest of it.
func (c archiveCluster) wantResumes(all []client.Change, round uint64, step int) {
	c.t.Helper()
	cursors := 0
	for i, change := range all[:len(all)-1] {
		if change.Cursor == "" {
			continue
		}
		cursors++
		if cursors%step != 0 {
			continue
		}
		rest := testutil.Result(c.changesUpTo(round, client.AfterCursor(change.Cursor)))(c.t)
		if got, want := summaryOf(rest), summaryOf(all[i+1:]); !slices.Equal(got, want) {
			c.t.Fatalf("after %s come %d changes, want %d:\n%.2000q\n%.2000q", change.Cursor, len(got), len(want), got, want)
		}
	}
}

func wantFeedError(t *testing.T, err, kind error, says string) {
	t.Helper()
	if !errors.Is(err, kind) || !regexp.MustCompile(says).MatchString(err.Error()) {
		t.Errorf("got %v, want %q and %q", err, kind, says)
	}
}

func TestAFeedHasEachRestorePointAcrossSplitsMergesAndCrashes(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage, seed := newArchiveStorage(t), startSeed(t)
		storage.access.KeyFile = backupKeyFile(t, backupKey(1))
		c, rng := storage.startCluster(t, "p", 3, 4, nil), rand.New(rand.NewPCG(uint64(seed), 1))
		c.writeAtRandom(rng, 20)
		first := c.startArchive(continuousSchedule())
		feed, ended := make(chan client.Change, 1<<16), make(chan error, 1)
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go func() {
			for change, err := range c.db.Prefix([]byte("k")).Changes(ctx) {
				if err != nil {
					ended <- err
					return
				}
				feed <- change
			}
		}()
		var all []client.Change
		var last *pb.ArchiveState
		for _, event := range []func(){
			func() { splitAt(t, c.procs, []uint64{100}, "k001-5") },
			func() { mergeFirst(t, c.procs[0]) },
			func() { testutil.WriteFile(t, storage.access.KeyFile, backupKey(2)+backupKey(1)) },
			func() {
				for _, p := range c.procs {
					p.kill(0, seed)
				}
				for _, p := range c.procs {
					p.start()
				}
			},
		} {
			c.writeAtRandom(rng, 15)
			event()
			c.writeAtRandom(rng, 15)
			last = c.awaitPoint()
			for point := fmt.Sprint(backup.Timeline(last.Timeline), "/", last.Round); len(all) == 0 || all[len(all)-1].Point != point; {
				select {
				case change := <-feed:
					all = append(all, change)
				case err := <-ended:
					t.Fatal(err)
				case <-time.After(time.Minute):
					t.Fatalf("no mark of %s", point)
				}
			}
			wantRows(t, "the feed", rowsAfter(all), c.scan("k"))
		}
		c.wantRestored(all[len(all)-1].Point, "r/", rowsAfter(all))
		c.wantResumes(all, last.Round, 1)

		at := time.UnixMilli(int64(first.MomentMs))
		since := testutil.Result(c.changesUpTo(last.Round, client.AfterTime(at)))(t)
		mark := slices.IndexFunc(all, func(c client.Change) bool { return c.Time.Equal(at) })
		if got, want := summaryOf(since), summaryOf(all[mark:]); !slices.Equal(got, want) {
			t.Errorf("the feed after %s is %q, want %q", at, got, want)
		}
	})
}

func TestAFeedDeliversOnePutForEachKeyAndVersion(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 1, 2, nil)
		c.startArchive(continuousSchedule())
		cursor, total := c.cursorOfNewestPoint(), []byte("k000-total")
		for _, b := range []*client.Batch{client.NewBatch(), client.NewBatch().Put([]byte("k001-other"), nil)} {
			testutil.Result(c.db.All().Batch(testContext(t), b.Add(total, 10).Put([]byte("k000-between"), nil).Add(total, 5)))(t)
		}
		var values []string
		for _, change := range testutil.Result(c.changesUpTo(c.awaitPoint().Round, client.AfterCursor(cursor)))(t) {
			if string(change.Key) == string(total) {
				values = append(values, string(change.Value))
			}
		}
		if got := strings.Join(slices.Compact(values), " "); got != "15 30" {
			t.Errorf("the feed has the values %s", got)
		}
	})
}

func TestAFeedSendsAnImageAsAReset(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil)
		c.put(0, "a", "first")
		at := timeOfPoint(c.startArchive(continuousSchedule()))
		cursor := c.cursorOfNewestPoint()
		c.check(c.db.Prefix([]byte("k")).DeleteAll(testContext(t)))
		deleted := c.awaitPoint()
		c.check(c.db.Prefix([]byte("k")).DeleteAll(testContext(t)))
		testutil.Result(c.restoreAt(at, "k"))(t) // by an ingestion, which leaves no change records
		all := testutil.Result(c.changesUpTo(c.awaitPoint().Round, client.AfterCursor(cursor)))(t)
		wantRows(t, "the feed", rowsAfter(all), c.scan("k"))
		order := fmt.Sprintf(`(?s)^delete-range k l .*/%d\n.*\nreset k.*\nrow k000-a `, deleted.Round)
		if lines := strings.Join(summaryOf(all), "\n"); !regexp.MustCompile(order).MatchString(lines) {
			t.Errorf("the feed is\n%s", lines)
		}
	})
}

func TestAFeedSendsNothingOfADamagedFileAndSkipsNoGap(t *testing.T) {
	for name, pattern := range map[string]string{"a damaged file": `\.changes$`, "a missing file": `\.changes$`, "a missing index": `/rounds/`} {
		runInVirtualTime(t, name, func(t *testing.T) {
			c := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil)
			c.startArchive(continuousSchedule())
			cursor, old := c.cursorOfNewestPoint(), c.objects(pattern)
			b := new(client.Batch)
			for i := range 10 { // in several blocks
				b.Put(fmt.Append(nil, "k-", i), make([]byte, 40<<10))
			}
			testutil.Result(c.db.All().Batch(testContext(t), b))(t)
			c.awaitPoint()
			last := c.awaitPoint().Round
			victim := slices.Min(slices.DeleteFunc(c.objects(pattern), func(name string) bool { return slices.Contains(old, name) }))
			var intact []byte
			c.s3.Edit(func(objects map[string][]byte) {
				intact = objects[victim]
				delete(objects, victim)
				if name == "a damaged file" {
					objects[victim] = slices.Clone(intact)
					objects[victim][len(intact)-1] ^= 1
				}
			})
			got, err := c.changesUpTo(last, client.AfterCursor(cursor))
			wantFeedError(t, err, client.ErrArchiveDamaged, "put the file back")
			if len(got) > 0 {
				t.Errorf("the feed has sent %q", summaryOf(got))
			}
			c.s3.Edit(func(objects map[string][]byte) { objects[victim] = intact })
			wantRows(t, "the feed", rowsAfter(testutil.Result(c.changesUpTo(last, client.AfterCursor(cursor)))(t)), c.scan("k"))
		})
	}
}

func TestAFeedNamesTheRemedyIfItCannotGoOn(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		storage.access.KeyFile = backupKeyFile(t, backupKey(1))
		c := storage.startCluster(t, "p", 1, 1, nil)
		const never = 0
		_, err := c.changesUpTo(never)
		wantFeedError(t, err, client.ErrInvalid, "has no archive.*--continuous")

		sc := continuousSchedule()
		sc.Cron = "@every 20s"
		first := c.startArchive(sc)
		early := c.cursorOfNewestPoint()
		for _, err := range c.db.All().Changes(testContext(t)) {
			wantFeedError(t, err, client.ErrInvalid, "the archive has only the keys")
		}
		for _, err := range c.db.Prefix([]byte("k0")).Changes(testContext(t), client.AfterCursor(early)) {
			wantFeedError(t, err, client.ErrInvalid, "its original range")
		}
		_, err = c.changesUpTo(never, client.AfterTime(time.Time{}))
		wantFeedError(t, err, client.ErrChangesLost, "before the oldest restore point")
		keys := backup.Span{Start: []byte("k"), End: []byte("l")}
		for says, chain := range map[string]backup.Chain{
			"does not have": {Timeline: 2, Round: 1}, "is beyond round": {Timeline: backup.Timeline(first.Timeline), Round: 1000},
		} {
			_, err = c.changesUpTo(never, client.AfterCursor(backup.Cursor{Chain: chain}.Text(keys)))
			wantFeedError(t, err, client.ErrChangesLost, says)
		}

		testutil.WriteFile(t, storage.access.KeyFile, backupKey(2))
		_, err = c.changesUpTo(never)
		wantFeedError(t, err, client.ErrInvalid, "cannot read the archive.*key")
		testutil.WriteFile(t, storage.access.KeyFile, backupKey(1))

		for c.awaitPoint().Round < 125 {
		}
		_, err = c.changesUpTo(never, client.AfterCursor(early))
		wantFeedError(t, err, client.ErrChangesLost, "the cursor has expired.*--keep-for")

		late := c.cursorOfNewestPoint()
		c.put(0, "last", "write")
		c.awaitPoint()
		removed := make(chan error, 1)
		time.AfterFunc(3*time.Second, func() { removed <- c.admin.RemoveBackupSchedule(t.Context(), sc.Name) })
		for range 2 { // a feed that waits for the next round, and one that begins after the end
			got, err := c.changesUpTo(never, client.AfterCursor(late))
			wantFeedError(t, err, client.ErrChangesLost, "has ended .the continuous schedule was changed or removed.: start again")
			if rowsAfter(got)["k000-last"] != "write" {
				t.Errorf("the feed lacks the last changes: %q", summaryOf(got))
			}
		}
		c.check(<-removed)
	})
}

func TestAFeedSaysThatItsArchiveHasStopped(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil)
		c.startArchive(continuousSchedule())
		cursor := c.cursorOfNewestPoint()
		c.denyPuts("", "AccessDenied")
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
		defer cancel()
		for change, err := range c.db.Prefix([]byte("k")).Changes(ctx, client.AfterCursor(cursor)) {
			testutil.Must(t, err)
			if change.Kind == client.EventStalled && strings.Contains(change.Err.Error(), "has had no restore point for") {
				break
			}
		}
	})
}

func TestAFeedSendsNoRoundThatACopyOfTheClusterHasWritten(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil)
		timeline := backup.Timeline(c.startArchive(continuousSchedule()).Timeline)
		cursor, storage := c.cursorOfNewestPoint(), backup.WithKey(c.storage(), "")
		foreign := testutil.Result(backup.NewestRound(testContext(t), storage, timeline))(t).Next()
		foreign.Close(time.Now(), false)
		testutil.Result(backup.WriteState(testContext(t), storage, foreign, nil))(t)
		c.check(backup.Publish(testContext(t), storage, foreign))
		written := make(chan error, 1)
		time.AfterFunc(5*time.Second, func() { // the round for this write finds its number taken
			_, err := c.db.All().Put(t.Context(), []byte("k"), nil)
			written <- err
		})
		got, err := c.changesUpTo(foreign.Number, client.AfterCursor(cursor))
		wantFeedError(t, err, client.ErrChangesLost, "has ended .a copy of this cluster")
		if len(got) > 0 {
			t.Errorf("the feed has sent %q", summaryOf(got))
		}
		c.check(<-written)
	})
}

func TestAFeedOfLargeFilesStaysWithinTheMemoryOfASmallNode(t *testing.T) {
	if testing.Short() {
		t.Skip("large values")
	}
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 1, 1, func(cfg *Config) {
			cfg.Settings.MemoryBytes, cfg.Settings.ArchiveInterval = 256*mib, 5*time.Second
		})
		write := func() {
			for i := range 100 {
				c.put(0, fmt.Sprint(i), strings.Repeat(fmt.Sprint(i%10), []int{mib, 33 << 10, 10}[min(i%10, 2)]))
			}
		}
		write()
		c.startArchive(continuousSchedule())
		write()
		write()
		last := c.awaitPoint().Round
		all := testutil.Result(c.changesUpTo(last))(t)
		wantRows(t, "the feed", rowsAfter(all), c.scan("k"))
		c.wantResumes(all, last, 17)

		unsent := func() int64 { return int64(c.total("shardd_watch_unsent_bytes")) }
		for range 3 { // they never read
			conn := c.procs[0].connect()
			testutil.Result(pb.NewWatchServiceClient(conn).Changes(testContext(t), &pb.ChangesRequest{Start: []byte("k"), End: []byte("l")}))(t)
			time.Sleep(2 * time.Second)
		}
		if held, pool := unsent(), c.procs[0].n.memory.watches; held == 0 || held > pool/2 {
			t.Errorf("three blocked feeds hold %d of %d bytes", held, pool)
		}
		listed := testutil.Result(c.admin.ListWatches(testContext(t)))(t).Watches
		if len(listed) != 3 || listed[0].State != "blocked" {
			t.Errorf("the watches are %v", listed)
		}
		wantRows(t, "a feed beside them", rowsAfter(testutil.Result(c.changesUpTo(last))(t)), c.scan("k"))
	})
}

func TestAFeedHidesDeletedKeyspacesAndEndsWithItsGrant(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startGuarded(t)
		c.putRows(renamed(c.rowsBelow([]byte("_etcd/test/")), "gone")...)
		c.startArchive()
		c.deleteRows("_etcd/gone/")
		stream := testutil.Result(pb.NewWatchServiceClient(c.user.conn).Changes(testContext(t), &pb.ChangesRequest{}))(t)
		for marks := 0; marks < 2; {
			resp := testutil.Result(stream.Recv())(t)
			for _, e := range resp.Events {
				if e.Kind != pb.WatchEvent_KIND_DELETE_RANGE && strings.HasPrefix(string(e.Key), "_etcd/gone/") {
					t.Fatalf("the feed has %v", e)
				}
			}
			if resp.Mark != nil {
				marks++
			}
		}
		applyRights(t, c.proc, "  - {name: user, grants: [{on: {prefix: a}, may: [watch]}]}\n")
		var err error
		for err == nil {
			_, err = stream.Recv()
		}
		if status.Code(err) != codes.PermissionDenied {
			t.Errorf("without its grant: %v", err)
		}
	})
}
