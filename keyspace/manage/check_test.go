package manage_test

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/node/testkeyspace"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const testKeyspace = testkeyspace.Name

type fixture struct{ *testkeyspace.Fixture }

func run(t *testing.T, test func(*testing.T, fixture)) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) { test(t, fixture{f}) })
}

func (f fixture) check(name string) *pb.KeyspaceCheck {
	f.T.Helper()
	resp, err := f.Admin.CheckKeyspace(f.Ctx, &pb.CheckKeyspaceRequest{Name: name})
	f.Must(err)
	return resp.Check
}

func (f fixture) activate(name string, repair bool) (*pb.ActivateKeyspaceResponse, error) {
	return f.Admin.ActivateKeyspace(f.Ctx, &pb.ActivateKeyspaceRequest{Name: name, Repair: repair})
}

// health returns the results of the health check.
func (f fixture) health() (text string) {
	for _, finding := range f.Admin.Manager.Findings(f.Ctx) {
		text += fmt.Sprintf("%t: %s\n", finding.Ok, finding.Detail)
	}
	return text
}

// contents returns the keys of a keyspace with the first bytes of their values.
func (f fixture) contents(name string) map[string]string {
	f.T.Helper()
	resp, err := f.Range(name, &etcdpb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	f.Must(err)
	out := map[string]string{}
	for _, kv := range resp.Kvs {
		out[string(kv.Key)] = fmt.Sprintf("%.8s", kv.Value)
	}
	return out
}

func (f fixture) grant(ttl int64) (lease int64) {
	f.T.Helper()
	resp, err := f.Service.LeaseGrant(f.Ctx, testKeyspace, &etcdpb.LeaseGrantRequest{TTL: ttl})
	f.Must(err)
	return resp.ID
}

func (f fixture) putRows(rows ...wire.Row) {
	f.T.Helper()
	for _, row := range rows {
		_, err := f.Router.Do(f.Ctx, wire.Op{Code: wire.OpPut, Key: base.UserKey(row.Key), Value: row.Value})
		f.Must(err)
	}
}

func (f fixture) deleteRow(row wire.Row) {
	f.T.Helper()
	_, err := f.Router.Do(f.Ctx, wire.Op{Code: wire.OpDelete, Key: base.UserKey(row.Key)})
	f.Must(err)
}

// renamed returns rows of testKeyspace with the prefix of another name, as a restore writes them.
func renamed(rows []wire.Row, name string) (out []wire.Row) {
	for _, row := range rows {
		out = append(out, wire.Row{Key: append(base.KeyspacePrefix(name), row.Key[len(base.KeyspacePrefix(testKeyspace)):]...), Value: row.Value})
	}
	return out
}

func wantRefusal(t *testing.T, err error, code codes.Code, text string) {
	t.Helper()
	if status.Code(err) != code || !strings.Contains(err.Error(), text) {
		t.Errorf("got %v, want %s with %q", err, code, text)
	}
}

// tableOf returns the letter of the table of a keyspace's row.
func tableOf(row wire.Row) byte { return bytes.SplitN(row.Key, []byte("/"), 4)[3][0] }

// inTables returns the rows of some tables.
func inTables(rows []wire.Row, tables string) []wire.Row {
	return slices.DeleteFunc(slices.Clone(rows), func(row wire.Row) bool { return strings.IndexByte(tables, tableOf(row)) < 0 })
}

func TestACheckNoticesEachMissingOrGarbledRow(t *testing.T) {
	run(t, func(t *testing.T, f fixture) {
		f.Put("a", "1", 0)
		f.Put("a", "2", f.grant(1000))
		f.Put("a\x00", "zero", 0)
		f.Put("gone", "1", 0)
		f.Delete("gone", "")
		f.Put("large", strings.Repeat("x", 1<<20), 0)
		f.PutMany(2, func(i int) string { return fmt.Sprint("txn", i) }, "v")
		want := &pb.KeyspaceCheck{Revision: 8, Keys: 5, Versions: 8, Leases: 1, Bytes: f.Info().Bytes}
		if got := f.check(testKeyspace); got.String() != want.String() {
			t.Fatalf("the intact keyspace has %v, want %v", got, want)
		}
		texts := map[byte]string{
			'a': "is not attached to its lease", 'c': "but no current row", 'l': `of key "a" is missing`, 'v': "the version of key",
			'w': `a part of the value of key "large"`, 'x': "the change of key", 'z': "the head row is missing",
		}
		seen := map[byte]bool{}
		for _, row := range inTables(f.Rows(base.KeyspacePrefix(testKeyspace)), "aclvwxz") {
			table := tableOf(row)
			seen[table] = true
			f.deleteRow(row)
			if got := f.check(testKeyspace); !strings.Contains(strings.Join(got.Problems, "\n"), texts[table]) {
				t.Errorf("without row %q: %q, want %q", row.Key, got.Problems, texts[table])
			}
			if got := f.health(); !strings.Contains(got, "damaged") {
				t.Errorf("health without row %q: %s", row.Key, got)
			}
			f.putRows(wire.Row{Key: row.Key, Value: []byte{0x80}})
			if got := f.check(testKeyspace); got.ProblemCount == 0 && table != 'a' { // an attachment has no content
				t.Errorf("garbage in row %q is not noticed", row.Key)
			}
			f.putRows(row)
		}
		if len(seen) != len(texts) {
			t.Errorf("only the tables %q have rows", slices.Sorted(maps.Keys(seen)))
		}
		if got, health := f.check(testKeyspace), f.health(); got.ProblemCount > 0 || !strings.HasPrefix(health, "true: ") {
			t.Errorf("with all rows back: %q, health %s", got.Problems, health)
		}
	})
}

// The shards of a keyspace may lose different writes. Each table is either before or after some writes here.
func TestARepairMakesTablesOfDifferentAgesAgree(t *testing.T) {
	run(t, func(t *testing.T, f fixture) {
		f.Put("same", "old", 0)
		f.Put("changed", "old", 0)
		f.Put("deleted", "old", 0)
		before := f.Rows(base.KeyspacePrefix(testKeyspace))
		f.Put("changed", "new", 0)
		f.Delete("deleted", "")
		last := f.Put("leased", "new", f.grant(1000))
		after := f.Rows(base.KeyspacePrefix(testKeyspace))
		all := map[string]string{"same": "old", "changed": "new", "leased": "new"}
		for _, c := range []struct {
			behind, problem string
			want            map[string]string
		}{
			{"z", "ahead of the head at revision 4", all},
			{"x", "the history has a gap from revision 5 to revision 7", all},
			{"c", `the current row of key "changed" is at revision 3, behind its version at revision 5`, all},
			{"a", `key "leased" is not attached`, all},
			{"l", `of key "leased" is missing`, all},
			{"v", "the head counts", map[string]string{"same": "old", "changed": "old"}},
			{"clv", "which it does not have", map[string]string{"same": "old", "changed": "old", "deleted": "old"}},
		} {
			name := "behind-" + c.behind
			others := strings.Map(func(r rune) rune { return map[bool]rune{true: -1, false: r}[strings.ContainsRune(c.behind, r)] }, "aclvxyz")
			rows := renamed(slices.Concat(inTables(before, c.behind), inTables(after, others)), name)
			f.putRows(rows...)
			_, err := f.activate(name, false)
			wantRefusal(t, err, codes.DataLoss, c.problem)
			if got := f.Rows(base.KeyspacePrefix(name)); len(got) != len(rows) || len(f.Rows(base.KeyspaceCatalogKey(name))) > 0 {
				t.Errorf("%s: a refused activation has changed rows", name)
			}
			resp, err := f.activate(name, true)
			if err != nil || !resp.Activated || resp.Check.ProblemCount == 0 || resp.Keyspace.Revision < last+1e9 {
				t.Fatalf("%s: repair: %v, %v", name, resp, err)
			}
			if got, check := f.contents(name), f.check(name); !maps.Equal(got, c.want) || check.ProblemCount > 0 {
				t.Errorf("%s: after the repair: %v and %q, want %v", name, got, check.Problems, c.want)
			}
		}
		time.Sleep(62 * time.Second)
		if lost, kept := f.contents("behind-l"), f.contents("behind-a"); lost["leased"] != "" || kept["leased"] == "" {
			t.Errorf("only the key of the lost lease should have expired: %v, %v", lost, kept)
		}
	})
}

func TestAnActiveKeyspaceReportsDamageAndCanBeRepaired(t *testing.T) {
	run(t, func(t *testing.T, f fixture) {
		f.Put("a", "small", 0)
		f.Put("a", strings.Repeat("a", 1<<20), 0)
		last := f.Put("b", strings.Repeat("b", 1<<20), 0)
		for _, repair := range []bool{false, true} {
			if resp, err := f.activate(testKeyspace, repair); err != nil || resp.Activated || resp.Keyspace.Revision != last {
				t.Fatalf("activate an intact keyspace with repair=%t: %v, %v", repair, resp, err)
			}
		}
		f.deleteRow(inTables(f.Rows(base.KeyspacePrefix(testKeyspace)), "w")[0])
		_, err := f.Range(testKeyspace, &etcdpb.RangeRequest{Key: []byte("a")})
		wantRefusal(t, err, codes.DataLoss, "shardctl keyspace check")
		synctest.Wait() // the damage is recorded in the background
		if got := f.health(); !strings.Contains(got, "has damaged rows") {
			t.Errorf("health: %s", got)
		}
		if resp, err := f.activate(testKeyspace, true); err != nil || !resp.Activated || resp.Keyspace.Problem != "" {
			t.Fatalf("repair: %v, %v", resp, err)
		}
		want := map[string]string{"a": "small", "b": "bbbbbbbb"}
		if got, check := f.contents(testKeyspace), f.check(testKeyspace); !maps.Equal(got, want) || check.ProblemCount > 0 {
			t.Errorf("after the repair: %v and %q, want %v", got, check.Problems, want)
		}
	})
}

func TestActivationFindsARestoredKeyspaceByItsRows(t *testing.T) {
	run(t, func(t *testing.T, f fixture) {
		last := f.Put("a", "1", 0)
		rows := f.Rows(base.KeyspacePrefix(testKeyspace))
		f.putRows(renamed(inTables(rows, "cvx"), "copy")...)
		_, err := f.activate("copy", false)
		wantRefusal(t, err, codes.FailedPrecondition, "is being deleted or restored")

		f.putRows(renamed(inTables(rows, "yz"), "copy")...)
		list, err := f.Admin.ListKeyspaces(f.Ctx, &pb.ListKeyspacesRequest{})
		if err != nil || len(list.Keyspaces) != 2 || list.Keyspaces[0].Name != "copy" || list.Keyspaces[0].State != "restored" {
			t.Errorf("list: %v, %v", list, err)
		}
		_, err = f.Service.Status(f.Ctx, "copy")
		wantRefusal(t, err, codes.FailedPrecondition, "shardctl keyspace activate copy")
		wantRefusal(t, f.Admin.Manager.Create(f.Ctx, "copy", catalog.Limits{}), codes.AlreadyExists, "exists already")
		resp, err := f.activate("copy", false)
		if err != nil || !resp.Activated || resp.Check.Keys != 1 || resp.Keyspace.Revision < last+1e9 || f.contents("copy")["a"] != "1" {
			t.Errorf("activate: %v, %v", resp, err)
		}
		if got := f.Info().Revision; got != last {
			t.Errorf("the original is at revision %d, want %d", got, last)
		}

		if err := f.Admin.Manager.Create(f.Ctx, "tst2", catalog.Limits{}); err != nil { // as long a name as testKeyspace
			t.Fatal(err)
		}
		f.putRows(renamed(append(rows, f.Rows(base.KeyspacePrefix("tst2"))...), "both")...)
		_, err = f.activate("both", true)
		wantRefusal(t, err, codes.FailedPrecondition, "the rows of several keyspaces")
		if err := f.Admin.Manager.Delete(f.Ctx, "both"); err != nil || len(f.Rows(base.KeyspacePrefix("both"))) > 0 {
			t.Errorf("the deletion of both keyspaces has failed or left rows: %v", err)
		}
	})
}

// inLargeChange returns a head row at a revision, with the progress of a large change. A head is a sequence of varints.
func inLargeChange(head wire.Row, revision, staging, decided, next int64) []wire.Row {
	var numbers []int64
	for rest := head.Value; len(rest) > 0; {
		n, size := binary.Varint(rest)
		numbers, rest = append(numbers, n), rest[size:]
	}
	numbers[4] = revision
	copy(numbers[len(numbers)-3:], []int64{staging, decided, next})
	head.Value = nil
	for _, n := range numbers {
		head.Value = binary.AppendVarint(head.Value, n)
	}
	return []wire.Row{head}
}

// A backup may catch the revocation of a lease between any two of its batches.
func TestALargeChangeInProgressIsNoDamage(t *testing.T) {
	run(t, func(t *testing.T, f fixture) {
		lease := f.grant(100)
		f.Put("first", "v", lease)
		f.Put("second", "v", lease)
		revision := f.Put("stays", "v", 0)
		before := f.Rows(base.KeyspacePrefix(testKeyspace))
		if _, err := f.Service.LeaseRevoke(f.Ctx, testKeyspace, &etcdpb.LeaseRevokeRequest{ID: lease}); err != nil {
			t.Fatal(err)
		}
		after := f.Rows(base.KeyspacePrefix(testKeyspace))
		without := func(rows []wire.Row, key string) []wire.Row {
			return slices.DeleteFunc(inTables(rows, "acv"), func(row wire.Row) bool { return bytes.Contains(row.Key, []byte(key)) })
		}
		oldHead, newHead := inTables(before, "z")[0], inTables(after, "z")[0]
		for _, c := range []struct {
			name string
			rows []wire.Row
			keys int
		}{
			{"staged", slices.Concat(inTables(before, "aclv"), inLargeChange(oldHead, revision, 1, 0, 0)), 3},
			{"decided", slices.Concat(inTables(before, "acv"), inLargeChange(newHead, revision, 0, 1, 0)), 1},
			{"half-applied", slices.Concat(without(before, "first"), without(after, "second"), inLargeChange(newHead, revision, 0, 1, 1)), 1},
		} {
			f.putRows(renamed(append(c.rows, inTables(after, "xy")...), c.name)...)
			if _, err := f.activate(c.name, false); err != nil {
				t.Fatalf("%s: %v", c.name, err)
			}
			if got, check := f.contents(c.name), f.check(c.name); len(got) != c.keys || check.ProblemCount > 0 {
				t.Errorf("%s: after the activation: %v and %q, want %d keys", c.name, got, check.Problems, c.keys)
			}
		}
	})
}
