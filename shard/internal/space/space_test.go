package space

import (
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

const (
	roomy = engine.SpaceOK
	low   = engine.SpaceLow
	full  = engine.SpaceCritical
)

var three = &base.Descriptor{Shard: 7, Replicas: []base.ReplicaDesc{
	{Store: 1, Role: base.RoleVoter}, {Store: 2, Role: base.RoleVoter}, {Store: 3, Role: base.RoleVoter},
}}

// policy returns the Policy of n1, given the levels of n1, n2 and n3, and a store that does not respond.
func policy(levels [3]engine.SpaceLevel, dead base.StoreID) *Policy {
	p := New(Config{
		Self: 1, Leases: true, Alive: func(id base.StoreID) bool { return id != dead }, Describe: func() string { return "little is free" },
	})
	p.SetLevel(levels[0])
	p.SetOther(2, levels[1])
	p.SetOther(3, levels[2])
	return p
}

func TestALeaderTakesPutsWhileItAndALiveQuorumHaveRoom(t *testing.T) {
	for name, tc := range map[string]struct {
		levels   [3]engine.SpaceLevel
		dead     base.StoreID
		strained bool
		refusal  string
		arg      uint64
	}{
		"all have room":       {},
		"followers are low":   {levels: [3]engine.SpaceLevel{roomy, low, low}},
		"a follower is full":  {levels: [3]engine.SpaceLevel{roomy, roomy, full}},
		"the other is dead":   {levels: [3]engine.SpaceLevel{roomy, roomy, full}, dead: 2, refusal: "n3 is full, and other nodes do not"},
		"the other has stuck": {levels: [3]engine.SpaceLevel{roomy, roomy, full}, strained: true, refusal: "n3 is full, and other nodes"},
		"the leader is low":   {levels: [3]engine.SpaceLevel{low, roomy, roomy}, refusal: "the leader's disk is short of space"},
		"all are low":         {levels: [3]engine.SpaceLevel{low, low, low}, refusal: "n1, n2 and n3 are short", arg: wire.DiskFullForGood},
		"a quorum is full":    {levels: [3]engine.SpaceLevel{roomy, full, full}, refusal: "n2 and n3 are full", arg: wire.DiskFullForGood},
	} {
		t.Run(name, func(t *testing.T) {
			p, sh := policy(tc.levels, tc.dead), Shard{Desc: three, Strained: tc.strained}
			resp, ok := p.CheckWrite(sh, &wire.Op{Code: wire.OpPut})
			if ok != (tc.refusal == "") || !strings.Contains(string(resp.Payload), tc.refusal) || resp.Arg != tc.arg {
				t.Errorf("a put gets %s, %d, %q; want %d, %q", resp.Code, resp.Arg, resp.Payload, tc.arg, tc.refusal)
			}
			if resp, ok := p.CheckWrite(sh, &wire.Op{Code: wire.OpDelete}); !ok {
				t.Errorf("a delete gets %q", resp.Payload)
			}
			sh.Desc = &base.Descriptor{Shard: base.MetaShard, Replicas: three.Replicas}
			if resp, ok := p.CheckWrite(sh, &wire.Op{Code: wire.OpPut}); !ok {
				t.Errorf("a put to the meta shard gets %q", resp.Payload)
			}
		})
	}
}

func TestAFullFollowerIsSparedOnlyIfTheOthersCanCommit(t *testing.T) {
	levels := [3]engine.SpaceLevel{roomy, low, full}
	if p := policy(levels, 0); !p.Spares(Shard{Desc: three}, 3) || p.Spares(Shard{Desc: three}, 2) {
		t.Error("want the full follower spared, and no other")
	}
	if policy(levels, 2).Spares(Shard{Desc: three}, 3) || policy(levels, 0).Spares(Shard{Desc: three, Strained: true}, 3) {
		t.Error("a follower is spared without which there is no quorum")
	}
}

func TestAFullStoreTakesLargeEntriesOnlyWithinItsSpareBytes(t *testing.T) {
	p := policy([3]engine.SpaceLevel{full}, 0)
	p.SetSpare(100 << 10)
	for i, want := range []struct {
		size    int64
		dropped bool
	}{{60 << 10, false}, {60 << 10, true}, {40 << 10, false}, {smallAppend + 1, true}, {smallAppend, false}} {
		if got := p.DropsEntries(three, want.size); got != want.dropped {
			t.Errorf("append %d of %d bytes: dropped %t", i, want.size, got)
		}
	}
	if !p.DropsEntries(nil, 1) {
		t.Error("an uninitialised replica takes entries")
	}
	if p.SetLevel(low); p.DropsEntries(three, 1<<30) {
		t.Error("entries are dropped before the disk is full")
	}
}

func TestAStrainEndsUnlessItIsNotedAgain(t *testing.T) {
	var s Strain
	if s.Noted() || s.Holds(0) {
		t.Error("a new shard is strained")
	}
	s.Note(0)
	if !s.Noted() || !s.Holds(strainFor*time.Second) || s.Holds((strainFor+1)*time.Second) {
		t.Errorf("a strain does not last %d s", strainFor)
	}
}

func TestAStallCountsOnlyWhileEntriesWaitAtOneCommitIndex(t *testing.T) {
	var s Stall
	for i, step := range []struct {
		commit, last uint64
		want         int
	}{{5, 6, 0}, {5, 6, 2}, {5, 7, 4}, {6, 7, 0}, {7, 7, 0}, {7, 7, 0}, {7, 8, 2}} {
		if s = s.After(2, step.commit, step.last); s.Ticks != step.want {
			t.Errorf("step %d: %d ticks, want %d", i, s.Ticks, step.want)
		}
	}
}
