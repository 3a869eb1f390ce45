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
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/rows"
)

// startWithBackups is startEtcd with a directory for backups, which it returns too.
func startWithBackups(t *testing.T, nodes int) ([]*etcdProc, string) {
	dir := t.TempDir()
	return startEtcd(t, nodes, func(c *Config) { c.Settings.Backup.Dir = dir }), dir
}

// backUpAll backs up the whole cluster to a location that has no backup yet.
func (p *proc) backUpAll(url string) {
	p.t.Helper()
	backups := pb.NewBackupServiceClient(p.conn)
	if _, err := backups.CreateBackup(testContext(p.t), &pb.CreateBackupRequest{Spec: &pb.BackupSpec{Url: url}}); err != nil {
		p.t.Fatal(err)
	}
	eventually(p.t, "the backup", func(ctx context.Context) error {
		list, err := backups.ListBackups(ctx, &pb.ListBackupsRequest{Url: url})
		if err == nil && len(list.Backups) == 0 {
			err = errors.New("none is listed")
		}
		return err
	})
}

// restoreUntil runs a restore, and cancels it when stop returns true. It returns the last progress.
func (p *proc) restoreUntil(req *pb.RestoreRequest, stop func(*pb.RestoreResponse) bool) (last *pb.RestoreResponse, _ error) {
	ctx, cancel := context.WithTimeout(p.t.Context(), time.Hour)
	defer cancel()
	in, err := pb.NewRestoreServiceClient(p.conn).Restore(ctx, req)
	for err == nil {
		var progress *pb.RestoreResponse
		progress, err = in.Recv()
		if err == nil {
			last = progress
		}
		if err == nil && stop(last) {
			return last, context.Canceled
		}
	}
	if err == io.EOF {
		return last, nil
	}
	return last, err
}

func (p *proc) tryRestore(req *pb.RestoreRequest) (*pb.RestoreResponse, error) {
	return p.restoreUntil(req, func(*pb.RestoreResponse) bool { return false })
}

func (p *proc) mustRestore(req *pb.RestoreRequest) *pb.RestoreResponse {
	p.t.Helper()
	last, err := p.tryRestore(req)
	if err != nil {
		p.t.Fatalf("restore %v: %v", req, err)
	}
	return last
}

// ofKeyspace returns the request that restores testKeyspace, and replaces it if it exists.
func ofKeyspace(url string) *pb.RestoreRequest {
	return &pb.RestoreRequest{Url: url, Prefix: base.KeyspacePrefix(testKeyspace), OnlyKeyspaces: true, ReplaceKeyspaces: true}
}

// slowly makes the restore of the keys of putSlowKeys take about five minutes.
func slowly(req *pb.RestoreRequest) *pb.RestoreRequest {
	req.BytesPerSecond = 200
	return req
}

func (p *etcdProc) putSlowKeys() {
	p.putMany(60, func(i int) string { return fmt.Sprint("k", i) }, strings.Repeat("v", 900), 0)
}

func isIngesting(p *pb.RestoreResponse) bool { return p.Phase == "ingesting" }

// writeRaw changes a row through the node's own router.
func (p *proc) writeRaw(code wire.OpCode, key, value []byte) {
	p.t.Helper()
	if _, err := p.member().router.Do(testContext(p.t), wire.Op{Code: code, Key: base.UserKey(key), Value: value}); err != nil {
		p.t.Fatal(err)
	}
}

// idsInUse counts the ids that have rows below the prefix of testKeyspace.
func (p *proc) idsInUse() int {
	ids := map[string]bool{}
	for _, row := range p.rowsBelow(base.KeyspacePrefix(testKeyspace)) {
		ids[string(bytes.SplitN(row.Key, []byte("/"), 4)[2])] = true
	}
	return len(ids)
}

// wantIntact checks the contents of testKeyspace, that its rows agree, and that no other rows lie beside them.
func (p *proc) wantIntact(want map[string]string) {
	p.t.Helper()
	if got := p.contents(testKeyspace); !maps.Equal(got, want) {
		p.t.Errorf("the keyspace has %v, want %v", got, want)
	}
	if check, ids := p.checkKeyspace(testKeyspace), p.idsInUse(); check.ProblemCount > 0 || ids != 1 {
		p.t.Errorf("the keyspace has the problems %q, and rows of %d ids", check.Problems, ids)
	}
}

func (p *proc) dropKeyspace(name string) {
	p.t.Helper()
	if _, err := p.keyspaceAdmin().DeleteKeyspace(testContext(p.t), &pb.DeleteKeyspaceRequest{Name: name}); err != nil {
		p.t.Fatal(err)
	}
}

// keepPutting puts the key "busy" until stop is called, which returns the number of puts. No put may stall, and the revisions must
// rise. Only the put that is in flight when a keyspace is switched may have an unknown outcome.
func (p *etcdProc) keepPutting(pause time.Duration) (stop func() int) {
	writing, cancel := context.WithCancel(p.t.Context())
	var writer sync.WaitGroup
	var puts int
	writer.Go(func() {
		var last int64
		for unknown := false; ctxutil.Sleep(writing, pause); {
			began := time.Now()
			resp, err := p.Put(testContext(p.t), &etcdpb.PutRequest{Key: []byte("busy")})
			switch took := time.Since(began); {
			case took < 2*time.Second && !unknown && errors.Is(err, etcdpb.ErrTimeout):
				unknown = true
			case took >= 2*time.Second || err != nil || resp.Header.Revision <= last:
				p.t.Errorf("the put after revision %d took %s: %v, %v", last, took, resp, err)
				return
			default:
				last, puts = resp.Header.Revision, puts+1
			}
		}
	})
	return func() int {
		cancel()
		writer.Wait()
		return puts
	}
}

func TestAKeyspaceServesUntilItIsReplaced(t *testing.T) {
	if testing.Short() {
		t.Skip("runs a restore of several minutes")
	}
	inVirtualTime(t, func(t *testing.T) {
		ps, _ := startWithBackups(t, 3)
		p := ps[0]
		p.putSlowKeys()
		want := p.contents(testKeyspace)
		p.backUpAll("b")
		p.mustPut("later", "1", 0)

		stop, began := ps[1].keepPutting(time.Second), time.Now()
		last, err := p.tryRestore(slowly(ofKeyspace("b")))
		puts := stop()
		if err != nil || len(last.ReplacedKeyspaces) != 1 || len(last.Keyspaces) != 1 || last.Keyspaces[0].State != "active" {
			t.Fatalf("the restore ends with %v, %v", last, err)
		}
		if took := time.Since(began); took < 270*time.Second {
			t.Errorf("the restore took %s, which does not show that its rows are kept while it runs", took)
		}
		if puts < 200 {
			t.Errorf("only %d puts have succeeded meanwhile", puts)
		}
		if next := ps[2].mustPut("busy", "", 0); next <= last.Keyspaces[0].Revision || next >= 1e14 {
			t.Errorf("the keyspace continues at revision %d, after %v", next, last)
		}
		want["busy"] = ""
		for _, p := range ps {
			p.wantIntact(want)
		}
		p.awaitEvent("keyspace " + testKeyspace + " was replaced at revision")
	})
}

func TestABusyKeyspaceOnSeveralShardsIsReplaced(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, _ := startWithBackups(t, 2)
		p := ps[0]
		p.putSlowKeys()
		want := p.contents(testKeyspace)
		splitKeyspace(t, ps)
		p.backUpAll("b")
		stopFirst, stopSecond := ps[0].keepPutting(time.Millisecond), ps[1].keepPutting(time.Millisecond)
		_, err := p.tryRestore(ofKeyspace("b"))
		if puts := stopFirst() + stopSecond(); puts == 0 {
			t.Error("no put has succeeded meanwhile")
		}
		if err != nil {
			t.Fatal(err)
		}
		p.deleteKeys("busy", "")
		p.wantIntact(want)
	})
}

func TestAFailedReplacementLeavesTheKeyspaceAsItWas(t *testing.T) {
	for name, fail := range map[string]func(t *testing.T, p *etcdProc, dir string){
		"the rows disagree": func(t *testing.T, p *etcdProc, _ string) {
			row := inTables(p.rowsBelow(base.KeyspacePrefix(testKeyspace)), "v")[0]
			p.writeRaw(wire.OpDelete, row.Key, nil)
			p.backUpAll("bad")
			p.writeRaw(wire.OpPut, row.Key, row.Value)
			_, err := p.tryRestore(ofKeyspace("bad"))
			wantRefusal(t, err, codes.DataLoss, "is not replaced, because its rows in the backup disagree")
		},
		"a file is missing": func(t *testing.T, p *etcdProc, dir string) {
			files, _ := filepath.Glob(filepath.Join(dir, "b", "*", "data", "*.rows"))
			if err := os.Remove(files[0]); err != nil {
				t.Fatal(err)
			}
			_, err := p.tryRestore(ofKeyspace("b"))
			wantRefusal(t, err, codes.DataLoss, "damaged")
		},
		"the caller gives up": func(t *testing.T, p *etcdProc, _ string) {
			if _, err := p.restoreUntil(slowly(ofKeyspace("b")), isIngesting); !errors.Is(err, context.Canceled) {
				t.Fatal(err)
			}
			p.awaitEvent("The restore of backup")
		},
		"the node dies": func(t *testing.T, p *etcdProc, _ string) {
			_, err := p.restoreUntil(slowly(ofKeyspace("b")), func(*pb.RestoreResponse) bool {
				if p.idsInUse() != 2 {
					return false
				}
				// A killed node of a test runs on for a moment, in which the restore would delete its rows. So the disk goes first.
				p.SetDisk(p.Disk().PowerOff(100, 1))
				_ = p.Kill() // the node may have noticed that its disk is gone
				return true
			})
			if !errors.Is(err, context.Canceled) {
				t.Fatalf("the restore has ended before the node died: %v", err)
			}
			p.start()
			eventually(t, "the keyspace serves", func(ctx context.Context) error {
				_, err := p.Range(ctx, &etcdpb.RangeRequest{Key: []byte("a")})
				return err
			})
			if p.idsInUse() != 2 {
				t.Error("the test has left no rows behind")
			}
			time.Sleep(5 * time.Minute)
		},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				ps, dir := startWithBackups(t, 1)
				p := ps[0]
				p.putSlowKeys()
				p.backUpAll("b")
				last := p.mustPut("later", "1", 0)
				want := p.contents(testKeyspace)
				fail(t, p, dir)
				p.wantIntact(want)
				if next := p.mustPut("next", "", 0); next != last+1 {
					t.Errorf("revision %d follows %d", next, last)
				}
			})
		})
	}
}

func TestABackupDuringAReplacementHasTheKeyspaceThatWasServed(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, _ := startWithBackups(t, 1)
		p := ps[0]
		p.putSlowKeys()
		p.backUpAll("b")
		p.mustPut("later", "1", 0)
		want := p.contents(testKeyspace)
		backUpAndDelete := sync.OnceFunc(func() {
			p.backUpAll("during")
			p.dropKeyspace(testKeyspace)
		})
		_, err := p.restoreUntil(slowly(ofKeyspace("b")), func(r *pb.RestoreResponse) bool {
			if isIngesting(r) {
				backUpAndDelete()
			}
			return false
		})
		wantRefusal(t, err, codes.FailedPrecondition, "its new rows were deleted")
		if left := p.rowsBelow([]byte(base.KeyspaceRoot)); len(left) > 0 {
			t.Fatalf("%d rows are left of the deleted keyspace and its replacement", len(left))
		}
		p.mustRestore(&pb.RestoreRequest{Url: "during"})
		p.wantIntact(want)
	})
}

func TestRowsThatImitateAKeyspaceDoNotReplaceIt(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, _ := startWithBackups(t, 1)
		p := ps[0]
		p.mustPut("a", "1", 0)
		imitation := rows.New(p.member().router, testKeyspace, 1)
		b, h := &rows.Batch{Rows: imitation}, &rows.Head{State: rows.Active, Revision: 1} // without a quota
		b.Put(imitation.BirthKey(), nil)
		born := b.Commit(testContext(t), h)
		h.Birth = h.RowVersion
		if err := errors.Join(born, imitation.NewBatch(h).Commit(testContext(t), h)); err != nil {
			t.Fatal(err)
		}
		p.backUpAll("b")
		replaced := p.mustRestore(ofKeyspace("b"))
		p.dropKeyspace(testKeyspace)
		for _, r := range []*pb.RestoreResponse{replaced, p.mustRestore(&pb.RestoreRequest{Url: "b"})} {
			if k := r.Keyspaces[0]; k.State != "active" || k.QuotaBytes != 1<<30 {
				t.Errorf("the restored keyspace is %v", k)
			}
		}
		p.wantIntact(map[string]string{"a": "1"})
	})
}

// The transaction is that of the compactor in k8s.io/apiserver, which takes the first key of the response without a check.
func TestAReplacementKeepsTheKeyOfKubernetesCompactor(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, _ := startWithBackups(t, 1)
		p, key := ps[0], []byte("compact_rev_key")
		p.mustPut("/registry/pods/a", "1", 0)
		p.backUpAll("b")
		p.mustPut(string(key), "0", 0)
		p.mustPut(string(key), "3", 0)
		if notes := p.mustRestore(ofKeyspace("b")).Notes; len(notes) > 0 {
			t.Errorf("notes of the replacement: %q", notes)
		}
		resp, err := p.Txn(testContext(t), &etcdpb.TxnRequest{
			Compare: []*etcdpb.Compare{{Key: key, Target: etcdpb.Compare_VERSION, TargetUnion: &etcdpb.Compare_Version{Version: 2}}},
			Failure: []*etcdpb.RequestOp{{Request: &etcdpb.RequestOp_RequestRange{RequestRange: &etcdpb.RangeRequest{Key: key}}}},
		})
		if err != nil || resp.Succeeded || len(resp.Responses[0].GetResponseRange().Kvs) != 1 {
			t.Fatalf("the compactor gets %v, %v", resp, err)
		}
		p.wantIntact(map[string]string{"/registry/pods/a": "1", string(key): "0"})
		if _, err := p.Compact(testContext(t), &etcdpb.CompactionRequest{Revision: p.mustPut(string(key), "5", 0), Physical: true}); err != nil {
			t.Fatal(err)
		}
		p.wantIntact(map[string]string{"/registry/pods/a": "1", string(key): "5"})

		p.dropKeyspace(testKeyspace)
		if notes := p.mustRestore(ofKeyspace("b")).Notes; len(notes) != 1 || !strings.Contains(notes[0], "restart the Kubernetes API servers") {
			t.Errorf("notes of a restore after a deletion: %q", notes)
		}
	})
}

func TestRevisionsRiseOverRestoresWhileTheClockJumps(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, _ := startWithBackups(t, 1)
		p := ps[0]
		last := p.mustPut("a", "1", 0)
		p.backUpAll("b")
		for i, offset := range []time.Duration{5 * time.Minute, 0, -5 * time.Minute, -5 * time.Minute, 0} {
			p.Clock.SetOffset(offset)
			if i%2 == 1 {
				p.dropKeyspace(testKeyspace)
			}
			origin := p.mustRestore(ofKeyspace("b")).Keyspaces[0].Revision
			if origin <= last || origin >= 1e14 {
				t.Fatalf("with the clock off by %s, revision %d follows %d", offset, origin, last)
			}
			stored, err := rows.Tables{Router: p.member().router}.Get(testContext(t), rows.AtLeader, []byte("\x03ktest"))
			if got, want := fmt.Sprintf("%x", stored[0].Value), fmt.Sprintf("01%016x", origin); err != nil || got != want {
				t.Fatalf("the watermark is stored as %s, %v; want %s", got, err, want)
			}
			last = p.mustPut("a", "2", 0)
		}
	})
}

func TestAWideRestoreNeverMixesRowsWithAKeyspaceThatExists(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, _ := startWithBackups(t, 1)
		p, manager := ps[0], ps[0].member().keyspaceManager()
		plain := wire.Row{Key: []byte("plain"), Value: []byte("row")}
		p.mustPut("a", "1", 0)
		p.putRows(plain)
		p.backUpAll("b")
		last := p.mustPut("a", "2", 0)
		p.deleteRows(plain)
		if err := manager.Create(testContext(t), "newer", catalog.Limits{}); err != nil {
			t.Fatal(err)
		}

		// The table of leases is empty, so only the keyspace stands against these rows.
		leases := append(bytes.TrimSuffix(inTables(p.rowsBelow(base.KeyspacePrefix(testKeyspace)), "z")[0].Key, []byte("z")), 'l')
		for _, req := range []*pb.RestoreRequest{{Url: "b"}, {Url: "b", DryRun: true}, {Url: "b", Prefix: []byte("pl"), ToPrefix: leases}} {
			_, err := p.tryRestore(req)
			wantRefusal(t, err, codes.AlreadyExists, "keyspace "+testKeyspace+" exists")
		}
		_, err := p.tryRestore(&pb.RestoreRequest{Url: "b", Prefix: []byte("pl"), ToPrefix: leases, ReplaceKeyspaces: true})
		wantRefusal(t, err, codes.FailedPrecondition, "one whole, active keyspace")
		_, err = p.tryRestore(&pb.RestoreRequest{Url: "b", Prefix: plain.Key, ToPrefix: base.KeyspaceCatalogKey("newer")})
		wantRefusal(t, err, codes.AlreadyExists, "the target is not empty")

		kept := p.mustRestore(&pb.RestoreRequest{Url: "b", KeepKeyspaces: true})
		if !slices.Equal(kept.KeptKeyspaces, []string{"newer", testKeyspace}) || kept.Rows != 1 || p.keyspaceInfo().Revision != last {
			t.Errorf("a restore that keeps the keyspaces: %v", kept)
		}
		p.wantIntact(map[string]string{"a": "2"})

		p.deleteRows(plain)
		replaced := p.mustRestore(&pb.RestoreRequest{Url: "b", ReplaceKeyspaces: true})
		if !slices.Equal(replaced.KeptKeyspaces, []string{"newer"}) || len(p.rowsBelow(plain.Key)) != 1 {
			t.Errorf("a restore that replaces the keyspaces: %v", replaced)
		}
		p.wantIntact(map[string]string{"a": "1"})
		if got := keyspaceFindings(p); !strings.HasPrefix(got, "true: 2 of 2") {
			t.Errorf("health: %s", got)
		}
	})
}

func TestARestoreReservesAKeyspaceBeforeItsRowsAndResumes(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, _ := startWithBackups(t, 1)
		p := ps[0]
		p.putSlowKeys()
		want := p.contents(testKeyspace)
		splitKeyspace(t, ps)
		p.backUpAll("b")
		p.dropKeyspace(testKeyspace)
		hasRows := func(r *pb.RestoreResponse) bool { return r.Rows > 0 }
		if _, err := p.restoreUntil(slowly(&pb.RestoreRequest{Url: "b"}), hasRows); !errors.Is(err, context.Canceled) {
			t.Fatal(err)
		}
		if len(p.rowsBelow(base.KeyspaceCatalogKey(testKeyspace))) != 1 || len(inTables(p.rowsBelow(base.KeyspacePrefix(testKeyspace)), "z")) > 0 {
			t.Error("the catalog row does not come before the head")
		}
		wantRefusal(t, p.member().keyspaceManager().Create(testContext(t), testKeyspace, catalog.Limits{}), codes.AlreadyExists, "exists")
		if resumed := p.mustRestore(&pb.RestoreRequest{Url: "b"}); resumed.ResumedRows == 0 {
			t.Errorf("the restore has started again: %v", resumed)
		}
		p.wantIntact(want)
	})
}

func TestOwnKeysBelowTheRootOfKeyspacesAreNoKeyspace(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, _ := startWithBackups(t, 1)
		p, a, ctx := ps[0], ps[0].keyspaceAdmin(), testContext(t)
		var own []wire.Row
		for _, key := range []string{
			"backup/20261227/config", "backup/20261227/members", "backup/20261228/version", "backup/notes", "readme", testKeyspace + "/20261227/config",
		} {
			own = append(own, wire.Row{Key: []byte(base.KeyspaceRoot + key), Value: []byte("my keys")})
		}
		wantOwn := func(when string) {
			t.Helper()
			for _, row := range own {
				if got := p.rowsBelow(row.Key); len(got) != 1 {
					t.Fatalf("%s, %q is gone", when, row.Key)
				}
			}
		}
		p.putRows(own...)
		p.mustPut("a", "1", 0)
		p.backUpAll("b")
		list, err := a.ListKeyspaces(ctx, &pb.ListKeyspacesRequest{})
		if health := keyspaceFindings(p); err != nil || len(list.Keyspaces) != 1 || !strings.HasPrefix(health, "true: 1 of 1") {
			t.Errorf("list: %v, %v; health: %s", list, err, health)
		}
		_, err = p.activateKeyspace("backup", true)
		wantRefusal(t, err, codes.NotFound, "does not exist")
		_, err = a.DeleteKeyspace(ctx, &pb.DeleteKeyspaceRequest{Name: "backup"})
		wantRefusal(t, err, codes.NotFound, "does not exist")
		if _, err := a.CreateKeyspace(ctx, &pb.CreateKeyspaceRequest{Name: "backup"}); err != nil {
			t.Fatal(err)
		}
		p.dropKeyspace("backup")
		p.mustRestore(ofKeyspace("b"))
		p.dropKeyspace(testKeyspace)
		p.mustRestore(ofKeyspace("b"))
		p.dropKeyspace(testKeyspace)
		wantOwn("after deletions and restores of keyspaces")

		p.deleteRows(own...)
		if got := p.mustRestore(&pb.RestoreRequest{Url: "b"}).Keyspaces; len(got) != 1 || got[0].State != "active" {
			t.Errorf("the restore has found the keyspaces %v", got)
		}
		wantOwn("after a restore of all keys")
	})
}

func TestAnInterruptedDeletionIsFoundAndCompleted(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		p.mustPut("a", "1", p.mustGrant(1000))
		all := p.rowsBelow(base.KeyspacePrefix(testKeyspace))
		for name, left := range map[string]string{
			"retired": "vxyz", "only-the-head": "z", "old-early": "aclvxy", "old-late": "xy", "old-restore": "ac",
		} {
			copied := renamed(inTables(all, left), name)
			for _, row := range copied {
				p.writeRaw(wire.OpPut, row.Key, row.Value)
			}
			if head := inTables(copied, "z"); len(head) > 0 { // otherwise an older release has left the rows
				b := &rows.Batch{Rows: rows.Tables{Router: p.member().router, Prefix: base.UserKey(bytes.TrimSuffix(head[0].Key, []byte("z")))}}
				if err := b.Commit(testContext(t), &rows.Head{State: rows.Incomplete}); err != nil {
					t.Fatal(err)
				}
			}
			if got := keyspaceFindings(p); !strings.Contains(got, "keyspace "+name+" is being deleted") {
				t.Errorf("%s: health: %s", name, got)
			}
			p.dropKeyspace(name)
			if n := len(p.rowsBelow(base.KeyspacePrefix(name))); n > 0 {
				t.Errorf("%s: %d rows are left", name, n)
			}
		}
	})
}

func TestTheRecordsOfKeyspaceCommandsSayWhatHasChanged(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, dir := newProc(t, "p"), t.TempDir()
		log := p.audited(t)
		audited := p.tune
		p.tune = func(c *Config) {
			audited(c)
			c.Settings.Backup.Dir = dir
		}
		p.start()
		initAll(t, p, []*proc{p}, 1)
		settled(t, p, 1)
		a, ctx := p.keyspaceAdmin(), testContext(t)
		_, created := a.CreateKeyspace(ctx, &pb.CreateKeyspaceRequest{Name: testKeyspace, QuotaBytes: 1000})
		p.backUpAll("b")
		_, set := a.SetKeyspaceLimits(ctx, &pb.SetKeyspaceLimitsRequest{Name: testKeyspace, QuotaBytes: new(int64(2000))})
		if err := errors.Join(created, set); err != nil {
			t.Fatal(err)
		}
		p.mustRestore(ofKeyspace("b"))
		p.dropKeyspace(testKeyspace)
		for _, event := range []string{
			"A keyspace was created; test: quota 1000 bytes", "test: quota 2000 bytes, history age none; before: quota 1000 bytes",
			`prefix "_etcd/test/"; keyspace test was replaced at revision 1 and continues at`, "A keyspace was deleted; test: 0 bytes",
		} {
			p.awaitEvent(event)
		}
		if err := p.term(); err != nil {
			t.Fatal(err)
		}
		text, lines := auditLines(t, log)
		for call, parts := range map[string][]string{
			"CreateKeyspace":    {"name:test", "quota_bytes:1000"},
			"SetKeyspaceLimits": {"name:test", "previous_quota_bytes:1000", " quota_bytes:2000"},
			"Restore":           {" prefix:", "replace_keyspaces:true", "replaced_keyspaces:[map[bytes:0 history_age_ms:0 name:test quota_bytes:2000"},
			"DeleteKeyspace":    {"name:test", "state:active"},
		} {
			got := fmt.Sprint(find(lines, map[string]any{"call": call, "outcome": "ok"}))
			if slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(got, part) }) {
				t.Errorf("the lines of %s lack one of %q:\n%s", call, parts, text)
			}
		}
	})
}
