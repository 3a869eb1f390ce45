package plan

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// OpKind is what an operator does. A kind that runs as a job has the name of the job kind.
type OpKind uint8

// Kinds.
const (
	OpMove     OpKind = 1 + iota // From -> To
	OpAdd                        // a replica on To, a learner if Learner
	OpRemove                     // the replica on From
	OpPromote                    // the learner on To
	OpSplit                      // at Keys, else By size or load
	OpMerge                      // Other, the right neighbour, into Shard
	OpTransfer                   // leadership to To; runs in memory
)

var opKinds = [...]string{
	OpMove: "move", OpAdd: "add-replica", OpRemove: "remove-replica", OpPromote: "promote", OpSplit: "split",
	OpMerge: "merge", OpTransfer: "transfer",
}

// String returns the word of the job kind, and transfer.
func (k OpKind) String() string {
	if int(k) < len(opKinds) && k > 0 {
		return opKinds[k]
	}
	return fmt.Sprintf("op(%d)", uint8(k))
}

// Job reports whether it runs as a job of the meta shard.
func (k OpKind) Job() bool { return k != OpTransfer }

// Priority orders operators: those of a higher one go first.
type Priority uint8

// Priorities.
const (
	Balance Priority = iota
	Shape            // splits and merges
	Comply           // rules and drains
	Repair           // lost replicas
	Urgent           // at or below the quorum
)

var priorities = [...]string{"balance", "shape", "comply", "repair", "urgent"}

// String returns the word for logs.
func (p Priority) String() string { return priorities[min(int(p), len(priorities)-1)] }

// Operator is one change to one shard that the planner asks for. Whoever carries it out decides each step from the
// present state of the shard. ID is 0 until the owner sets it.
type Operator struct {
	ID    uint64
	Kind  OpKind
	Shard base.ShardID
	// Epoch is the epoch of the shard when the operator was planned.
	Epoch base.Epoch
	From  base.StoreID // move, remove; transfer: the old leader
	To    base.StoreID // move, add, promote, transfer
	// Replica is the replica on From when the operator was planned.
	Replica base.ReplicaID
	Learner bool // add, move: the replica is and stays a learner
	// Keys are the routing keys to split at. Without them the leader chooses keys for Parts parts that are equal by By:
	// size or load.
	Keys  []string
	By    string
	Parts int
	Other base.ShardID // merge

	Priority Priority
	// Maker is the checker or scheduler that proposed the operator.
	Maker  string
	Reason string
	// Bytes is the amount of data to copy.
	Bytes   uint64
	Created time.Duration
	// Deadline is the time at which the operator has failed if it is not done.
	Deadline time.Duration

	decision uint64       // in the journal
	joins    base.ShardID // move: the neighbour with which the shard is about to merge
}

// StepKind is one kind of step.
type StepKind uint8

// Step kinds.
const (
	StepAddLearner StepKind = 1 + iota
	StepTransfer
	StepSwap // one joint change: promote the replica on Store, demote that on From
	StepPromote
	StepLeaveJoint
	StepRemove
	StepSplit
	StepMerge
)

// Step is one idempotent part of an operator. The view shows whether a step is done, so nobody has to remember it.
type Step struct {
	Kind    StepKind
	Store   base.StoreID
	From    base.StoreID
	Replica base.ReplicaID // remove: the replica that must be gone
	Version uint64         // split, merge: the range version that must be passed
	Other   base.ShardID
}

// steps returns the steps of the operator in their order.
func (o *Operator) steps() []Step {
	switch o.Kind {
	case OpMove:
		add := Step{Kind: StepAddLearner, Store: o.To}
		rm := Step{Kind: StepRemove, From: o.From, Replica: o.Replica}
		if o.Learner {
			return []Step{add, rm}
		}
		return []Step{add, {Kind: StepSwap, Store: o.To, From: o.From}, {Kind: StepLeaveJoint}, rm}
	case OpAdd:
		if o.Learner {
			return []Step{{Kind: StepAddLearner, Store: o.To}}
		}
		return []Step{{Kind: StepAddLearner, Store: o.To}, {Kind: StepPromote, Store: o.To}}
	case OpPromote:
		return []Step{{Kind: StepPromote, Store: o.To}}
	case OpRemove:
		return []Step{{Kind: StepRemove, From: o.From, Replica: o.Replica}}
	case OpSplit:
		return []Step{{Kind: StepSplit, Version: o.Epoch.Version}}
	case OpMerge:
		return []Step{{Kind: StepMerge, Version: o.Epoch.Version, Other: o.Other}}
	case OpTransfer:
		return []Step{{Kind: StepTransfer, Store: o.To}}
	}
	return nil
}

// done reports whether the view shows the step as done on a shard.
func (s Step) done(v *ClusterView, id base.ShardID) bool {
	sh := v.Shard(id)
	if sh == nil {
		return false
	}
	switch s.Kind {
	case StepAddLearner:
		return sh.ListedOn(s.Store) != nil
	case StepPromote, StepSwap:
		p := sh.ListedOn(s.Store)
		return p != nil && (p.Role == base.RoleVoter || p.Role == base.RoleIncoming)
	case StepLeaveJoint:
		return !sh.joint()
	case StepRemove:
		p := sh.ListedOn(s.From)
		return p == nil || p.Replica != s.Replica
	case StepSplit:
		return sh.Epoch.Version > s.Version
	case StepMerge:
		o := v.Shard(s.Other)
		return sh.Epoch.Version > s.Version && (o == nil || o.superseded)
	case StepTransfer:
		return sh.Leader == s.Store
	}
	return false
}

// Done reports whether the view shows the operator as done.
func (o *Operator) Done(v *ClusterView) bool {
	return !slices.ContainsFunc(o.steps(), func(s Step) bool { return !s.done(v, o.Shard) })
}

// Effect is what an operator will still change on one store, in addition to what the view already shows.
type Effect struct {
	Store             base.StoreID
	Replicas, Leaders int
	Bytes             int64
	Load              LoadSum
	// Arriving is the disk space that a snapshot on its way will still take. The view counts a replica as soon as the
	// descriptor lists it, but the disk fills only when the data arrives.
	Arriving uint64
	// In and Out are the snapshots that the store receives and sends. Transfers are the leaderships that come or go.
	In, Out, Transfers int
}

// effects returns what a running operator will still change. A store that is about to get three replicas therefore
// counts as having them.
func (o *Operator) effects(v *ClusterView) []Effect {
	sh := v.Shard(o.Shard)
	if sh == nil {
		return nil
	}
	var out []Effect
	size := int64(sh.Size)
	comes := func(to base.StoreID) {
		e := Effect{Store: to, In: 1}
		p := sh.ListedOn(to)
		if p == nil {
			e.Replicas, e.Bytes = 1, size
		}
		if p == nil || !p.Reported() || p.Flags&PeerUninitialised != 0 {
			e.Arriving = sh.Size
		}
		out = append(out, e)
	}
	goes := func(from base.StoreID, snap int) {
		e := Effect{Store: from, Out: snap}
		if p := sh.ListedOn(from); p != nil && (o.Replica == 0 || p.Replica == o.Replica) {
			e.Replicas, e.Bytes = -1, -size
		}
		out = append(out, e)
	}
	leads := func(from, to base.StoreID) {
		if sh.Leader != from || from == 0 {
			return
		}
		less, more := Effect{Store: from, Leaders: -1, Transfers: 1}, Effect{Store: to, Leaders: 1, Transfers: 1}
		less.Load.add(sh.Load, -1)
		more.Load.add(sh.Load, 1)
		out = append(out, less, more)
	}
	switch o.Kind {
	case OpMove:
		comes(o.To)
		goes(o.From, 1)
		if sh.Leader == o.From {
			leads(o.From, o.To)
		}
	case OpAdd:
		comes(o.To)
	case OpRemove:
		goes(o.From, 0)
	case OpTransfer:
		if sh.Leader != o.To {
			leads(sh.Leader, o.To)
		}
	}
	return out
}

// String returns a short text: move s12 n1 -> n4 (replicas: n1 has 9, n4 has 3).
func (o *Operator) String() string {
	var b strings.Builder
	b.WriteString(o.Kind.String() + " " + o.Shard.String())
	switch o.Kind {
	case OpMove, OpTransfer:
		fmt.Fprintf(&b, " %s -> %s", o.From, o.To)
	case OpAdd, OpPromote:
		fmt.Fprintf(&b, " on %s", o.To)
	case OpRemove:
		fmt.Fprintf(&b, " from %s", o.From)
	case OpSplit:
		if len(o.Keys) > 0 {
			for _, k := range o.Keys {
				b.WriteString(" at " + strconv.QuoteToASCII(strings.TrimPrefix(k, string(base.UserStart())))) // as people see it
			}
		} else {
			fmt.Fprintf(&b, " by %s into %d", o.By, o.Parts)
		}
	case OpMerge:
		fmt.Fprintf(&b, " with %s", o.Other)
	}
	if o.Learner {
		b.WriteString(" as learner")
	}
	if o.Reason != "" {
		fmt.Fprintf(&b, " (%s: %s)", o.Maker, o.Reason)
	}
	return b.String()
}
