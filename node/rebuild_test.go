package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/test/pkitest"
)

// rebuildTest is a cluster with certificates, which loses the row svc/lost without a deletion.
type rebuildTest struct {
	t     *testing.T
	ps    []*proc
	db    *client.DB
	keys  *client.Range
	seen  uint64         // the version of the lost row
	after *client.Cursor // of a watch that has seen it
}

func newRebuildTest(t *testing.T, nodes int) *rebuildTest {
	c, ca := &rebuildTest{t: t}, pkitest.New(t, base.ClusterID{})
	backups := t.TempDir()
	for i := range nodes {
		p := newProc(t, fmt.Sprint(i+1))
		p.tune = func(cfg *Config) { cfg.Settings.Backup.Dir = backups }
		c.ps = append(c.ps, p.withTLS(ca, base.StoreID(i+1), "").start())
	}
	initAll(t, c.ps[0], c.ps, 1)
	settled(t, c.ps[0], 1)
	files := ca.Client("ops")
	var err error
	c.db, err = openDB(testContext(t), t, addrs(c.ps), client.WithTLS(files.CA, files.Cert, files.Key), client.WithTimeout(time.Minute))
	c.check(err)
	t.Cleanup(func() { c.db.Close() })
	c.keys = c.db.Prefix([]byte("svc/"))
	return c
}

func (c *rebuildTest) check(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *rebuildTest) put(key string) uint64 {
	c.t.Helper()
	v, err := c.db.All().Put(testContext(c.t), []byte(key), nil)
	c.check(err)
	return v
}

// seeLostRow writes the row that will be lost, and watches it.
func (c *rebuildTest) seeLostRow() {
	c.seen = c.put("svc/lost")
	for ev, err := range c.keys.Watch(testContext(c.t)) {
		if c.check(err); ev.Kind == client.EventMark {
			c.after = ev.Cursor
			return
		}
	}
}

// rebuild replaces the disks of the nodes by empty ones, and makes a cluster of them.
func (c *rebuildTest) rebuild(ps []*proc, clockError time.Duration) {
	for _, p := range ps {
		p.halt()
	}
	time.Sleep(time.Second)
	for _, p := range ps {
		p.SetDisk(engine.NewMemFS())
		p.Clock.SetOffset(clockError)
		p.start()
	}
	initAll(c.t, ps[0], ps, 1)
	settled(c.t, ps[0], 1)
}

// want checks the events of a watch up to its first mark.
func (c *rebuildTest) want(want string, r *client.Range, opts ...client.WatchOption) {
	c.t.Helper()
	var got []string
	for ev, err := range r.Watch(testContext(c.t), opts...) {
		if errors.Is(err, client.ErrWatchLost) {
			got = append(got, "lost")
			break
		}
		c.check(err)
		if got = append(got, strings.TrimSpace(fmt.Sprintf("%s %s", ev.Kind, ev.Key))); ev.Kind == client.EventMark {
			break
		}
	}
	if strings.Join(got, ", ") != want {
		c.t.Errorf("the watch delivers %q, want %q", got, want)
	}
}

func (c *rebuildTest) wantCursorLost(cursor *client.Cursor) {
	c.t.Helper()
	c.want("lost", c.keys, client.FromCursor(cursor))
	c.want("reset svc/, mark", c.keys, client.FromCursor(cursor), client.ResetIfLost())
}

func TestWatchersOfARebuiltClusterBeginAgain(t *testing.T) {
	runInVirtualTime(t, "from a cursor or a version", func(t *testing.T) {
		c := newRebuildTest(t, 1)
		c.seeLostRow()
		c.rebuild(c.ps, 0)
		c.want("lost", c.db.Key([]byte("svc/lost")), client.FromVersion(c.seen))
		c.put("imported")
		c.wantCursorLost(c.after)
		c.want("lost", c.keys, client.FromVersion(c.seen))

		old, err := feed.ParseCursor(c.after.String())
		c.check(err)
		old.Origin = 0 // as an older release makes it
		cursor, err := client.ParseCursor(old.String())
		c.check(err)
		c.wantCursorLost(cursor)
	})
	runInVirtualTime(t, "whose first writes are older than the cursor", func(t *testing.T) {
		c := newRebuildTest(t, 1)
		c.seeLostRow()
		c.rebuild(c.ps, -time.Minute)
		c.put("imported")
		c.ps[0].Clock.SetOffset(0)
		c.put("later")
		c.wantCursorLost(c.after)
	})
}

func TestAVersionFromASlowClockIsNotTakenForOneOfAnEarlierCluster(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newRebuildTest(t, 1)
		c.ps[0].Clock.SetOffset(-time.Minute)
		v := c.put("svc/1")
		c.ps[0].Clock.SetOffset(0)
		c.want("mark", c.db.Key([]byte("svc/1")), client.FromVersion(v))
	})
}

func TestAClientAndItsMirrorOutliveARebuild(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c, ctx := newRebuildTest(t, 1), testContext(t)
		_, err := c.ps[0].admin().StartJob(ctx, &pb.StartJobRequest{Spec: &pb.JobSpec{Kind: "split", Keys: [][]byte{base.UserKey([]byte("m"))}}})
		c.check(err)
		settled(t, c.ps[0], 2)
		c.seeLostRow() // the client now knows routes with higher epochs than the next cluster will have
		m, err := c.keys.Mirror(ctx)
		c.check(err)
		defer m.Close()
		c.rebuild(c.ps, 0)
		c.put("imported")
		c.check(m.Wait(ctx, []byte("svc/new"), c.put("svc/new")))
		if _, ok := m.Get([]byte("svc/lost")); ok || m.Len() != 1 || m.Err() != nil {
			t.Errorf("the mirror has %d rows, the lost one: %t; %v", m.Len(), ok, m.Err())
		}
	})
}

func TestAClientOutlivesARebuildWithTheSameEpochsAndOtherBounds(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c, ctx := newRebuildTest(t, 1), testContext(t)
		for _, bound := range []string{"m", "c"} {
			c.rebuild(c.ps, 0)
			split := &pb.JobSpec{Kind: "split", Keys: [][]byte{base.UserKey([]byte(bound))}}
			_, err := c.ps[0].admin().StartJob(ctx, &pb.StartJobRequest{Spec: split})
			c.check(err)
			settled(t, c.ps[0], 2)
			c.put("a")
			_, err = c.db.All().Batch(ctx, client.NewBatch().Put([]byte("a"), nil).Put([]byte("d"), nil))
			c.check(err)
		}
	})
}

func TestWatchersOfAClusterThatStartsFromOldCopiesBeginAgain(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newRebuildTest(t, 1)
		p := c.ps[0]
		c.put("kept")
		var before *client.Cursor
		for ev, err := range c.keys.Watch(testContext(t)) {
			c.check(err)
			before = ev.Cursor
			break
		}
		backup := p.Disk().CrashClone(100, 0)
		c.seeLostRow()
		p.halt()
		time.Sleep(time.Second)
		p.SetDisk(backup)
		p.start()
		c.put("later")
		c.wantCursorLost(c.after)
		c.want("mark", c.keys, client.FromCursor(before))
	})
}

func TestARecoveryOfAQuorumBeginsANewHistory(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newRebuildTest(t, 3)
		p, failed := c.ps[2], []uint64{1, 2}
		state := func() (state string) {
			eventually(t, "a view", func(ctx context.Context) error {
				views := p.n.member.Load().views
				opened, err := pb.NewViewServiceClient(p.conn).OpenView(ctx, &pb.OpenViewRequest{Ranges: []*pb.ViewRange{{}}})
				if err == nil {
					state, err = views.State(opened.ViewId, nil, nil)
				}
				return err
			})
			return state
		}
		c.put("kept")
		caughtUp(t, c.ps)
		before := state()
		p.halt()
		c.seeLostRow()
		c.ps[0].halt()
		c.ps[1].halt()
		p.start()
		begin(t, p, failed, planned(t, p, failed))
		recovered(t, p)
		if after := state(); after == before {
			t.Errorf("an incremental backup finds the state %s before and after the recovery", after)
		}
		c.put("later")
		c.wantCursorLost(c.after)
	})
}

func TestARebuiltClusterKeepsTheBackupsOfTheEarlierOne(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newRebuildTest(t, 1)
		a, err := admin.Open(addrs(c.ps), append(c.ps[0].dial, inMemory(t))...)
		c.check(err)
		defer a.Close()
		backUpFor := func(d time.Duration) (newest string) {
			eventually(t, "a schedule", func(ctx context.Context) error {
				_, err := a.SetBackupSchedule(ctx, &pb.BackupSchedule{Name: "s", Cron: "@every 5s", Keep: 1, Spec: &pb.BackupSpec{Url: "."}})
				return err
			})
			time.Sleep(d)
			catalog, err := a.BackupStatus(testContext(t))
			c.check(err)
			for _, j := range catalog.GetJobs() {
				newest = max(newest, j.GetId())
			}
			return newest
		}
		c.put("svc/1")
		earlier := backUpFor(7 * time.Second)
		c.ps[0].halt()
		time.Sleep(time.Minute)
		c.rebuild(c.ps, 0)
		backUpFor(17 * time.Second)
		if _, err := a.Restore(testContext(t), &pb.RestoreRequest{Url: "."}, nil); err == nil || !strings.Contains(err.Error(), "choose an ID") {
			t.Errorf("a restore without an ID: %v", err)
		}
		_, err = a.Restore(testContext(t), &pb.RestoreRequest{Url: ".", BackupId: earlier}, nil)
		c.check(err)
		c.want("row svc/1, mark", c.keys)
	})
}

func TestANodeOfTheEarlierClusterDoesNotJoinTheRebuiltOne(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	inVirtualTime(t, func(t *testing.T) {
		c := newRebuildTest(t, 3)
		c.seeLostRow()
		caughtUp(t, c.ps)
		old, rest := c.ps[2], slices.Clone(c.ps[:2])
		old.halt()
		c.rebuild(rest, 0)
		c.put("imported")
		old.start()
		select {
		case <-old.Done():
		case <-testContext(t).Done():
			t.Fatal("the node of the earlier cluster goes on")
		}
		if err := old.Wait(); engine.ExitCode(err) != engine.ExitOtherStore {
			t.Errorf("the node of the earlier cluster ends with %v", err)
		}
		c.put("later")
		c.want("mark", c.keys)
	})
}
