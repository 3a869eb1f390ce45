package apply

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// world is a row of shards as their logs have them, with every state that one of them ever had.
type world struct {
	rng    *rand.Rand
	shards []*owner // by range
	past   []owner  // what replicas that are behind may still have
	next   base.ShardID
	merge  uint64
	frozen []frozenFor
}

type owner struct {
	d  *base.Descriptor
	st engine.AppliedState
}

// frozenFor is a Freeze that nobody has taken back, and what the log of L has decided about it.
type frozenFor struct {
	f        *engine.Freeze
	right    base.ShardID
	start    string
	decision MergeOutcome // Pending: none
}

func newWorld(seed uint64) *world {
	w := &world{rng: rand.New(rand.NewPCG(seed, 3)), next: 20}
	voters := []base.ReplicaDesc{{Replica: 1, Store: 1, Role: base.RoleVoter}}
	for i := range 6 {
		w.shards = append(w.shards, &owner{d: &base.Descriptor{
			Shard: base.ShardID(10 + i), Start: []byte{2, byte(40 * i)}, End: []byte{2, byte(40*i + 40)},
			Epoch: base.Epoch{ConfVer: 1, Version: uint64(1 + w.rng.IntN(30))}, Replicas: voters, NextReplicaID: 2,
		}})
	}
	return w
}

// change replaces the state of a shard.
func (w *world) change(o *owner, d *base.Descriptor, st engine.AppliedState) {
	w.past = append(w.past, *o)
	*o = owner{d, st}
}

func (w *world) split(i int) {
	o := w.shards[i]
	lo, hi := int(o.d.Start[1]), int(o.d.End[1])
	if hi-lo < 2 || o.st.Freeze != nil {
		return
	}
	at := []byte{2, byte(lo + 1 + w.rng.IntN(hi-lo-1))}
	left, right := o.d.Clone(), o.d.Clone()
	left.End, right.Start = at, at
	left.Epoch.Version++
	right.Epoch.Version++
	right.Shard = w.next
	w.next++
	st := o.st
	st.EndSince = 0
	born := &owner{d: right, st: engine.AppliedState{EndSince: EndSince(o.d, &o.st)}}
	w.change(o, left, st)
	w.shards = slices.Insert(w.shards, i+1, born)
}

// freeze freezes a shard for a merge into its left neighbour.
func (w *world) freeze(i int) {
	l, r := w.shards[i-1], w.shards[i]
	w.merge++
	st, err := DecideFreeze(r.d, &r.st, &wire.Freeze{ID: w.merge, Into: l.d.Shard, IntoEpoch: l.d.Epoch, Epoch: r.d.Epoch}, 5)
	if err != nil {
		return
	}
	w.change(r, r.d, st)
	w.frozen = append(w.frozen, frozenFor{f: st.Freeze, right: r.d.Shard, start: string(r.d.Start), decision: MergePending})
}

// decide has the left log commit or abort the merge that a shard is frozen for, if it still can.
func (w *world) decide(i int, commit bool) {
	l, r := w.shards[i-1], w.shards[i]
	f := r.st.Freeze
	if f == nil || f.Into != l.d.Shard {
		return
	}
	at := slices.IndexFunc(w.frozen, func(x frozenFor) bool { return x.f == f })
	if !commit {
		d, st, err := DecideAbortMerge(l.d, &l.st, &wire.AbortMerge{ID: f.ID, Right: r.d.Shard, Epoch: f.IntoEpoch})
		if err == nil {
			w.change(l, d, st)
			w.frozen[at].decision = MergeAborted
		}
		return
	}
	cmd := &wire.CommitMerge{ID: f.ID, Epoch: f.IntoEpoch, Frozen: f.Index, Right: r.d}
	d, err := DecideCommitMerge(l.d, &l.st, cmd)
	if err != nil {
		return
	}
	w.past = append(w.past, *r)
	w.change(l, d, MergeStates(l.d, &l.st, &r.st, cmd))
	w.frozen[at].decision = MergeCommitted
	w.shards = slices.Delete(w.shards, i, i+1)
}

func (w *world) step() {
	i := w.rng.IntN(len(w.shards))
	switch n := w.rng.IntN(12); {
	case n < 4:
		w.split(i)
	case i == 0:
	case n < 7:
		w.freeze(i)
	case n < 11:
		w.decide(i, true)
	default:
		w.decide(i, false)
	}
}

// Whatever is split and merged, with chains of frozen shards and drivers that die: the left neighbour of a frozen shard
// always knows what became of the merge, or is the one that can decide it; and no state, however old, says anything that
// is not so.
func TestTheLeftNeighbourAlwaysKnowsWhatBecameOfAMerge(t *testing.T) {
	settled, forgotten := 0, 0
	for seed := range uint64(300) {
		w := newWorld(seed)
		for range 250 {
			w.step()
			for i, r := range w.shards[1:] {
				f := r.st.Freeze
				if f == nil {
					continue
				}
				l := w.shards[i]
				out := OutcomeFor(l.d, &l.st, f, string(r.d.Start))
				switch can := l.d.Shard == f.Into && l.d.Epoch == f.IntoEpoch; {
				case can && out != MergePending, !can && out != MergeAborted:
					t.Fatalf("seed %d: %s is frozen for merge %d into %s at %s; its neighbour %s says %s", seed, r.d, f.ID, f.Into,
						f.IntoEpoch, l.d, out)
				case out == MergeAborted:
					settled++
					if Outcome(l.d, &l.st, f) == MergeUnknown {
						forgotten++
					}
					if w.rng.IntN(8) == 0 { // its leader has asked
						st, err := DecideThaw(&r.st, &wire.Thaw{ID: f.ID})
						if err != nil {
							t.Fatal(err)
						}
						w.change(r, r.d, st)
					}
				}
			}
		}
		w.checkAll(t, fmt.Sprint("seed ", seed))
	}
	if settled == 0 || forgotten == 0 {
		t.Errorf("%d responses, %d of them about what the list has forgotten", settled, forgotten)
	}
}

// checkAll asks every state that there ever was about every merge.
func (w *world) checkAll(t *testing.T, name string) {
	t.Helper()
	states := slices.Clone(w.past)
	for _, o := range w.shards {
		states = append(states, *o)
	}
	for _, x := range w.frozen {
		for i := range states {
			o := &states[i]
			switch out := OutcomeFor(o.d, &o.st, x.f, x.start); {
			case out == MergeAborted && x.decision == MergeCommitted, out == MergeCommitted && x.decision != MergeCommitted:
				t.Fatalf("%s: merge %d of %s into %s at %s is %s; %s with %+v says %s", name, x.f.ID, x.right, x.f.Into,
					x.f.IntoEpoch, x.decision, o.d, o.st, out)
			}
		}
	}
}
