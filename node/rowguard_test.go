package node

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
	"github.com/shardd/shardd/node/internal/port/httpapi"
)

// ordinaryKeys are in key order. Those below _etcd/ lie before, between and behind keyspaces, and two have the form of their rows.
var ordinaryKeys = []string{
	"A", "_a", "_etcd/", "_etcd/backup/20261227/config", "_etcd/backup/20261227/members", "_etcd/notes", "_etcd/zebra/1", "_z", "b",
}

// protectedRows is one kind of rows that the row guard protects.
type protectedRows struct {
	kind     string
	keyspace string // as the audit log names it
	prefix   string // a range that names the rows
	key      string // one of them, which no keyspace reads
}

// guardedCluster is one node with TLS and keyspaces. One shard lies wholly inside testKeyspace.
type guardedCluster struct {
	*etcdProc
	auditLog    string
	admin, user *guardedClient // the user has every right to all keys
	protected   []protectedRows
}

func startGuarded(t *testing.T) *guardedCluster {
	ca := pkitest.New(t, base.ClusterID{})
	c := &guardedCluster{etcdProc: &etcdProc{proc: newProc(t, "1").withTLS(ca, 1, "")}}
	c.http, c.auditLog = "127.0.0.1:0", c.audited(t)
	tune, backups := c.tune, t.TempDir()
	c.tune = func(cfg *Config) {
		tune(cfg)
		cfg.Settings.Backup.Dir = backups
	}
	initAll(t, c.start(), []*proc{c.proc}, 1)
	settled(t, c.proc, 1)
	applyRights(t, c.proc, "  - {name: user, grants: [{on: all, may: [read, write, watch]}]}\n")
	mustCreateKeyspace(c.etcdProc, testKeyspace)
	c.putRows(renamed(c.rowsBelow(base.KeyspacePrefix(testKeyspace)), "copy")...)

	partial := "_etcd/partial/0000beef/"
	c.putRows(wire.Row{Key: []byte(partial + "ckey"), Value: currentRow()})

	active := string(c.keyspaceInfo().Prefix)
	restored := strings.Replace(active, testKeyspace, "copy", 1)
	c.protected = []protectedRows{
		{"catalog", "-", "_etcd/-/", "_etcd/-/no name"},
		{"active keyspace", testKeyspace, "_etcd/test/", active + "d2"},
		{"restored keyspace", "copy", "_etcd/copy/", restored + "d2"},
		{"keyspace whose import has not reached the head", "partial", "_etcd/partial/", partial + "d2"},
	}
	c.splitAsNode(ca, active+"d", active+"e")
	settled(t, c.proc, 3)
	time.Sleep(5 * time.Second) // after a split, the sequencer begins a new term, which writes the head
	c.admin, c.user = newGuardedClient(t, c.proc, ca, "ops"), newGuardedClient(t, c.proc, ca, "user")
	return c
}

// currentRow returns a value that only a keyspace writes.
func currentRow() []byte {
	return (&rows.Meta{At: rows.Position{Rev: 2}, Create: 2, Version: 1}).Append(nil)
}

// splitAsNode is splitAt for the only node of a cluster with TLS.
func (p *proc) splitAsNode(ca *pkitest.CA, keys ...string) {
	asNode := &proc{t: p.t, conn: p.connect(dialAs(p.t, ca.Node(1))...)}
	splitAt(p.t, []*proc{asNode}, []uint64{101, 102}[:len(keys)], keys...)
}

// reset writes the ordinary keys and one row of each protected kind, without passing the row guard.
func (c *guardedCluster) reset() {
	keys := slices.Clone(ordinaryKeys)
	for _, p := range c.protected {
		keys = append(keys, p.key)
	}
	var steps []byte
	for _, key := range keys {
		steps = (&wire.Sub{Code: wire.OpPut, Key: base.UserKey([]byte(key)), Value: []byte("1")}).Append(steps)
	}
	if _, err := c.member().router.Do(testContext(c.t), wire.Op{Code: wire.OpBatch, Value: steps}); err != nil {
		c.t.Fatal(err)
	}
}

// startArchive returns when an archive of all keys has a base.
func (c *guardedCluster) startArchive() {
	backups := c.member().backups
	eventually(c.t, "the archive has a base", func(ctx context.Context) error {
		extent, err := backups.Extent(ctx, 0)
		if status.Code(err) == codes.FailedPrecondition {
			schedule := &pb.BackupSchedule{Name: "all", Cron: "@daily", Keep: 2, Continuous: true, Spec: &pb.BackupSpec{Url: "all"}}
			_, err = pb.NewBackupServiceClient(c.admin.conn).SetBackupSchedule(ctx, &pb.SetBackupScheduleRequest{Schedule: schedule})
		}
		if err == nil && !extent.HasBase {
			return errors.New("it has none")
		}
		return err
	})
}

// deleteRows deletes a prefix without passing the row guard.
func (c *guardedCluster) deleteRows(prefix string) {
	start := base.UserKey([]byte(prefix))
	if _, err := c.member().router.DeleteRange(testContext(c.t), start, base.PrefixEnd(start)); err != nil {
		c.t.Fatal(err)
	}
}

// stored returns all rows below a prefix, without passing the row guard.
func (c *guardedCluster) stored(prefix string) map[string]string {
	rows := map[string]string{}
	for _, row := range c.rowsBelow([]byte(prefix)) {
		rows[string(row.Key)] = string(row.Value)
	}
	return rows
}

// recorded counts the lines of the audit log about allowed access to the rows of a keyspace.
func (c *guardedCluster) recorded(keyspace string) int {
	synctest.Wait()
	_, lines := auditLines(c.t, c.auditLog)
	return len(find(lines, map[string]any{"who": "ops", "outcome": "ok", "result": map[string]any{"rows_of_keyspace": keyspace}}))
}

func isDenied(err error) bool {
	return status.Code(err) == codes.PermissionDenied || errors.Is(err, client.ErrDenied)
}

// try runs a way on a range, of which the ways for one key take the start. want has the keys that it must read or change, and all
// other rows must stay as they are. A nil want means that the caller must be denied.
func (c *guardedCluster) try(t *testing.T, w way, as *guardedClient, lo, hi string, want []string) {
	t.Helper()
	c.reset()
	before := c.stored("")
	got, err := w.run(testContext(t), as, []byte(lo), []byte(hi))
	what := fmt.Sprintf("%s of %q to %q as %s", w.name, lo, hi, as.name)
	if want == nil && (!isDenied(err) || !strings.Contains(err.Error(), "only admins")) || want != nil && err != nil {
		t.Errorf("%s: got %v, want the keys %q", what, err, want)
		return
	}
	after := c.stored("")
	var changed []string
	for key := range maps.Keys(before) {
		if value, ok := after[key]; !ok || value != before[key] {
			changed = append(changed, key)
		}
	}
	for key := range maps.Keys(after) {
		if _, ok := before[key]; !ok {
			changed = append(changed, key)
		}
	}
	changed = slices.DeleteFunc(changed, func(key string) bool { return key == scratchKey })
	switch {
	case w.writes:
		got = changed
	case len(changed) > 0:
		t.Errorf("%s has changed %q", what, changed)
	}
	if w.sums && want != nil {
		size := 0
		for _, key := range want {
			size += len(key) + len(before[key])
		}
		want = []string{fmt.Sprint(size)}
	}
	if slices.Sort(got); !slices.Equal(got, want) && !(w.blind && want != nil) {
		t.Errorf("%s has reached %q, want %q", what, got, want)
	}
}

func TestEveryWayToKeysPassesTheRowGuard(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startGuarded(t)
		if testing.Short() {
			c.protected = c.protected[:2]
		}
		for _, w := range ways() {
			if w.fromArchive {
				c.reset()
				c.startArchive()
			}
			if w.onRange {
				c.tryRanges(t, w)
			} else {
				c.tryKeys(t, w)
			}
		}
	})
}

func (c *guardedCluster) tryKeys(t *testing.T, w way) {
	for _, own := range []string{"_etcd/backup/20261227/config", "_etcd/notes"} {
		c.try(t, w, c.user, own, "", []string{own})
	}
	for _, p := range c.protected {
		c.try(t, w, c.user, p.key, "", nil)
		c.tryAsAdmin(t, w, p, p.key, "", []string{p.key})
	}
	if w.stores { // beside the rows of a keyspace
		c.try(t, w, c.user, "_etcd/test/extra", "", nil)
	}
}

func (c *guardedCluster) tryRanges(t *testing.T, w way) {
	inside := c.protected[1].key
	for _, as := range []*guardedClient{c.user, c.admin} {
		for _, r := range [][2]string{{"A", "c"}, {"_etcd/", "_etcd0"}, {"_", inside + "x"}, {inside, "c"}, {"_etcd/backup/", "_etcd/backup0"}} {
			within := slices.DeleteFunc(slices.Clone(ordinaryKeys), func(key string) bool { return key < r[0] || key >= r[1] })
			if w.fromArchive {
				within = slices.DeleteFunc(within, func(key string) bool { return base.IsKeyspaceRow([]byte(key)) })
			}
			if len(within) > 0 {
				c.try(t, w, as, r[0], r[1], within)
			}
		}
	}
	if w.ignoresNames {
		return
	}
	for _, p := range c.protected {
		end := string(base.PrefixEnd([]byte(p.prefix)))
		c.try(t, w, c.user, p.prefix, end, nil)
		if w.writes {
			c.tryAsAdmin(t, w, p, p.key, p.key+"x", []string{p.key})
		} else {
			c.tryAsAdmin(t, w, p, p.prefix, end, slices.Sorted(maps.Keys(c.stored(p.prefix))))
		}
	}
}

func (c *guardedCluster) tryAsAdmin(t *testing.T, w way, p protectedRows, lo, hi string, want []string) {
	t.Helper()
	before := c.recorded(p.keyspace)
	c.try(t, w, c.admin, lo, hi, want)
	if c.recorded(p.keyspace) == before {
		t.Errorf("%s of the %s by an admin is not in the audit log", w.name, p.kind)
	}
}

// A new RPC on keys, a new route of the HTTP API and a new operation or step each need a row in ways.
func TestEveryWayToKeysHasARowInTheTestOfTheRowGuard(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		var all []string
		for _, method := range methodsOf(newProc(t, "1").start().n.server.GetServiceInfo()) {
			if rpcpolicy.Of(method).Allow == rpcpolicy.ByKeys {
				all = append(all, method)
			}
		}
		for _, r := range httpapi.Routes() {
			all = append(all, r.Method+" "+r.Path)
		}
		for code := range 256 {
			step := wire.Sub{Code: wire.OpCode(code)}
			if c := step.Code; (c.IsRead() || c.IsWrite()) && !c.BetweenNodes() {
				all = append(all, "operation "+c.String())
			}
			if (step.IsCheck() || step.IsWrite()) && !step.Code.BetweenNodes() {
				all = append(all, "step "+step.Code.String())
			}
		}
		for _, name := range all {
			if !slices.ContainsFunc(ways(), func(w way) bool { return w.name == name || slices.Contains(w.uses, name) }) {
				t.Errorf("%s can read or write keys, but ways has no row for it", name)
			}
		}
	})
}

// The keyspace's rows lie in the pages that a transaction has scanned, and its ranges are divided into several steps.
func TestTransactionsConflictWithOrdinaryKeysButNotWithKeyspaces(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startGuarded(t)
		ctx, db := testContext(t), c.user.db
		put := func(key string) {
			if _, err := c.member().router.Do(ctx, wire.Op{Code: wire.OpPut, Key: base.UserKey([]byte(key))}); err != nil {
				t.Fatal(err)
			}
		}
		for key, want := range map[string]int{c.protected[1].key + "+": 1, "_etcd/-/no name+": 1, "_etcd/notes": 2, "_etcd/new": 2, "_y": 2} {
			c.reset()
			attempts := 0
			err := db.Update(ctx, func(tx *client.Txn) error {
				_, err := keysIn(tx.Scan(db.All()))
				if attempts++; attempts == 1 {
					put(key)
				}
				return errors.Join(err, tx.Put([]byte(scratchKey), nil))
			})
			if err != nil || attempts != want {
				t.Errorf("beside a write of %q, the transaction took %d attempts, want %d: %v", key, attempts, want, err)
			}
		}

		_, err := c.user.kv().Batch(ctx, &pb.BatchRequest{Steps: []*pb.BatchStep{
			deleteRangeStep([]byte("A"), []byte("a")),
			{Step: &pb.BatchStep_Check{Check: &pb.CheckStep{Key: []byte("b"), Condition: &pb.CheckStep_Absent{Absent: true}}}},
		}})
		if status.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), "step 1") {
			t.Errorf("got %v, want that step 1 has failed", err)
		}
	})
}

func TestADeletionAcrossKeyspacesSeesTheEarlierStepsOfItsBatch(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startGuarded(t)
		mustWrite(t, c.user.kv(), &pb.BatchRequest{Steps: []*pb.BatchStep{
			putKeyStep([]byte("_etcd/before")), deleteRangeStep([]byte("_"), []byte("a")), putKeyStep([]byte("_etcd/behind")),
		}})
		if rows := c.stored("_etcd/be"); len(rows) != 1 || rows["_etcd/behind"] == "" {
			t.Errorf("the batch has left %q", rows)
		}
		// This key would make the condition fail that the row guard adds to a deletion from _etcd/.
		if _, err := c.admin.kv().Put(testContext(t), &pb.PutRequest{Key: []byte("_etcd/\x00\x00anchor")}); status.Code(err) != codes.InvalidArgument {
			t.Errorf("a put of an anchor: %v", err)
		}
	})
}

func TestADeletionCrossesAShardThatEndsJustBehindItsStart(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startEtcd(t, 3, nil)
		changes := string(ps[0].keyspaceInfo().Prefix) + "x"
		splitAt(t, procsOfPorts(ps), []uint64{101, 102}, changes, changes+"\x00\x00\x00\x01")
		settled(t, ps[0].proc, 3)
		ps[0].takeLeadership(101)
		ps[1].takeLeadership(102)
		ps[0].mustPut("k", "v", 0)
		for _, p := range ps {
			if _, err := p.kv().DeleteRange(testContext(t), &pb.DeleteRangeRequest{Start: []byte("A"), End: []byte("a")}); err != nil {
				t.Error(err)
			}
		}
		ps[0].wantValue("k", "v")
	})
}

func TestOnlyAnAdminCanMakeOwnKeysLookLikeAKeyspace(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startGuarded(t)
		_, err := c.user.kv().Put(testContext(t), &pb.PutRequest{Key: []byte("_etcd/backup/20261227/config"), Value: currentRow()})
		if !isDenied(err) {
			t.Errorf("got %v, want a denial", err)
		}
	})
}

// The node holds a large response in its memory budget, and the row guard gets it in that form.
func TestALargePageOfAReadSnapshotPassesTheRowGuard(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startGuarded(t)
		c.putRows(wire.Row{Key: []byte("A"), Value: make([]byte, 512<<10)})
		ctx, db := testContext(t), c.user.db
		s, err := db.Snapshot(ctx, db.All())
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()
		if got, err := keysIn(s.Scan(ctx, db.All())); err != nil || !slices.Equal(got, []string{"A"}) {
			t.Errorf("got %q, %v", got, err)
		}
	})
}

// The second attempt finds other own keys than the first, so the row guard rewrites it differently.
func TestARepeatedDeletionAcrossKeyspacesHasOneEffect(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startGuarded(t)
		c.reset()
		req := addOnce("id", "counter")
		req.Steps = append(req.Steps, deleteRangeStep([]byte("_etcd/b"), []byte("_f")))
		first := mustWrite(t, c.user.kv(), req).(*pb.BatchResponse)
		c.putRows(wire.Row{Key: []byte("_etcd/zebra/2")})
		again := mustWrite(t, c.user.kv(), req).(*pb.BatchResponse)
		if rows := c.stored(""); again.Version != first.Version || rows["counter"] != "1" || len(c.stored("_etcd/zebra/")) != 1 {
			t.Errorf("the versions are %d and %d, and the rows are %q", first.Version, again.Version, rows)
		}
	})
}

func TestAWatchOfAllKeysDeliversNoChangesOfKeyspaces(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startEtcd(t, 3, nil)
		ctx := testContext(t)
		db, err := openDB(ctx, t, []string{ps[0].Addr()})
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		version, err := db.All().Put(ctx, []byte("first"), nil)
		if err != nil {
			t.Fatal(err)
		}
		ps[0].mustPut("before the watch", "value", 0) // the store keeps no history of this change
		var got []string
		for e, err := range db.All().Watch(ctx, client.FromVersion(version)) {
			switch {
			case err != nil:
				t.Fatal(err)
			case e.Kind != client.EventMark:
				got = append(got, string(e.Key))
			case got == nil:
				got = []string{}
				ps[1].mustPut("key", "value", 0)
				mustCreateKeyspace(ps[2], "later")
				ps[1].putRows(wire.Row{Key: []byte("_etcd/backup/20261227/config")})
				if _, err := ps[2].keyspaceAdmin().DeleteKeyspace(ctx, &pb.DeleteKeyspaceRequest{Name: testKeyspace}); err != nil {
					t.Fatal(err)
				}
				ps[1].putRows(wire.Row{Key: []byte("last")})
			}
			if slices.Contains(got, "last") {
				break
			}
		}
		if want := []string{"_etcd/backup/20261227/config", "last"}; !slices.Equal(got, want) {
			t.Errorf("got changes of %q, want %q", got, want)
		}
	})
}

// A page that ends inside a keyspace goes on behind it, in both directions.
func TestAScanCostsTheSameWhateverTheSizeOfTheKeyspacesThatItSkips(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		p.putRows(wire.Row{Key: []byte("A")}, wire.Row{Key: []byte("z")})
		p.putMany(2000, func(i int) string { return fmt.Sprint("key", i) }, "value", 0)
		for _, reverse := range []bool{false, true} {
			pages := &countingRowGuard{RowGuard: p.n.auth.StreamRowGuard(context.Background())}
			got := pages.scan(t, p.proc, reverse)
			if slices.Sort(got); !slices.Equal(got, []string{"A", "z"}) || pages.n > 3 {
				t.Errorf("reverse %v: got %q from %d filtered pages of 2 rows, want at most 3 pages", reverse, got, pages.n)
			}
		}
	})
}
