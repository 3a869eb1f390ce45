package node

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

// featureFixture is what testdata/make-features.sh has left: three nodes of an earlier release that were killed, and their backups.
type featureFixture struct {
	t   *testing.T
	dir string
	// opened is the time at which tests start the nodes. The rows with a TTL of a minute are due by then, and the sessions
	// are still remembered.
	opened time.Time

	ca *pkitest.CA // set by prepare
	ps []*proc
}

// fixtureWrite is a client's request, and the response of the earlier release.
type fixtureWrite struct {
	Name    string `json:"name"`
	Op      []byte `json:"op"`
	Code    string `json:"code"`
	Version uint64 `json:"version,string"`
	Payload []byte `json:"payload"`
}

// withEachFeatureFixture runs a test in virtual time for each release that has such a fixture.
func withEachFeatureFixture(t *testing.T, test func(*testing.T, *featureFixture)) {
	t.Parallel()
	archives, err := filepath.Glob(filepath.Join("testdata", "*", "features.tar.gz"))
	if err != nil || len(archives) == 0 {
		t.Fatalf("no fixture found: %v", err)
	}
	if testing.Short() {
		archives = archives[:1]
	}
	for _, archive := range archives {
		runInVirtualTime(t, filepath.Base(filepath.Dir(archive)), func(t *testing.T) {
			f := &featureFixture{t: t, dir: unpack(t, archive)}
			text, err := os.ReadFile(filepath.Join(f.dir, "killed.txt"))
			if err != nil {
				t.Fatal(err)
			}
			killed, err := time.Parse(time.RFC3339, strings.TrimSpace(string(text)))
			if err != nil {
				t.Fatal(err)
			}
			f.opened = killed.Add(2 * time.Minute)
			test(t, f)
		})
	}
}

// prepare gives the nodes new certificates for their cluster. They do not run yet.
func (f *featureFixture) prepare() {
	f.t.Helper()
	for i := 1; i <= 3; i++ {
		p, ident := fixtureProc(f.t, f.dir, i)
		if f.ca == nil {
			f.ca = pkitest.New(f.t, ident.Cluster)
		}
		setWall(f.opened, p)
		f.ps = append(f.ps, p.withTLS(f.ca, base.StoreID(i), ""))
	}
}

func (f *featureFixture) rows(file string) []fixtureRow {
	return readJSONLines[fixtureRow](f.t, filepath.Join(f.dir, file))
}

func (f *featureFixture) writes(file string) []fixtureWrite {
	return readJSONLines[fixtureWrite](f.t, filepath.Join(f.dir, file))
}

// unexpired returns the rows that still exist at a time.
func unexpired(rows []fixtureRow, at time.Time) []fixtureRow {
	return slices.DeleteFunc(slices.Clone(rows), func(r fixtureRow) bool { return r.Expires != 0 && r.Expires <= at.UnixMilli() })
}

// applyBatch changes rows as the batch of the fixture with that name does.
func applyBatch(rows []fixtureRow, name string, version uint64) {
	for i := range rows {
		if strings.HasSuffix(rows[i].Key, "/batch/"+name) {
			rows[i].Value, rows[i].Version = "11", version
		}
	}
}

// want returns the rows that the cluster must have once it has started, and has resolved its batches.
func (f *featureFixture) want() []fixtureRow {
	rows := unexpired(f.rows("rows.jsonl"), f.opened)
	for _, b := range f.writes("batches.jsonl") {
		if b.Version != 0 {
			applyBatch(rows, b.Name, b.Version)
		}
	}
	return rows
}

// resend sends a request of the fixture again, as a client does that has missed the response.
func (f *featureFixture) resend(w fixtureWrite) wire.Response {
	f.t.Helper()
	var op wire.Op
	if _, _, err := wire.DecodeOp(w.Op, &op); err != nil {
		f.t.Fatalf("%s: %v", w.Name, err)
	}
	return sendCopy(f.t, f.ps[0], op)
}

// extensionsWith returns the extensions of the files in dir that contain text.
func extensionsWith(t *testing.T, dir, text string) []string {
	t.Helper()
	files, err := os.ReadDir(dir)
	if err != nil {
		t.Fatal(err)
	}
	found := map[string]bool{}
	for _, file := range files {
		b, err := os.ReadFile(filepath.Join(dir, file.Name()))
		if err != nil {
			t.Fatal(err)
		}
		if bytes.Contains(b, []byte(text)) {
			found[filepath.Ext(file.Name())] = true
		}
	}
	return slices.Sorted(maps.Keys(found))
}

func TestAKilledClusterOfAnEarlierReleaseKeepsAllItsState(t *testing.T) {
	withEachFeatureFixture(t, func(t *testing.T, f *featureFixture) {
		f.checkFiles(t)
		f.prepare()
		for _, p := range f.ps {
			p.start()
		}
		// The meta shard has no leader yet, so each node decides by the copy on its own disk.
		f.checkRights(t, "before the first election", false)
		// One batch has both of its parts prepared, so it must commit. Two have one part each, so they must abort.
		f.awaitLocks(t, "a/batch/both", "a/batch/first", "z/batch/both", "z/batch/second")
		f.awaitLocks(t)
		for _, p := range f.ps {
			compareRows(t, "at "+p.name, scanFixture(t, p), f.want())
		}
		if job := f.ps[0].job(&pb.JobSpec{Kind: "verify"}); len(job.Findings) > 0 {
			t.Errorf("the replicas differ: %q", job.Findings)
		}
		f.checkRepeatedWrites(t)
		f.checkRepeatedBatches(t)
		f.checkAccess(t)
		f.checkExpiry(t) // last, because it moves the clocks
	})
}

// checkFiles checks that the fixture has rows in tables, in blob files, and only in the write-ahead log.
func (f *featureFixture) checkFiles(t *testing.T) {
	// These values are random, so compression leaves them as they are. That the older ones are found in Pebble's files shows it.
	want, log := f.want(), ".wal"
	if testutil.Result(engine.MarkedVersion(engine.Options{Dir: filepath.Join(f.dir, "n1")}))(t) < clusterversion.V3 {
		log = ".log"
	}
	for key, extension := range map[string]string{
		"a/table/small": ".sst", "z/table/large": ".blob", "a/wal/small": log, "z/wal/large": log,
	} {
		row := want[slices.IndexFunc(want, func(r fixtureRow) bool { return r.Key == key })]
		for _, node := range []string{"n1", "n2", "n3"} {
			in := extensionsWith(t, filepath.Join(f.dir, node), row.Value[:16])
			if !slices.Contains(in, extension) || extension == log && len(in) > 1 {
				t.Fatalf("the fixture is wrong: %s has %s in %v files, want %s", node, key, in, extension)
			}
		}
	}
}

func (f *featureFixture) checkExpiry(t *testing.T) {
	if due := len(f.rows("rows.jsonl")) - len(f.want()); due != 2 {
		t.Fatalf("the fixture is wrong: %d rows expire while the cluster is down, want 2", due)
	}
	p := f.ps[0]
	// scanAt reads with the clocks set to a time. A row that is not due by then can only be missing if it has been removed.
	scanAt := func(at time.Time) []fixtureRow {
		setWall(at, f.ps...)
		return scanFixture(t, p)
	}
	want := scanFixture(t, p)
	compareRows(t, "with the clocks set back", scanAt(f.opened.Add(-time.Hour)), want)

	// Each round has a row from a table and one from the write-ahead log, whose expiries lie seconds apart.
	for _, horizon := range []time.Duration{2 * time.Hour, 2 * 365 * 24 * time.Hour} {
		var expiries []int64
		for _, r := range want {
			if r.Expires != 0 && r.Expires < f.opened.Add(horizon).UnixMilli() {
				expiries = append(expiries, r.Expires)
			}
		}
		if len(expiries) < 2 {
			t.Fatalf("the fixture is wrong: %d rows expire within %s", len(expiries), horizon)
		}
		before, last := time.UnixMilli(slices.Min(expiries)-100), time.UnixMilli(slices.Max(expiries))
		setWall(before.Add(-time.Minute), f.ps...) // the sweeper takes up to a minute to notice a jump
		time.Sleep(time.Minute)
		compareRows(t, fmt.Sprint("at ", before), scanFixture(t, p), want)
		// Nobody reads the rows while they are due. So only the sweeper can remove them, by the index that the old release wrote.
		time.Sleep(last.Sub(p.Clock.Wall()) + time.Second)
		want = unexpired(want, last)
		compareRows(t, fmt.Sprint("a second after ", last), scanAt(before), want)
	}
}

func (f *featureFixture) checkRepeatedWrites(t *testing.T) {
	for _, w := range f.writes("sessions.jsonl") {
		if got := f.resend(w); got.Code.String() != w.Code || got.Arg != w.Version || !bytes.Equal(got.Payload, w.Payload) {
			t.Errorf("%s: got %s %d %x, the first response was %s %d %x", w.Name, got.Code, got.Arg, got.Payload, w.Code, w.Version, w.Payload)
		}
	}
	compareRows(t, "after the repeated writes", scanFixture(t, f.ps[0]), f.want())
}

func (f *featureFixture) awaitLocks(t *testing.T, want ...string) {
	t.Helper()
	eventually(t, "the locks are listed", func(ctx context.Context) error {
		list, err := f.ps[0].admin().ListLocks(ctx, &pb.ListLocksRequest{})
		if err != nil {
			return err
		}
		var got []string
		for _, lock := range list.Locks {
			for _, k := range lock.Keys {
				got = append(got, string(bytes.TrimPrefix(k.Start, base.UserStart())))
			}
		}
		if slices.Sort(got); !slices.Equal(got, want) {
			return fmt.Errorf("%q are locked, want %q", got, want)
		}
		return nil
	})
}

func (f *featureFixture) checkRepeatedBatches(t *testing.T) {
	p, want := f.ps[0], f.want()
	// A client that repeats the committed batch gets its version. The aborted ones happen now, once.
	for _, b := range f.writes("batches.jsonl") {
		got := f.resend(b)
		if got.Code != wire.OK || b.Version != 0 && got.Arg != b.Version {
			t.Fatalf("%s: got %s with version %d, it was prepared with %d", b.Name, got.Code, got.Arg, b.Version)
		}
		applyBatch(want, b.Name, got.Arg)
	}
	compareRows(t, "after the batches were repeated", scanFixture(t, p), want)
	eventually(t, "the records of the batches are gone", func(context.Context) error {
		for _, p := range f.ps {
			if left := p.member().store.Participants(); len(left) > 0 {
				return fmt.Errorf("%s has records in %s", p.name, left[0].Shard)
			}
		}
		return nil
	})
}

// checkRights makes the requests that the access document allows, or those that it denies.
func (f *featureFixture) checkRights(t *testing.T, when string, allowed bool) {
	t.Helper()
	for _, tc := range []struct {
		who, key       string
		write, allowed bool
	}{
		{"shop", "a/shop/14", false, true},
		{"shop", "a/shop/new", true, true},
		{"shop", "z/prices", false, true},
		{"shop", "z/prices", true, false},
		{"shop", "a/wal/small", false, false},
		{"ops", "z/prices", true, true},
		{"eve", "a/shop/14", false, false}, // is revoked
		{"stranger", "a/shop/14", false, false},
	} {
		if tc.allowed != allowed {
			continue
		}
		for _, p := range f.ps {
			kv := pb.NewKVServiceClient(p.connect(dialAs(t, f.ca.Client(tc.who))...))
			var err error
			if tc.write {
				_, err = kv.Put(testContext(t), &pb.PutRequest{Key: []byte(tc.key)})
			} else {
				_, err = kv.Get(testContext(t), &pb.GetRequest{Key: []byte(tc.key)})
			}
			if allowed && err != nil || !allowed && status.Code(err) != codes.PermissionDenied {
				t.Errorf("%s, at %s: %+v: %v", when, p.name, tc, err)
			}
		}
	}
}

func (f *featureFixture) checkAccess(t *testing.T) {
	f.checkRights(t, "in the running cluster", false)
	f.checkRights(t, "in the running cluster", true)
	doc, err := f.ps[0].admin().GetAccess(testContext(t), &pb.GetAccessRequest{})
	if err != nil || doc.Version != 2 || doc.AppliedBy != "ops" || !strings.Contains(doc.Yaml, "a/shop/") {
		t.Errorf("the document is %v: %v", doc, err)
	}
}

func TestBackupsOfAnEarlierReleaseVerifyAndRestore(t *testing.T) {
	withEachFeatureFixture(t, func(t *testing.T, f *featureFixture) {
		for i, file := range []string{"backup-full.jsonl", "backup-incremental.jsonl"} {
			p := newProc(t, "target of "+file)
			p.tune = func(cfg *Config) { cfg.Settings.Backup.Dir = filepath.Join(f.dir, "backups") }
			setWall(f.opened, p)
			initAll(t, p.start(), []*proc{p}, 1)
			settled(t, p, 1)
			ctx, backups, rows := testContext(t), pb.NewBackupServiceClient(p.conn), f.rows(file)

			list, err := backups.ListBackups(ctx, &pb.ListBackupsRequest{Url: "prod"})
			if err != nil || len(list.Backups) != 2 || list.Backups[0].Base != "" || list.Backups[1].Base != list.Backups[0].Id {
				t.Fatalf("want a full and an incremental backup, got %v: %v", list, err)
			}
			id := list.Backups[i].Id
			v, err := backups.VerifyBackup(ctx, &pb.VerifyBackupRequest{Url: "prod", Id: id})
			if err != nil || len(v.Problems) > 0 || v.NextFile != v.Backup.Files || v.Backup.Rows != uint64(len(rows)) {
				t.Fatalf("verify %s with %d rows: %v: %v", id, len(rows), v, err)
			}

			progress, err := pb.NewRestoreServiceClient(p.conn).Restore(ctx, &pb.RestoreRequest{Url: "prod", BackupId: id})
			for err == nil {
				_, err = progress.Recv()
			}
			if !errors.Is(err, io.EOF) {
				t.Fatalf("restore %s: %v", id, err)
			}
			// Restored rows keep their expiries, and get new versions that are higher than all in the backup.
			var newest uint64
			for j := range rows {
				newest, rows[j].Version = max(newest, rows[j].Version), 0
			}
			got := scanFixture(t, p)
			for j := range got {
				if got[j].Version <= newest {
					t.Errorf("%s, but the backup has version %d", got[j], newest)
				}
				got[j].Version = 0
			}
			compareRows(t, "restored from "+id, got, unexpired(rows, f.opened))
		}
	})
}
