package shardtest

import (
	"cmp"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cockroachdb/datadriven"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
)

// clusterState is what a script needs for splits, merges and Raft snapshots.
type clusterState struct {
	isCluster       bool
	started         uint64                  // the timestamp of all sessions
	shown           map[base.StoreID]string // the replicas of each store, as last traced
	shards          []base.ShardID          // all that any store has had, in order
	metrics         map[base.StoreID]*prometheus.Registry
	merges          map[int]*merge
	outcomeRequests []outcomeRequest
	snapshots       []*snapshot
	stagings        uint64
	crashes         *crashRecord
}

// cluster ends the stores of the script so far, and starts new ones that have leases, send Raft snapshots and resolve merges.
//
// Their trace has no messages, unless a block asks for them. Instead, it lists a store's replicas whenever a pass has changed them:
//
//	n1 n2: s7[a,m) 1.2, s8[m,z) 1.2 frozen, s9/3 uninitialised
//
// Here n1 and n2 each have a replica of shard 7 for the keys from a up to m, at epoch 1.2. The first number of an epoch rises with each
// change of members, and the second, the version, with each split, merge or aborted merge. Replica 3 of shard 9 has no descriptor yet.
//
// The output must not depend on Raft's random election timeouts, which SHARDD_SEED varies.
func (sc *script) cluster(d *datadriven.TestData) {
	sc.end()
	*sc = script{t: sc.t, clusterState: clusterState{
		isCluster: true, started: wire.TimestampAt(time.Now()), shown: map[base.StoreID]string{},
		metrics: map[base.StoreID]*prometheus.Registry{}, merges: map[int]*merge{},
	}}
	logBytes := uint64(number(sc.t, d, "log-bytes", fillBytes))
	s := newSim(sc.t, seeds.One(sc.t), newObserver(sc.t), func(c *shard.Config) {
		c.CommitNotice, c.BusyBytes = -1, -1 // followers apply entries at once
		c.Compaction = shard.Compaction{MinBytes: logBytes, ShardCapBytes: logBytes}
		sc.connect(c)
	})
	sc.s = s
	s.leases, s.size = true, number(sc.t, d, "n", 3)
	for range s.size {
		s.add(engine.NewMemFS(), 0).filter = sc.filter
	}
	s.tick() // the stores begin to support each other's leases
	s.tick()
	s.afterPoll = sc.traceReplicas
	s.whenIdle = func() bool { return sc.carrySnapshot() || sc.resolveMerge() }
	s.trace.on, s.trace.terse = true, true
}

// connect gives a store what its node would.
func (sc *script) connect(c *shard.Config) {
	self, services := c.Store, nodeServices{sc, c.Store}
	c.Snapshots, c.Merges = services, services
	sc.metrics[self] = prometheus.NewRegistry()
	c.Registerer = sc.metrics[self]
	c.OnLeader = func(id base.ShardID, leader base.StoreID, term uint64) {
		sc.s.obs.leads(id, leader, term)
		if leader == self {
			sc.s.logf("%s leads %s in term %d", self, id, term)
		}
	}
	c.OnSplit = func(left *base.Descriptor, rights []*base.Descriptor, _ bool) {
		sc.s.logMessage("%s reports the split of %s from %s", self, describeRanges(rights...), left.Shard)
	}
	c.OnMerge = func(left *base.Descriptor, right base.ShardID) {
		sc.s.logMessage("%s reports the merge of %s into %s", self, right, describeRanges(left))
	}
	c.Fault = func(id base.ShardID, r base.ReplicaID, reason string) {
		sc.s.logf("%s stops %s: %s", self, base.ReplicaName(id, r), readable(reason))
	}
}

// nodeServices implements shard.Snapshots and shard.MergeAsker for one store. It queues their requests until the cluster is idle.
type nodeServices struct {
	sc    *script
	store base.StoreID
}

// traceReplicas traces the replicas of a store if they have changed.
func (sc *script) traceReplicas(n *node) {
	var all []string
	for _, sum := range n.store.Summaries() {
		all = append(all, describeReplica(sum.Shard, sum.Replica, sum.Desc, sum.Freeze))
		if sum.Faulted != "" {
			all[len(all)-1] += " stopped"
		}
		if at, known := slices.BinarySearch(sc.shards, sum.Shard); !known {
			sc.shards = slices.Insert(sc.shards, at, sum.Shard)
		}
	}
	if now := strings.Join(all, ", "); now != sc.shown[n.id] {
		sc.shown[n.id] = now
		sc.s.logf("%s: %s", n.id, cmp.Or(now, "no replicas"))
		sc.s.forgetRemoved(n)
	}
}

var storeLine = regexp.MustCompile(`^(n\d(?: n\d)*)(: .*)`)

// condense ends a block. It joins adjacent lines of the trace that say the same about different stores.
func (sc *script) condense(trace string) string {
	sc.s.trace.terse = true
	var out []string
	var last []string
	for line := range strings.SplitSeq(trace, "\n") {
		m := storeLine.FindStringSubmatch(line)
		if m != nil && last != nil && m[2] == last[2] && !strings.Contains(last[1], m[1]) {
			m[1] = last[1] + " " + m[1]
			out[len(out)-1] = m[1] + m[2]
		} else {
			out = append(out, line)
		}
		last = m
	}
	return strings.Join(out, "\n")
}

// describeDisk prints what an engine holds: replicas, tombstones, rows and staged files. With votes, it includes terms and votes.
func (sc *script) describeDisk(e *engine.Engine, votes bool) string {
	var parts []string
	for _, id := range sc.shards {
		mark, ok, err := e.ReplicaIDs(id)
		sc.must(err)
		switch {
		case !ok:
		case mark.ReplicaID != 0:
			parts = append(parts, sc.describeStored(e, id, votes))
		case mark.NextReplicaID == engine.MergedAway:
			parts = append(parts, fmt.Sprintf("%s merged away", id))
		default:
			parts = append(parts, fmt.Sprintf("%s removed below replica %d", id, mark.NextReplicaID))
		}
		if sessions := sc.describeSessions(e, id); sessions != "" {
			parts = append(parts, fmt.Sprintf("sessions of %s %s", id, sessions))
		}
	}
	var rows []string
	for _, r := range sc.rows(e) {
		rows = append(rows, r.text)
	}
	out := cmp.Or(strings.Join(parts, ", "), "no replicas") + "; " + cmp.Or(strings.Join(rows, " "), "no rows")
	if e.StagedBytes() > 0 {
		out += "; staged files"
	}
	return out
}

func (sc *script) describeStored(e *engine.Engine, id base.ShardID, votes bool) string {
	st, _, err := e.ReplicaState(id)
	sc.must(err)
	out := describeReplica(id, st.IDs.ReplicaID, st.Desc, st.Applied.Freeze)
	for _, m := range st.Applied.Merges {
		outcome := "aborted"
		if m.Committed {
			outcome = "committed"
		}
		out += fmt.Sprintf(" (merge %d %s)", m.ID, outcome)
	}
	if votes {
		out += fmt.Sprintf(" term %d vote %d", st.Hard.Term, st.Hard.Vote)
	}
	return out
}

// describeSessions prints the id and the last sequence number of each session of a shard.
func (sc *script) describeSessions(e *engine.Engine, id base.ShardID) (out string) {
	sessions, err := e.Sessions(id)
	sc.must(err)
	for _, s := range sessions {
		out += fmt.Sprintf("(%d,%d)", s.ID/wire.SlotsPerRecord, binary.BigEndian.Uint64(s.Data))
	}
	return out
}

type row struct {
	text    string
	version uint64
}

// rows returns all rows of an engine, whether or not a replica owns them. Values are cut to four bytes.
func (sc *script) rows(e *engine.Engine) (out []row) {
	it, err := e.NewIter(base.UserStart(), base.UserEnd(), false)
	sc.must(err)
	for ; it.Valid(); it.Next() {
		out = append(out, row{fmt.Sprintf("%s=%.4s", it.Key()[1:], it.Value()), it.Header().Version})
	}
	sc.must(errors.Join(it.Err(), it.Close()))
	return out
}

// crashRecord holds what a power loss would have left of a store's disk, before and after each write, sync and change of a directory.
type crashRecord struct {
	node *node

	mu    sync.Mutex
	disks []*engine.FS
}

// recordCrashes begins a record. It first syncs the store's disk, because applied writes are not synced until the next synced one.
func (sc *script) recordCrashes(n *node) {
	b := n.eng.NewBatch()
	defer b.Close()
	b.DeleteSession(sc.id, 0) // changes nothing, but an empty batch would cause no sync
	sc.must(n.eng.Commit(b, true))
	c, fs := &crashRecord{node: n}, n.fs
	sc.crashes = c
	fs.OnStep(func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.disks = append(c.disks, fs.CrashClone(50, int64(len(c.disks))))
	})
}

// crashStates opens the recorded disks, and traces each different state once. The last disk keeps only what is synced now.
func (sc *script) crashStates(votes bool) {
	n := sc.crashes.node
	n.fs.OnStep(func() {})
	var states []string
	for _, fs := range append(sc.crashes.disks, n.fs.CrashClone(0, 0)) {
		e, err := engine.Open(engine.Options{Dir: "data", FS: fs, ProbeInterval: -1})
		sc.must(err)
		_, err = e.LoadReplicas() // it checks that the records agree, and that no ranges overlap
		sc.must(err)
		states = append(states, sc.describeDisk(e, votes))
		sc.must(e.Close())
	}
	sc.s.logf("a crash of %s would have left one of:", n.id)
	for i, state := range states {
		if slices.Index(states, state) == i {
			sc.s.logf("  %s", state)
		}
	}
	if last := states[len(states)-1]; last != sc.describeDisk(n.eng, votes) {
		sc.s.logf("a crash now would go back to: %s", last)
	}
}

func describeReplica(id base.ShardID, replica base.ReplicaID, d *base.Descriptor, f *engine.Freeze) string {
	switch {
	case d == nil:
		return base.ReplicaName(id, replica) + " uninitialised"
	case f != nil:
		return describeRanges(d) + " frozen"
	}
	return describeRanges(d)
}

// describeRanges prints descriptors without their members.
func describeRanges(descs ...*base.Descriptor) string {
	var out []string
	for _, d := range descs {
		out = append(out, fmt.Sprintf("%s[%s,%s) %s", d.Shard, d.Start[1:], d.End[1:], d.Epoch))
	}
	return strings.Join(out, ", ")
}

// describeError prints an error, and whether its caller should try again.
func describeError(err error) string {
	if errors.Is(err, shard.ErrAmbiguousBoundary) {
		return "ambiguous"
	}
	refused, ok := errors.AsType[*shard.BoundaryError](err)
	switch {
	case !ok:
		return readable(err.Error())
	case refused.Retry:
		return "refused for now: " + readable(refused.Reason)
	}
	return "refused: " + readable(refused.Reason)
}

var hexKey = regexp.MustCompile(`\b02([67][0-9a-f])+\b`)

// readable replaces the routing keys in a text, which the store prints in hex, by the users' keys.
func readable(text string) string {
	return hexKey.ReplaceAllStringFunc(text, func(digits string) string {
		key, _ := hex.DecodeString(digits[2:]) // the pattern matches only pairs of hex digits
		return string(key)
	})
}
