package control

import (
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/testutil"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/placement/rules"
)

func TestTheMetaShardGetsFiveReplicasOnlyWhereThatIsSafer(t *testing.T) {
	for _, c := range []struct {
		zones, rules string // a node with a capital letter is down
		room         string // for each node: v has a voter, + can take one, - cannot; by default all can
		want         int
	}{
		{"abcabc", "", "", 3},
		{"abcabca", "", "", 5},
		{"aaaaaaa", "", "", 5},
		{"Abcabca", "", "", 5},
		{"aBCabca", "", "", 3},
		{"AAAaaaa", "", "", 3},
		{"aaaaabc", "", "", 3},
		{"abcabcabc", "defaults: {replicas: 3}", "", 3},
		{"abcabcabc", "rules: [{name: m, shards: system, replicas: 7}]", "", 7},
		{"abcabcabc", "rules: [{name: m, shards: system, leaders: {prefer: [zone=a]}}, {name: u, prefix: u, replicas: 1}]", "", 5},
		{"abcabcabc", "rules: [{name: m, shards: system, constraints: {required: [zone=a]}}]", "", 3},
		{"abcabca", "", "vvv---+", 3},
		{"abcabca", "", "vvv---v", 3},
		{"aaaaaaa", "", "vvv---+", 3},
		{"abcabca", "", "vvv-+-+", 5},
		{"abcabca", "", "vvv+--+", 3},
		{"abcabca", "", "vvvv--v", 3},
		{"abcabca", "", "vvvvv--", 5},
		{"abCabca", "", "vvvvv--", 5},
		{"Aaaaaaa", "", "vvvvv--", 5},
	} {
		var members []plan.Member
		var room MetaRoom
		for i, zone := range c.zones {
			members = append(members, plan.Member{ID: base.StoreID(i + 1), Labels: map[string]string{"zone": strings.ToLower(string(zone))}})
			if zone < 'a' {
				room.down = append(room.down, members[i].ID)
			}
			if c.room == "" || c.room[i] != '-' {
				room.able = append(room.able, members[i].ID)
			}
		}
		room.voters = strings.Count(c.room, "v")
		written := testutil.Result(rules.Parse("rules", []byte(c.rules)))(t)
		text := string(written.Marshal())
		set := withWideMeta(written, members, room)
		if got := set.Rule(set.For(base.SystemStart())).Replicas; got != c.want {
			t.Errorf("%+v: %d replicas", c, got)
		}
		if set.Rule(set.For(base.UserStart())).Replicas != 3 || string(written.Marshal()) != text {
			t.Errorf("%+v: other rules have changed", c)
		}
	}
}
