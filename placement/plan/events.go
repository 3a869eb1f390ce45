package plan

import (
	"fmt"
	"slices"

	"github.com/shardd/shardd/internal/base"
)

// EventKind is what happened to a shard. The numbers are part of the format.
type EventKind uint8

// Kinds.
const (
	EventSeen       EventKind = 1  // first report of a shard of which nothing was known
	EventSplit      EventKind = 2  // Other was split off
	EventSplitFrom  EventKind = 3  // it was split off Other
	EventMerged     EventKind = 4  // it took in Other
	EventMergedInto EventKind = 5  // Other took it in
	EventAdded      EventKind = 6  // a replica on Store
	EventRemoved    EventKind = 7  // the replica on Store
	EventRole       EventKind = 8  // the replica on Store got another role
	EventLeader     EventKind = 9  // Store leads, before it From
	EventRecovered  EventKind = 10 // written by a recovery from a lost quorum
)

var eventKinds = [...]string{
	EventSeen: "created", EventSplit: "split", EventSplitFrom: "split-from", EventMerged: "merged",
	EventMergedInto: "merged-into", EventAdded: "replica", EventRemoved: "replica", EventRole: "replica",
	EventLeader: "leader", EventRecovered: "recovered",
}

// String returns the word that the API uses.
func (k EventKind) String() string {
	if int(k) < len(eventKinds) {
		return eventKinds[k]
	}
	return fmt.Sprintf("event(%d)", uint8(k))
}

// Event is one line in the history of a shard. The view derives events from reports, so everything that happened
// between two reports appears as one step.
type Event struct {
	Shard base.ShardID
	Kind  EventKind
	Other base.ShardID
	Store base.StoreID
	From  base.StoreID
	// Replica and Role describe the replica, for kinds of events about one replica.
	Replica base.ReplicaID
	Role    base.Role
	Term    uint64
	Epoch   base.Epoch
}

// Detail describes the event in words.
func (e *Event) Detail() string {
	switch e.Kind {
	case EventSeen:
		return "first reported at epoch " + e.Epoch.String()
	case EventSplit:
		return fmt.Sprintf("%s was split off", e.Other)
	case EventSplitFrom:
		return fmt.Sprintf("split off from %s", e.Other)
	case EventMerged:
		return fmt.Sprintf("absorbed %s", e.Other)
	case EventMergedInto:
		return fmt.Sprintf("merged into %s", e.Other)
	case EventAdded:
		return fmt.Sprintf("%s %s on %s added", e.Role, base.ReplicaName(e.Shard, e.Replica), e.Store)
	case EventRemoved:
		return fmt.Sprintf("%s %s on %s removed", e.Role, base.ReplicaName(e.Shard, e.Replica), e.Store)
	case EventRole:
		return fmt.Sprintf("%s on %s is now %s", base.ReplicaName(e.Shard, e.Replica), e.Store, e.Role)
	case EventLeader:
		if e.From == 0 {
			return fmt.Sprintf("%s leads in term %d", e.Store, e.Term)
		}
		return fmt.Sprintf("%s leads in term %d; the previous leader was %s", e.Store, e.Term, e.From)
	case EventRecovered:
		return fmt.Sprintf("recovered from the replica on %s; writes that only the lost nodes had are gone", e.Store)
	}
	return e.Kind.String()
}

func (v *ClusterView) emit(e Event) {
	if v.Events == nil {
		return
	}
	if sh := v.shards[e.Shard]; sh != nil {
		e.Epoch = sh.Epoch
	}
	v.Events(e)
}

// emitFirstSeen emits the events of a shard that the view sees for the first time. If the shard was split off another,
// the view finds the parent: a shard with an older range that covers this one, else a left neighbour of the same
// version on the same stores.
func (v *ClusterView) emitFirstSeen(sh *Shard) {
	var parent *Shard
	v.byKey.DescendLessOrEqual(&Shard{Start: sh.Start}, func(o *Shard) bool {
		switch {
		case o == sh:
			return true
		case o.End > sh.Start && o.Epoch.Version < sh.Epoch.Version:
			parent = o
		case o.End == sh.Start && o.Epoch.Version == sh.Epoch.Version && sh.Epoch.Version > 1 && sameStores(o, sh):
			parent = o
			if o.rare != nil && o.rare.parent != 0 {
				if p := v.shards[o.rare.parent]; p != nil {
					parent = p
				}
			}
		}
		return false
	})
	if parent == nil {
		v.emit(Event{Kind: EventSeen, Shard: sh.ID})
		return
	}
	sh.ensureRare().parent = parent.ID
	v.emit(Event{Kind: EventSplit, Shard: parent.ID, Other: sh.ID})
	v.emit(Event{Kind: EventSplitFrom, Shard: sh.ID, Other: parent.ID})
}

func sameStores(a, b *Shard) bool {
	if len(a.Listed()) != len(b.Listed()) {
		return false
	}
	return !slices.ContainsFunc(a.Listed(), func(p Peer) bool { return b.ListedOn(p.Store) == nil })
}

// emitReplicaChanges emits an event for each difference from the old replicas.
func (v *ClusterView) emitReplicaChanges(sh *Shard, old []Peer) {
	if v.Events == nil {
		return
	}
	was := make(map[base.ReplicaID]Peer, len(old))
	for _, p := range old {
		was[p.Replica] = p
	}
	for _, p := range sh.Listed() {
		o, known := was[p.Replica]
		delete(was, p.Replica)
		switch {
		case !known:
			v.emit(Event{Kind: EventAdded, Shard: sh.ID, Store: p.Store, Replica: p.Replica, Role: p.Role})
		case o.Role != p.Role:
			v.emit(Event{Kind: EventRole, Shard: sh.ID, Store: p.Store, Replica: p.Replica, Role: p.Role})
		}
	}
	for _, o := range old {
		if _, gone := was[o.Replica]; gone {
			v.emit(Event{Kind: EventRemoved, Shard: sh.ID, Store: o.Store, Replica: o.Replica, Role: o.Role})
		}
	}
}
