package node

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/api/etcdserverpb"
	"github.com/shardd/shardd/internal/memnet"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/keyspace"
	"github.com/shardd/shardd/node/internal/keyspace/catalog"
)

func (p *proc) checkKeyspace(name string) *pb.KeyspaceCheck {
	p.t.Helper()
	resp, err := p.keyspaceAdmin().CheckKeyspace(testContext(p.t), &pb.CheckKeyspaceRequest{Name: name})
	if err != nil {
		p.t.Fatal(err)
	}
	return resp.Check
}

func (p *proc) activateKeyspace(name string, repair bool) (*pb.ActivateKeyspaceResponse, error) {
	return p.keyspaceAdmin().ActivateKeyspace(testContext(p.t), &pb.ActivateKeyspaceRequest{Name: name, Repair: repair})
}

// contents returns the keys of a keyspace with the first bytes of their values.
func (p *proc) contents(name string) map[string]string {
	p.t.Helper()
	var held keyspace.Output
	defer held.Release()
	resp, err := p.n.member.Load().keyspaces.Range(testContext(p.t), name, &etcdpb.RangeRequest{Key: allKeys, RangeEnd: allKeys}, &held)
	if err != nil {
		p.t.Fatal(err)
	}
	out := map[string]string{}
	for _, kv := range resp.Kvs {
		out[string(kv.Key)] = fmt.Sprintf("%.8s", kv.Value)
	}
	return out
}

func (p *etcdProc) deleteKeys(from, to string) {
	p.t.Helper()
	if _, err := p.DeleteRange(testContext(p.t), &etcdpb.DeleteRangeRequest{Key: []byte(from), RangeEnd: []byte(to)}); err != nil {
		p.t.Fatal(err)
	}
}

// tableOf returns the letter of the table of a keyspace's row.
func tableOf(row wire.Row) byte { return bytes.SplitN(row.Key, []byte("/"), 4)[3][0] }

// inTables returns the rows of some tables.
func inTables(rows []wire.Row, tables string) []wire.Row {
	return slices.DeleteFunc(slices.Clone(rows), func(row wire.Row) bool { return strings.IndexByte(tables, tableOf(row)) < 0 })
}

func TestACheckNoticesEachMissingOrGarbledRow(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		p.mustPut("a", "1", 0)
		p.mustPut("a", "2", p.mustGrant(1000))
		p.mustPut("a\x00", "zero", 0)
		p.mustPut("gone", "1", 0)
		p.deleteKeys("gone", "")
		p.mustPut("large", strings.Repeat("x", 1<<20), 0)
		p.putMany(2, func(i int) string { return fmt.Sprint("txn", i) }, "v", 0)
		want := &pb.KeyspaceCheck{Revision: 8, Keys: 5, Versions: 8, Leases: 1, Bytes: p.keyspaceInfo().Bytes}
		if got := p.checkKeyspace(testKeyspace); got.String() != want.String() {
			t.Fatalf("the intact keyspace has %v, want %v", got, want)
		}
		texts := map[byte]string{
			'a': "is not attached to its lease", 'c': "but no current row", 'l': `of key "a" is missing`, 'v': "the version of key",
			'w': `a part of the value of key "large"`, 'x': "the change of key", 'z': "the head row is missing",
		}
		seen := map[byte]bool{}
		for _, row := range inTables(p.rowsBelow(base.KeyspacePrefix(testKeyspace)), "aclvwxz") {
			table := tableOf(row)
			seen[table] = true
			p.deleteRows(row)
			if got := p.checkKeyspace(testKeyspace); !strings.Contains(strings.Join(got.Problems, "\n"), texts[table]) {
				t.Errorf("without row %q: %q, want %q", row.Key, got.Problems, texts[table])
			}
			if got := keyspaceFindings(p); !strings.Contains(got, "damaged") {
				t.Errorf("health without row %q: %s", row.Key, got)
			}
			p.putRows(wire.Row{Key: row.Key, Value: []byte{0x80}})
			if got := p.checkKeyspace(testKeyspace); got.ProblemCount == 0 && table != 'a' { // an attachment has no content
				t.Errorf("garbage in row %q is not noticed", row.Key)
			}
			p.putRows(row)
		}
		if len(seen) != len(texts) {
			t.Errorf("only the tables %q have rows", slices.Sorted(maps.Keys(seen)))
		}
		if got, health := p.checkKeyspace(testKeyspace), keyspaceFindings(p); got.ProblemCount > 0 || !strings.HasPrefix(health, "true: ") {
			t.Errorf("with all rows back: %q, health %s", got.Problems, health)
		}
	})
}

// The shards of a keyspace may lose different writes. Each table is either before or after some writes here.
func TestARepairMakesTablesOfDifferentAgesAgree(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		p.mustPut("same", "old", 0)
		p.mustPut("changed", "old", 0)
		p.mustPut("deleted", "old", 0)
		before := p.rowsBelow(base.KeyspacePrefix(testKeyspace))
		p.mustPut("changed", "new", 0)
		p.deleteKeys("deleted", "")
		last := p.mustPut("leased", "new", p.mustGrant(1000))
		after := p.rowsBelow(base.KeyspacePrefix(testKeyspace))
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
			p.putRows(rows...)
			_, err := p.activateKeyspace(name, false)
			wantRefusal(t, err, codes.DataLoss, c.problem)
			if got := p.rowsBelow(base.KeyspacePrefix(name)); len(got) != len(rows) || len(p.rowsBelow(base.KeyspaceCatalogKey(name))) > 0 {
				t.Errorf("%s: a refused activation has changed rows", name)
			}
			resp, err := p.activateKeyspace(name, true)
			if err != nil || !resp.Activated || resp.Check.ProblemCount == 0 || resp.Keyspace.Revision < last+1e9 {
				t.Fatalf("%s: repair: %v, %v", name, resp, err)
			}
			if got, check := p.contents(name), p.checkKeyspace(name); !maps.Equal(got, c.want) || check.ProblemCount > 0 {
				t.Errorf("%s: after the repair: %v and %q, want %v", name, got, check.Problems, c.want)
			}
		}
		time.Sleep(62 * time.Second)
		if lost, kept := p.contents("behind-l"), p.contents("behind-a"); lost["leased"] != "" || kept["leased"] == "" {
			t.Errorf("only the key of the lost lease should have expired: %v, %v", lost, kept)
		}
	})
}

func TestAnActiveKeyspaceReportsDamageAndCanBeRepaired(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		p.mustPut("a", "small", 0)
		p.mustPut("a", strings.Repeat("a", 1<<20), 0)
		last := p.mustPut("b", strings.Repeat("b", 1<<20), 0)
		for _, repair := range []bool{false, true} {
			if resp, err := p.activateKeyspace(testKeyspace, repair); err != nil || resp.Activated || resp.Keyspace.Revision != last {
				t.Fatalf("activate an intact keyspace with repair=%t: %v, %v", repair, resp, err)
			}
		}
		p.deleteRows(inTables(p.rowsBelow(base.KeyspacePrefix(testKeyspace)), "w")[0])
		_, err := p.Range(testContext(t), &etcdpb.RangeRequest{Key: []byte("a")})
		wantRefusal(t, err, codes.DataLoss, "shardctl keyspace check")
		eventually(t, "health reports the damage", func(context.Context) error {
			if got := keyspaceFindings(p); !strings.Contains(got, "has damaged rows") {
				return fmt.Errorf("health: %s", got)
			}
			return nil
		})
		if resp, err := p.activateKeyspace(testKeyspace, true); err != nil || !resp.Activated || resp.Keyspace.Problem != "" {
			t.Fatalf("repair: %v, %v", resp, err)
		}
		want := map[string]string{"a": "small", "b": "bbbbbbbb"}
		if got, check := p.contents(testKeyspace), p.checkKeyspace(testKeyspace); !maps.Equal(got, want) || check.ProblemCount > 0 {
			t.Errorf("after the repair: %v and %q, want %v", got, check.Problems, want)
		}
	})
}

func TestActivationFindsARestoredKeyspaceByItsRows(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		last := p.mustPut("a", "1", 0)
		rows, ctx := p.rowsBelow(base.KeyspacePrefix(testKeyspace)), testContext(t)
		p.putRows(renamed(inTables(rows, "cvx"), "copy")...)
		_, err := p.activateKeyspace("copy", false)
		wantRefusal(t, err, codes.FailedPrecondition, "is being deleted or restored")

		p.putRows(renamed(inTables(rows, "yz"), "copy")...)
		list, err := p.keyspaceAdmin().ListKeyspaces(ctx, &pb.ListKeyspacesRequest{})
		if err != nil || len(list.Keyspaces) != 2 || list.Keyspaces[0].Name != "copy" || list.Keyspaces[0].State != "restored" {
			t.Errorf("list: %v, %v", list, err)
		}
		_, err = p.keyspaces().Status(ctx, "copy")
		wantRefusal(t, err, codes.FailedPrecondition, "shardctl keyspace activate copy")
		wantRefusal(t, p.member().keyspaceManager().Create(ctx, "copy", catalog.Limits{}), codes.AlreadyExists, "exists already")
		resp, err := p.activateKeyspace("copy", false)
		if err != nil || !resp.Activated || resp.Check.Keys != 1 || resp.Keyspace.Revision < last+1e9 || p.contents("copy")["a"] != "1" {
			t.Errorf("activate: %v, %v", resp, err)
		}
		if got := p.keyspaceInfo().Revision; got != last {
			t.Errorf("the original is at revision %d, want %d", got, last)
		}

		if err := p.member().keyspaceManager().Create(ctx, "tst2", catalog.Limits{}); err != nil { // as long a name as testKeyspace
			t.Fatal(err)
		}
		p.putRows(renamed(append(rows, p.rowsBelow(base.KeyspacePrefix("tst2"))...), "both")...)
		_, err = p.activateKeyspace("both", true)
		wantRefusal(t, err, codes.FailedPrecondition, "the rows of several keyspaces")
		if err := p.member().keyspaceManager().Delete(ctx, "both"); err != nil || len(p.rowsBelow(base.KeyspacePrefix("both"))) > 0 {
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
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		lease := p.mustGrant(100)
		p.mustPut("first", "v", lease)
		p.mustPut("second", "v", lease)
		revision := p.mustPut("stays", "v", 0)
		before := p.rowsBelow(base.KeyspacePrefix(testKeyspace))
		if _, err := p.LeaseRevoke(testContext(t), &etcdpb.LeaseRevokeRequest{ID: lease}); err != nil {
			t.Fatal(err)
		}
		after := p.rowsBelow(base.KeyspacePrefix(testKeyspace))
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
			p.putRows(renamed(append(c.rows, inTables(after, "xy")...), c.name)...)
			if _, err := p.activateKeyspace(c.name, false); err != nil {
				t.Fatalf("%s: %v", c.name, err)
			}
			if got, check := p.contents(c.name), p.checkKeyspace(c.name); len(got) != c.keys || check.ProblemCount > 0 {
				t.Errorf("%s: after the activation: %v and %q, want %d keys", c.name, got, check.Problems, c.keys)
			}
		}
	})
}

// splitKeyspace gives the current rows, the versions, the changes and the head of testKeyspace a shard each.
func splitKeyspace(t *testing.T, ps []*etcdProc) {
	var procs []*proc
	for _, p := range ps {
		procs = append(procs, p.proc)
	}
	prefix := string(ps[0].keyspaceInfo().Prefix)
	splitAt(t, procs, []uint64{101, 102, 103}, prefix+"v", prefix+"x", prefix+"y")
	settled(t, procs[0], 4)
}

// The links are slow, so that checks overlap with batches across shards.
func TestACheckFindsNothingWhileAKeyspaceIsWrittenAndSwept(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startEtcd(t, 2, nil)
		splitKeyspace(t, ps)
		p := ps[0]
		clusterOf(t).Net.ChangeLink(p.Host, ps[1].Host, func(l *memnet.Link) { l.Latency = 10 * time.Millisecond })
		writing, stop := context.WithCancel(testContext(t))
		var checker sync.WaitGroup
		defer checker.Wait()
		defer stop()
		checker.Go(func() {
			for ctxutil.Sleep(writing, time.Millisecond) {
				resp, err := p.keyspaceAdmin().CheckKeyspace(testContext(t), &pb.CheckKeyspaceRequest{Name: testKeyspace})
				if err != nil || resp.Check.ProblemCount > 0 {
					t.Errorf("check: %v, %v", resp, err)
				}
			}
		})
		for round, keyBytes := range []int{4, 4, 4, 3000} {
			lease := p.mustGrant(1000)
			p.putMany(300, func(i int) string { return fmt.Sprintf("%0*d", keyBytes, (i*7+round)%400) }, "v", lease)
			p.deleteKeys("0100", "0200")
			if _, err := p.Compact(testContext(t), &etcdpb.CompactionRequest{Revision: p.mustPut("last", "v", 0) - int64(round%3)}); err != nil {
				t.Fatal(err)
			}
			if _, err := p.LeaseRevoke(testContext(t), &etcdpb.LeaseRevokeRequest{ID: lease}); err != nil {
				t.Fatal(err)
			}
		}
		if got := p.checkKeyspace(testKeyspace); got.ProblemCount > 0 || got.Keys != 1 {
			t.Errorf("at the end: %v", got)
		}
	})
}
