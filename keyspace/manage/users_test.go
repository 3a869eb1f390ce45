package manage_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/users"
)

func TestARepairOfTheUsersNeverOpensTheKeyspaceSilently(t *testing.T) {
	run(t, func(t *testing.T, f fixture) {
		change := func(requests ...users.Request) []wire.Row {
			for _, req := range requests {
				_, err := f.Service.ChangeUsers(f.Ctx, testKeyspace, req)
				f.Must(err)
			}
			return f.Rows(base.KeyspacePrefix(testKeyspace))
		}
		f.Put("k", "v", 0)
		before := change(&etcdpb.AuthUserAddRequest{Name: "root", Options: &etcdpb.UserAddOptions{NoPassword: true}},
			&etcdpb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
		after := change(&etcdpb.AuthEnableRequest{})
		garbage := []wire.Row{{Key: inTables(after, "u")[0].Key, Value: []byte{0x80}}}
		for name, c := range map[string]struct {
			users, head []wire.Row
			problem     string
			kept        int
		}{
			"intact":   {after, after, "", 1},
			"old-head": {after, before, "but the head describes version 2", 1},
			"no-head":  {after, nil, "the head row is missing", 1},
			"old-row":  {before, after, "but the head describes version 3", 0},
			"no-row":   {nil, after, "the row of the users is missing", 0},
			"garbage":  {garbage, after, "the row of the users cannot be decoded", 0},
			"neither":  {garbage, nil, "the row of the users cannot be decoded", 0},
		} {
			f.putRows(renamed(slices.Concat(inTables(after, "cvxy"), inTables(c.users, "u"), inTables(c.head, "z")), name)...)
			resp, err := f.activate(name, true)
			f.Must(err)
			if got := strings.Join(resp.Check.Problems, "\n"); !strings.Contains(got, c.problem) || c.problem == "" && got != "" {
				t.Errorf("%s: the check found %q, want %q", name, got, c.problem)
			}
			table, _, err := f.Service.Users(f.Ctx, name, &etcdpb.AuthUserListRequest{})
			f.Must(err)
			if report := f.check(name); !table.Stored().Enabled || len(table.UserNames()) != c.kept || report.ProblemCount > 0 {
				t.Errorf("%s: after the repair: %v, %v", name, table.Summary(), report.Problems)
			}
		}
		f.putRows(renamed(inTables(after, "cvxy"), "no-trace")...)
		resp, err := f.activate("no-trace", true)
		f.Must(err)
		if len(resp.Notes) != 1 || !strings.Contains(resp.Notes[0], "without authentication") {
			t.Errorf("a repair without the head and the users says %q", resp.Notes)
		}
	})
}
