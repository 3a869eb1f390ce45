package node

import (
	"context"
	"errors"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/placement"
)

// archivedStandby is a source with two accounts, and a cluster with an archive of its own that can follow it under the prefix kf.
type archivedStandby struct {
	archiveCluster
	source archiveCluster
	cursor string // of its own feed, before it follows
}

func startArchivedStandby(t *testing.T) archivedStandby {
	storage := newArchiveStorage(t)
	s := archivedStandby{archiveCluster: storage.startCluster(t, "s", 1, 1, nil), source: storage.startCluster(t, "p", 1, 3, nil)}
	s.transfer(1)
	s.source.startArchive(continuousSchedule())
	own := continuousSchedule()
	own.Spec.Url += "-b"
	s.startArchive(own)
	s.cursor = s.cursorOfNewestPoint()
	return s
}

func (s archivedStandby) transfer(n int) {
	accounts := pair{[]byte("k001-x"), []byte("k002-x")}
	testutil.Result(s.source.db.All().Batch(testContext(s.t), accounts.transfer(new(client.Batch), n)))(s.t)
}

func (s archivedStandby) follow() error {
	req := &pb.RestoreRequest{Url: s3URL, Follow: true, Prefix: []byte("k"), ToPrefix: []byte("kf"), BytesPerSecond: 1 << 20}
	_, err := s.admin.Restore(testContext(s.t), req, nil)
	return err
}

// denyReads denies the objects of the source whose names contain a text.
func (s archivedStandby) denyReads(text string) {
	s.s3.SetHook(func(w http.ResponseWriter, r *http.Request, key string) bool {
		return r.Method == http.MethodGet && strings.HasPrefix(key, "prod/") && strings.Contains(key, text) && denyAll(w, r, key)
	})
}

// wantNoPoint waits until the standby's own archive has tried to make a restore point of the present rows, and expects a refusal.
func (s archivedStandby) wantNoPoint(reason string) {
	s.t.Helper()
	since := uint64(time.Now().UnixMilli()) + 1
	time.Sleep(2 * time.Millisecond)
	s.put(0, "tick", "")
	s.awaitStatus("an attempt at a restore point", func(c *pb.BackupCatalog) bool {
		if c.Archive.MomentMs > since {
			s.t.Errorf("round %d is a restore point", c.Archive.Round)
		}
		return c.Archive.MomentMs > since || strings.Contains(c.Archive.Error, reason)
	})
}

// wantWholeMarks reads the standby's feed until now. The accounts must add up at each mark, and end with a balance.
func (s archivedStandby) wantWholeMarks(balance string) {
	s.t.Helper()
	changes := testutil.Result(s.changesUpTo(s.awaitPoint().Round, client.AfterCursor(s.cursor)))(s.t)
	for i, change := range changes {
		rows := rowsAfter(changes[:i])
		if a, b := rows["kf001-x"], rows["kf002-x"]; change.Kind == client.EventMark && a+b != "" && "-"+a != b {
			s.t.Errorf("at point %s, the accounts have %q and %q", change.Point, a, b)
		}
	}
	if got := rowsAfter(changes)["kf001-x"]; got != balance {
		s.t.Errorf("the feed ends with the balance %q, want %s", got, balance)
	}
}

// beginStep leaves the standby in a step that has written only the first account, until the S3 hook is removed.
func (s archivedStandby) beginStep(n int) {
	s.denyReads(".changes")
	s.transfer(n)
	s.source.awaitPoint()
	state := s.awaitStatus("a failure", func(c *pb.BackupCatalog) bool { return c.Standby.Error != "" }).Standby
	editRecord(s.archiveCluster, placement.StandbyKey(), new(pb.ReplayState), func(state *pb.ReplayState) {
		state.Goal = s.source.awaitPoint().Round
	})
	routes := s.procs[0].member().router
	eventually(s.t, "the step", func(ctx context.Context) error {
		if step, err := routes.ReadStep(ctx, 0, 0); len(step.Keys) == 0 {
			return errors.Join(err, errors.New("it has not begun"))
		}
		return nil
	})
	put := wire.Sub{Code: wire.OpPut, Key: base.UserKey([]byte("kf001-x")), Value: []byte(strconv.Itoa(n))}
	replay := wire.Replay{}
	resp, err := routes.Do(testContext(s.t), wire.Op{Code: wire.OpReplay, Key: put.Key, Value: put.Append(replay.Append(nil)), Arg: state.Epoch})
	if err != nil || resp.Code != wire.OK {
		s.t.Fatalf("the first write of the step has ended with %v, %v", resp.Code, err)
	}
}

// Rule C8.
func TestTheArchiveOfAStandbyHasNoPointWithinAStep(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		s := startArchivedStandby(t)
		s.check(s.follow())
		s.beginStep(2)
		s.wantNoPoint("between two restore points")
		s.s3.SetHook(nil)
		s.wantWholeMarks("2")
	})
}

// Rule C8.
func TestTheArchiveOfAStandbyHasNoPointBeforeItsFirst(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		s := startArchivedStandby(t)
		m := testutil.Result(backup.ReadManifest(testContext(t), s.source.storage(), s.source.awaitPoint().Base))(t)
		s.denyReads(m.Shards[len(m.Shards)-1].Files[0].Data.Path)
		if s.follow() == nil {
			t.Fatal("the standby has got its base without the second account")
		}
		s.wantNoPoint("first restore point")
		s.s3.SetHook(nil)
		s.check(s.follow())
		s.wantWholeMarks("1")
	})
}

// Steps are routine, so one that ends soon must not fail a round of the archive.
func TestACutOfAStandbyWaitsForTheEndOfAStep(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		s := startArchivedStandby(t)
		s.check(s.follow())
		s.beginStep(2)
		time.AfterFunc(time.Second, func() { s.s3.SetHook(nil) })
		testutil.Result(s.procs[0].member().views.Cut(testContext(t), nil))(t)
		if second := testutil.Result(s.db.All().Get(testContext(t), []byte("kf002-x")))(t); string(second.Bytes) != "-2" {
			t.Errorf("the cut has ended while the second account had %q", second.Bytes)
		}
	})
}
