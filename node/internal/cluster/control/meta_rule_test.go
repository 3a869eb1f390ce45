package control

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/placement/rules"
	"github.com/shardd/shardd/placement/stores"
)

func TestTheMetaShardGetsFiveReplicasOnlyWhereThatIsSafer(t *testing.T) {
	for _, c := range []struct {
		zones, rules string // a node with a capital letter is down
		room         string // for each node: v has a voter, + can take one, - cannot, ? has not reported; by default all can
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
		{"abcabca", "", "vvv????", 3},
		{"abcabca", "", "vvvv???v", 5}, // the fifth voter is on a node that is leaving
		{"abcabca", "", "vvvv---v", 3},
	} {
		var members []plan.Member
		var room MetaRoom
		for i, zone := range c.zones {
			members = append(members, plan.Member{ID: base.StoreID(i + 1), Labels: map[string]string{"zone": strings.ToLower(string(zone))}})
			if zone < 'a' {
				room.down = append(room.down, members[i].ID)
			}
			state := byte('+')
			if c.room != "" {
				state = c.room[i]
			}
			if state == 'v' || state == '+' {
				room.able = append(room.able, members[i].ID)
			}
			if state != '?' {
				room.heard = append(room.heard, members[i].ID)
			}
		}
		room.voters = strings.Count(c.room, "v")
		written := testutil.Result(rules.Parse("rules", []byte(c.rules)))(t)
		text := string(written.Marshal())
		policy := Policy{members: members, room: room}
		set := policy.Placing(written, plan.Trial{})
		if got := set.Rule(set.For(base.SystemStart())).Replicas; got != c.want {
			t.Errorf("%+v: %d replicas", c, got)
		}
		if set.Rule(set.For(base.UserStart())).Replicas != 3 || string(written.Marshal()) != text {
			t.Errorf("%+v: other rules have changed", c)
		}
	}
}

func TestOnlyAReportShowsWhetherANodeCanTakeAMetaReplica(t *testing.T) {
	v := &DriverView{Latest: stores.NewReports(clock.System())}
	v.setMembers(1, []placement.Node{{ID: 1}, {ID: 2}, {ID: 3}}, jobs.NodeDrains{}, time.Second)
	v.planner = plan.NewPlanner(time.Second)
	for id, disk := range map[base.StoreID]plan.Disk{1: plan.DiskOK, 2: plan.DiskLow} { // no round has seen these reports
		testutil.Result(v.report(1, &plan.StoreReport{Store: id, Full: true, Disk: disk, At: time.Second}))(t)
	}
	room := v.MetaRoom(&base.Descriptor{}, plan.Config{})
	if !slices.Equal(room.heard, []base.StoreID{1, 2}) || !slices.Equal(room.able, []base.StoreID{1}) {
		t.Errorf("%+v", room)
	}
}
