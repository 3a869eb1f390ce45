package shardtest

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
)

// snapshotCommand runs the commands for Raft snapshots, and reports whether d is one of them. Snapshots are numbered from 1. One that
// Raft requests is read, offered and installed once the cluster is idle. After "withhold type=MsgSnap" it is only read, and the script
// takes the other steps.
//
//	truncate n=1 [key=b]                                 has a leader drop its log so far; with a key, by writing large values to it
//	snapshot n=1 to=2 [replica=n] [store=n] [unlisted]   reads one that Raft has not requested; the options falsify its header
//	offer id=1                                           asks the receiver, and stages the data if it accepts
//	install id=1 [cancelled] [files-lost]                has the receiver install it, even if it has not accepted
//	end id=1 [error=broken|corrupt|declined] [wait=3s]   tells the sender an outcome, whatever the receiver has done
//	progress n=1                                         how the leader feeds each follower
//	low-space n=2                                        tells a store that its disk is nearly full
func (sc *script) snapshotCommand(d *datadriven.TestData) bool {
	named := func() *snapshot { return sc.snapshots[number(sc.t, d, "id", 0)-1] }
	switch d.Cmd {
	case "truncate":
		sc.truncate(d)
	case "snapshot":
		sc.unrequestedSnapshot(d)
	case "offer":
		if snap := named(); sc.offer(snap) {
			sc.s.logf("%s: staged", snap)
		}
	case "install":
		ctx, cancel := context.WithCancel(context.Background())
		sc.t.Cleanup(cancel)
		if d.HasArg("cancelled") {
			cancel()
		}
		snap := named()
		if sc.stage(snap); d.HasArg("files-lost") {
			sc.must(snap.staging.Remove())
		}
		sc.install(ctx, snap)
	case "end":
		var wait time.Duration
		d.MaybeScanArgs(sc.t, "wait", &wait)
		snap := named()
		snap.finish(map[string]error{
			"broken": errors.New("the stream broke"), "corrupt": engine.ErrCorrupt, "declined": &shard.DeclinedError{Wait: wait},
		}[arg(d, "error")])
	case "progress":
		sc.progress(sc.node(d).store, sc.shardOf(d))
	case "low-space":
		sc.node(d).store.SetSpace(engine.SpaceLow, 0)
	default:
		return false
	}
	return true
}

// fillBytes is the size of the values that truncate writes, and the default limit of a shard's log.
const fillBytes = 4 << 10

func (sc *script) truncate(d *datadriven.TestData) {
	s, n, id := sc.s, sc.node(d), sc.shardOf(d)
	before, _ := n.store.Status(id)
	if d.HasArg("key") {
		s.trace.on = false
		for range 3 {
			s.submit(n, sc.route(d, newOp(wire.OpPut, id, arg(d, "key"), strings.Repeat("fill", fillBytes/4))), 0)
			s.settle()
		}
		s.trace.on = true
	}
	s.until("a shorter log", func() bool {
		st, _ := n.store.Status(id)
		return st.FirstIndex > before.LastIndex
	})
	s.logf("%s has dropped the log of %s up to %d", n.id, id, before.LastIndex)
}

func (sc *script) progress(store *shard.Store, id base.ShardID) {
	sc.s.report(fmt.Sprint("progress of ", id), func() (string, error) {
		all, err := store.Progress(context.Background(), id)
		var out []string
		for _, p := range all {
			out = append(out, fmt.Sprintf("%s %s", p.Store, p.State))
		}
		return strings.Join(out, ", "), err
	})
	sc.s.settle()
}

// snapshot is a Raft snapshot on its way from one store to another.
type snapshot struct {
	number   int
	req      shard.SnapshotRequest
	from, to *node
	meta     *engine.SnapshotMeta // nil until it is read
	chunks   []*engine.Chunk
	staging  *engine.Staging // at the receiver; nil if there is none
}

func (snap *snapshot) String() string { return fmt.Sprint("snapshot ", snap.number) }

// finish tells the sender the outcome, if its Raft has requested the snapshot.
func (snap *snapshot) finish(err error) {
	if snap.req.Done != nil {
		snap.req.Done(err)
	}
}

// Send implements shard.Snapshots.
func (ns nodeServices) Send(req shard.SnapshotRequest) { ns.sc.addSnapshot(ns.store, req) }

func (sc *script) addSnapshot(from base.StoreID, req shard.SnapshotRequest) *snapshot {
	snap := &snapshot{number: len(sc.snapshots) + 1, req: req, from: sc.s.node(from), to: sc.s.node(req.ToStore)}
	sc.snapshots = append(sc.snapshots, snap)
	return snap
}

// carrySnapshot starts the next snapshot that Raft has requested, and reports whether there was one.
func (sc *script) carrySnapshot() bool {
	for _, snap := range sc.snapshots {
		if snap.meta != nil || snap.from.store == nil {
			continue
		}
		sc.read(snap)
		if !sc.withholds(snap.from.id, snap.to.id, snap.req.Shard, "MsgSnap") && sc.offer(snap) {
			sc.install(context.Background(), snap)
		}
		return true
	}
	return false
}

func (sc *script) unrequestedSnapshot(d *datadriven.TestData) {
	n, to := sc.node(d), sc.nodes(d, "to")[0]
	st, _ := n.store.Status(sc.shardOf(d))
	receiver, _ := st.Desc.ReplicaOn(to.id)
	snap := sc.addSnapshot(n.id, shard.SnapshotRequest{Shard: st.Shard, From: st.Replica, To: receiver.Replica, ToStore: to.id, Term: st.Term})
	sc.read(snap)
	snap.meta.To = base.ReplicaID(number(sc.t, d, "replica", int(receiver.Replica)))
	snap.meta.ToStore = base.StoreID(number(sc.t, d, "store", int(to.id)))
	if d.HasArg("unlisted") {
		snap.meta.Applied.Conf.Learners = nil
	}
}

// read copies a view of the sender's replica into memory.
func (sc *script) read(snap *snapshot) {
	req := &snap.req
	v, err := snap.from.eng.OpenShardView(req.Shard)
	sc.must(err)
	defer func() { sc.must(v.Close()) }()
	m := &engine.SnapshotMeta{
		Shard: req.Shard, From: req.From, To: req.To, FromStore: snap.from.id, ToStore: req.ToStore, RaftTerm: req.Term,
		Desc: v.Desc(), Applied: v.Applied(), ApproxBytes: v.ApproxBytes(),
	}
	snap.meta = m
	if m.Applied.Index < req.Index || m.Applied.Conf.Equivalent(engine.ConfStateOf(m.Desc)) != nil {
		sc.t.Errorf("%s of %s has the applied state %+v; Raft was told index %d", snap, m.Desc, m.Applied, req.Index)
	}
	for key, more := []byte(nil), true; more; more = key != nil {
		var c *engine.Chunk
		c, key, err = v.Chunk(uint32(len(snap.chunks)), key, fillBytes)
		sc.must(err)
		if c != nil {
			snap.chunks = append(snap.chunks, c)
		}
	}
	note := ""
	if req.Recovery {
		note = ", a recovery"
	}
	sc.s.logf("%s: %s>%s t%d %s at index %d%s", snap, m.FromStore, m.ToStore, m.RaftTerm,
		describeReplica(m.Shard, m.To, m.Desc, m.Applied.Freeze), m.Applied.Index, note)
}

// offer stages a snapshot if its receiver accepts it, and reports whether it did.
func (sc *script) offer(snap *snapshot) bool {
	err := errDown
	if snap.to.store != nil {
		err = snap.to.store.AcceptSnapshot(snap.meta)
	}
	if err != nil {
		sc.ended(snap, err)
		return false
	}
	sc.stage(snap)
	return true
}

func (sc *script) stage(snap *snapshot) {
	if snap.staging != nil {
		return
	}
	var id [16]byte
	sc.stagings++
	binary.BigEndian.PutUint64(id[:], sc.stagings)
	st, err := snap.to.eng.NewStaging(snap.meta, id)
	sc.must(err)
	for _, c := range snap.chunks {
		sc.must(st.Add(c))
	}
	snap.staging = st
}

func (sc *script) install(ctx context.Context, snap *snapshot) {
	store, st := snap.to.store, snap.staging
	snap.staging = nil
	var err error
	sc.s.async(func() { err = store.InstallSnapshot(ctx, snap.meta, st) }, func() { sc.ended(snap, err) })
}

// ended traces the outcome of a snapshot at its receiver, and tells the sender.
func (sc *script) ended(snap *snapshot, err error) {
	declined, ok := errors.AsType[*shard.DeclinedError](err)
	switch {
	case err == nil:
		sc.s.logf("%s: done", snap)
	case !ok:
		sc.s.logf("%s: %s", snap, describeError(err))
	case declined.Wait == 0:
		sc.s.logf("%s: declined: %s", snap, readable(declined.Reason))
	default:
		sc.s.logf("%s: declined for %s: %s", snap, declined.Wait, readable(declined.Reason))
	}
	snap.finish(err)
}
