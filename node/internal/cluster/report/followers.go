package report

import (
	"context"
	"encoding/binary"
	"maps"
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard"
)

const (
	// Each report checks the followers of at least minFollowerChecks shards, and of enough shards to cover all of them within
	// followerCycle reports.
	minFollowerChecks = 32
	followerCycle     = 120
	// mostAbsenceChecks bounds the shards that a report checks only because a follower is absent.
	mostAbsenceChecks = 256
	// mostQuickChecks is the size of the largest check that is repeated early. During a failover of thousands of shards, some follower is
	// always about to confirm its position, and the elections need the CPU.
	mostQuickChecks = 256
	// silentAfter is how many checks in a row must find a follower inactive. One check is not enough, because a new
	// leader has not heard from any follower yet.
	silentAfter = 5
	// progressTimeout bounds the wait for the store's workers.
	progressTimeout = 250 * time.Millisecond
	// lagLimit is the age of the oldest entry that a follower may lack, and still count as caught up.
	lagLimit = 2 * time.Second
)

// followers monitors the shards that this node leads. A follower is silent if it does not respond to its leader, and behind if it
// needs a Raft snapshot. It is lagging if it lacks an entry that is older than lagLimit.
//
// Entries carry no time, so the monitor notes the end of the log at each check, for as long as some follower lacks an entry. That
// says nothing about the time before a leadership began, or before a peer returned. The shard is then in doubt: every entry counts
// as old, and its followers count as lagging until they have confirmed that they have them.
//
// The report leaves a peer that is down out of its contacts, so none of its replicas counts as caught up. Those followers are absent.
// They are found silent a few at a time, and then need no checks until the peer returns.
type followers struct {
	next     int // the position of the round-robin check
	known    map[base.ShardID]*followerProblems
	contacts map[base.StoreID]cluster.Contact // at the last check
	urgent   map[base.ShardID]bool            // the known shards that each report checks
	absent   map[base.ShardID]bool            // the others, until their absent followers count as silent
	// confirming says that the last check was small, and has found a follower that is likely to confirm its position in a moment.
	confirming bool
}

// findings is what a leader reports about its shard. The lists are made by packIDs.
type findings struct {
	silent, behind, lagging string
	refusal                 string
	unchecked               bool // the shard is in doubt, and its worker has not responded since
	overdue                 bool // the lagging followers have had lagLimit to confirm their position
}

// followerProblems is the result of the latest checks of one shard.
type followerProblems struct {
	findings
	missed  []miss
	due     uint64        // a follower without this entry is lagging
	ends    []logEnd      // younger than lagLimit, oldest first
	graceTo time.Duration // lagLimit after the first check of the last doubt
}

// miss counts the consecutive checks that have found a follower inactive.
type miss struct {
	replica base.ReplicaID
	checks  int
}

// logEnd is the last index of a leader's log at a Boot time.
type logEnd struct {
	index uint64
	at    time.Duration
}

func (f *followers) of(id base.ShardID) findings {
	if k := f.known[id]; k != nil {
		return k.findings
	}
	return findings{}
}

func (f *followers) track(id base.ShardID) *followerProblems {
	if f.known == nil {
		f.known = make(map[base.ShardID]*followerProblems)
		f.urgent, f.absent = make(map[base.ShardID]bool), make(map[base.ShardID]bool)
	}
	if f.known[id] == nil {
		f.known[id] = &followerProblems{}
	}
	return f.known[id]
}

// forget drops what is known about a shard.
func (f *followers) forget(id base.ShardID) {
	delete(f.known, id)
	delete(f.urgent, id)
	delete(f.absent, id)
}

// doubt makes the followers of a shard confirm their position.
func (f *followers) doubt(id base.ShardID) {
	f.track(id).unchecked = true
	f.urgent[id] = true
}

// check reads the standing of the touched shards, of the next shards in turn, of those that need another check, and of all if a peer
// has returned. It returns the shards whose findings have changed.
func (f *followers) check(ctx context.Context, s replicaSource, led, touched []base.ShardID, now time.Duration) (changed []base.ShardID) {
	before := make(map[base.ShardID]findings)
	if f.setContacts(s.Contacts()) {
		for _, id := range led {
			before[id] = f.of(id)
			f.doubt(id)
		}
	}
	ask := touched
	for id := range f.absent {
		ask = append(ask, id)
		if len(ask) == len(touched)+mostAbsenceChecks {
			break
		}
	}
	ask = slices.AppendSeq(ask, maps.Keys(f.urgent))
	for range min(len(led), max(minFollowerChecks, len(led)/followerCycle)) {
		f.next = (f.next + 1) % len(led)
		ask = append(ask, led[f.next])
	}
	slices.Sort(ask)
	ask = slices.Compact(ask)
	ctx, cancel := context.WithTimeout(ctx, progressTimeout)
	defer cancel()
	f.confirming = false
	// A busy worker may miss the timeout. Its shards are then checked in a later report.
	standings := s.Standings(ctx, ask)
	for id, standing := range standings {
		if _, leads := slices.BinarySearch(led, id); !leads || len(standing.Progress) == 0 {
			continue
		}
		was := f.of(id)
		f.update(id, standing, now)
		if _, listed := before[id]; !listed && f.of(id) != was {
			before[id] = was
		}
	}
	f.confirming = f.confirming && max(len(ask), len(standings)) <= mostQuickChecks
	for id, was := range before {
		if f.of(id) != was {
			changed = append(changed, id)
		}
	}
	return changed
}

// setContacts reports whether a peer is new, has restarted, or is heard again.
func (f *followers) setContacts(contacts map[base.StoreID]cluster.Contact) (returned bool) {
	for id, c := range contacts {
		returned = returned || f.contacts[id] != c
	}
	f.contacts = contacts
	return returned
}

func (f *followers) contactsProto() *pb.Contacts {
	out := &pb.Contacts{Incarnations: make(map[uint64]uint64, len(f.contacts))}
	for id, c := range f.contacts {
		out.Incarnations[uint64(id)] = c.Incarnation
	}
	return out
}

// update records the standing of one shard.
func (f *followers) update(id base.ShardID, standing shard.Standing, now time.Duration) {
	last := uint64(0)
	for _, p := range standing.Progress {
		last = max(last, p.Match)
	}
	needsTracking := func(p shard.Progress) bool { return !p.Active || p.Match < last || p.PendingSnapshot != 0 }
	if f.known[id] == nil && standing.Refusal == "" && !slices.ContainsFunc(standing.Progress, needsTracking) {
		return
	}
	k := f.track(id)
	awaited := k.noteEnd(last, now)
	var silent, behind, lagging []base.ReplicaID
	var missed []miss
	urgent := standing.Refusal != ""
	for _, p := range standing.Progress {
		_, heard := f.contacts[p.Store]
		// Heartbeats use a separate connection, so a follower may respond to them and still never receive an append.
		if stuck := p.State == "probe" && p.Match < last; stuck || !p.Active {
			checks := k.missesOf(p.Replica) + 1
			missed = append(missed, miss{p.Replica, checks})
			urgent = urgent || heard
			if checks >= silentAfter {
				silent = append(silent, p.Replica)
			}
		}
		if p.PendingSnapshot != 0 {
			behind = append(behind, p.Replica)
			urgent = true
		}
		if !heard || p.Learner {
			continue
		}
		if p.Match < k.due {
			lagging = append(lagging, p.Replica)
		}
		urgent = urgent || p.Match < max(awaited, k.due)
	}
	if !urgent && len(missed) == 0 {
		f.forget(id)
		return
	}
	if !urgent {
		k.ends = nil // they would be outdated at the next check
	}
	include(f.urgent, id, urgent)
	include(f.absent, id, !urgent && len(silent) < len(missed))
	k.missed = missed
	k.findings = findings{
		silent: packIDs(silent), behind: packIDs(behind), lagging: packIDs(lagging), refusal: standing.Refusal,
		overdue: len(lagging) > 0 && now >= k.graceTo,
	}
	f.confirming = f.confirming || len(lagging) > 0 && k.graceTo-now > lagLimit-confirmWithin
}

// include adds a shard to a set, or removes it.
func include(set map[base.ShardID]bool, id base.ShardID, in bool) {
	if in {
		set[id] = true
	} else {
		delete(set, id)
	}
}

func (k *followerProblems) missesOf(id base.ReplicaID) int {
	for _, m := range k.missed {
		if m.replica == id {
			return m.checks
		}
	}
	return 0
}

// noteEnd records the end of the log and advances due. It returns the end at the previous check, or else the present one. Followers
// that have that entry need no further monitoring.
func (k *followerProblems) noteEnd(last uint64, now time.Duration) (awaited uint64) {
	if k.unchecked {
		k.due, k.ends, k.graceTo = last, nil, now+lagLimit
	}
	awaited = last
	if n := len(k.ends); n > 0 {
		awaited = k.ends[n-1].index
	}
	for len(k.ends) > 0 && now-k.ends[0].at >= lagLimit {
		k.due, k.ends = k.ends[0].index, k.ends[1:]
	}
	if last > k.due && (len(k.ends) == 0 || last > awaited) {
		k.ends = append(k.ends, logEnd{last, now})
	}
	return awaited
}

// toReport returns the findings of a leader, completed from its descriptor.
func (f *followers) toReport(s *shard.Summary) findings {
	x := f.of(s.Shard)
	if s.Desc == nil {
		return findings{}
	}
	if x.overdue && x.refusal == "" {
		lagging := unpackIDs(x.lagging)
		keepsUp := func(on base.StoreID) bool {
			r, _ := s.Desc.ReplicaOn(on)
			_, heard := f.contacts[on]
			return r.Replica == s.Replica || heard && !slices.Contains(lagging, uint64(r.Replica))
		}
		if !base.HasQuorum(s.Desc, keepsUp) {
			x.refusal = "its writes have waited for a quorum for over " + lagLimit.String() + "; check the disks and links of its nodes"
		}
	}
	if x.unchecked {
		var others []base.ReplicaID
		for _, r := range s.Desc.Replicas {
			if r.Replica != s.Replica {
				others = append(others, r.Replica)
			}
		}
		x.lagging = packIDs(others)
	}
	x.unchecked, x.overdue = false, false
	return x
}

// packIDs sorts ids and encodes them as a string, which keeps reportDetail comparable.
func packIDs(ids []base.ReplicaID) string {
	slices.Sort(ids)
	var b []byte
	for _, id := range ids {
		b = binary.BigEndian.AppendUint64(b, uint64(id))
	}
	return string(b)
}

func unpackIDs(s string) (out []uint64) {
	for b := []byte(s); len(b) >= 8; b = b[8:] {
		out = append(out, binary.BigEndian.Uint64(b))
	}
	return out
}
