package node

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/shard"
)

// An orphan is a replica that has missed its own removal and hears nothing from its group (I5). It asks the members of
// its own last descriptor, and those in the index. Proof of its removal is a descriptor that an initialised replica has
// applied, that does not list the orphan, and that gives out higher ids: this id can never be a member again. The index
// is no proof, nor is silence, nor a node that says it has no replica. A replica that is still listed stays. If it is
// faulted, it goes after it has been replaced.
//
// A shard that was merged into its neighbour has no members any more. It has left a mark on its stores, and one such mark
// is proof for all others. If the index does not have the shard, the orphan asks the nodes that have its range now, and
// then every node.

const (
	// orphanPause is the time between rounds, in report intervals, with a jitter of one half. orphanAsks is how many
	// orphans one round asks about. orphanPatience is the longest pause between two questions about one of them, in
	// rounds.
	orphanPause    = 2
	orphanAsks     = 32
	orphanPatience = 16
)

// orphanAsk remembers when to ask about an orphan again.
type orphanAsk struct {
	replica base.ReplicaID
	rounds  int // to wait still
	pause   int // after the next question
}

// orphans finds out whether replicas of this store are still members. Its fields are owned by the loop.
type orphans struct {
	m     *member
	asked map[base.ShardID]*orphanAsk
	said  string // what was last logged of lost quorums
}

func newOrphans(m *member) *orphans { return &orphans{m: m, asked: make(map[base.ShardID]*orphanAsk)} }

// run removes replicas of this store that are proved not to be members any more.
func (or *orphans) run(ctx context.Context) {
	for {
		every := orphanPause * or.m.n.cfg.Settings.ReportInterval
		pause(ctx, clock.InStep(every/2+rand.N(every), every/8))
		if ctx.Err() != nil {
			return
		}
		or.reconcile(ctx)
		or.logQuorums()
	}
}

// reconcile runs one round of questions about orphans.
func (or *orphans) reconcile(ctx context.Context) {
	asked, orphans := or.asked, or.m.store.Orphans()
	or.m.n.metrics.orphans.Set(float64(len(orphans)))
	listed := make(map[base.ShardID]bool, len(orphans))
	budget := orphanAsks
	for _, o := range orphans {
		listed[o.Shard] = true
		a := asked[o.Shard]
		if a == nil || a.replica != o.Replica {
			a = &orphanAsk{replica: o.Replica, pause: 1}
			asked[o.Shard] = a
		}
		if a.rounds > 0 {
			a.rounds--
			continue
		}
		if budget--; budget < 0 || ctx.Err() != nil {
			return // the others come first in a later round: these wait then
		}
		a.rounds, a.pause = a.pause, min(2*a.pause, orphanPatience)
		or.ask(ctx, o)
	}
	for id := range asked {
		if !listed[id] {
			delete(asked, id)
		}
	}
}

// ask looks for a proof of removal, and removes the replica if there is one.
func (or *orphans) ask(ctx context.Context, o shard.Orphan) {
	m := or.m
	ctx, cancel := context.WithTimeout(ctx, cluster.LeaderTimeout)
	defer cancel()
	proof := or.proofOfRemoval(ctx, o)
	name := base.ReplicaName(o.Shard, o.Replica)
	var err error
	switch {
	case proof.merged:
		err = m.store.RemoveMerged(ctx, o.Shard, o.Replica)
	case proof.desc != nil:
		err = m.store.RemoveReplica(ctx, o.Shard, o.Replica, proof.desc)
	default:
		m.n.metrics.orphanAsks.WithLabelValues("kept").Inc()
		or.removeFaultedVoter(ctx, o)
		return
	}
	if err != nil {
		m.n.metrics.orphanAsks.WithLabelValues("failed").Inc()
		m.log.Warn("remove replica that is no member any more", "replica", name, "proof", proof.String(), "err", err)
		return
	}
	m.n.metrics.orphanAsks.WithLabelValues("removed").Inc()
	m.log.Info("replica removed: it is no member any more", "replica", name, "was", o.Reason, "proof", proof.String(),
		"from", proof.from.String())
}

// proofOf is the proof that a replica is gone for good. The zero value proves nothing.
type proofOf struct {
	desc   *base.Descriptor // the shard's, without the replica
	merged bool             // the shard was merged away
	from   base.StoreID
}

func (p *proofOf) found() bool { return p.merged || p.desc != nil }

func (p *proofOf) String() string {
	if p.merged {
		return "merged away"
	}
	return p.desc.String()
}

// proofOfRemoval asks the nodes that may have a replica of the orphan's shard.
func (or *orphans) proofOfRemoval(ctx context.Context, o shard.Orphan) (p proofOf) {
	m := or.m
	asked := map[base.StoreID]bool{m.self: true}
	ask := func(at base.StoreID) {
		if asked[at] || p.found() || ctx.Err() != nil {
			return
		}
		asked[at] = true
		var err error
		if p, err = or.proofAt(ctx, at, o); err != nil {
			m.log.Debug("ask about replica without leader", "replica", base.ReplicaName(o.Shard, o.Replica),
				"node", at.String(), "err", err)
		}
	}
	members := func(d *base.Descriptor) {
		if d != nil {
			for _, r := range d.Replicas {
				ask(r.Store)
			}
		}
	}
	if members(o.Desc); p.found() {
		return p
	}
	if o.Shard == base.MetaShard {
		members(m.meta.Desc())
		return p
	}
	own, owner, err := or.indexedDescs(ctx, o)
	if members(own); p.found() || own != nil {
		return p
	}
	if status.Code(err) != codes.NotFound {
		m.log.Debug("find members of an orphan", "replica", base.ReplicaName(o.Shard, o.Replica), "err", err)
		return p
	}
	members(owner)
	for at := range m.addresses.All() {
		ask(at)
	}
	return p
}

// indexedDescs looks up two shards in the index: that of the orphan, nil with codes.NotFound if it is not there, and the
// one that has the start of its range now, nil if the orphan has no range.
func (or *orphans) indexedDescs(ctx context.Context, o shard.Orphan) (own, owner *base.Descriptor, err error) {
	if o.Desc != nil {
		shards, err := or.m.dir.Lookup(ctx, o.Desc.Start, 1, false)
		if err != nil {
			return nil, nil, err
		}
		if len(shards) > 0 {
			owner = shards[0].Desc
		}
		if owner != nil && owner.Shard == o.Shard {
			return owner, owner, nil
		}
	}
	own, err = or.m.routes.FindInIndex(ctx, o.Shard)
	return own, owner, err
}

// proofAt asks one node for a proof.
func (or *orphans) proofAt(ctx context.Context, at base.StoreID, o shard.Orphan) (proofOf, error) {
	resp, err := or.m.askReplica(ctx, at, o.Shard)
	if resp != nil && base.ReplicaID(resp.MarkNextReplicaId) == engine.MergedAway {
		return proofOf{merged: true, from: at}, nil
	}
	if err != nil {
		return proofOf{}, err
	}
	d, err := descriptorOf(at, resp)
	if err != nil {
		return proofOf{}, err
	}
	if !provesRemoval(d, o) {
		return proofOf{}, nil
	}
	return proofOf{desc: d, from: at}, nil
}

// provesRemoval says whether an applied descriptor proves that an orphan is no member and never will be.
func provesRemoval(d *base.Descriptor, o shard.Orphan) bool {
	_, listed := d.Replica(o.Replica)
	return d.Shard == o.Shard && !listed && d.NextReplicaID > o.Replica
}

// errNoDescriptor says that a replica has applied nothing yet.
var errNoDescriptor = errors.New("the replica there is uninitialised")

func descriptorOf(at base.StoreID, resp *pb.ReplicaResponse) (*base.Descriptor, error) {
	if len(resp.Descriptor_) == 0 {
		return nil, errNoDescriptor
	}
	d, _, err := base.DecodeDescriptor(resp.Descriptor_)
	if err != nil {
		return nil, status.Errorf(codes.DataLoss, "descriptor from %s: %v", at, err)
	}
	return d, nil
}

// A shard may have no quorum although its nodes run, because a faulted replica does not vote, and only a leader can
// replace it. If one of two voters is faulted, the other goes on alone, since every quorum had it. With more voters, only
// the faulted ones may have some acknowledged writes. A person then has to decide, and the log names the command for
// that.

// removeFaultedVoter makes the local replica the only voter if the other one of two voters is faulted.
func (or *orphans) removeFaultedVoter(ctx context.Context, o shard.Orphan) {
	m := or.m
	st, ok := m.store.Status(o.Shard)
	if !ok || o.Desc == nil || st.Replica != o.Replica || st.Faulted != "" || st.Leads || st.Leader != 0 || st.Freeze != nil {
		return
	}
	var self, other *base.ReplicaDesc
	for i := range o.Desc.Replicas {
		switch r := &o.Desc.Replicas[i]; {
		case r.Role == base.RoleLearner:
		case r.Replica == o.Replica && r.Role == base.RoleVoter:
			self = r
		case other == nil && r.Role == base.RoleVoter:
			other = r
		default:
			return
		}
	}
	if self == nil || other == nil {
		return
	}
	resp, err := m.askReplica(ctx, other.Store, o.Shard)
	if err != nil || !isFaulted(resp.Status, other.Replica) {
		return
	}
	d := o.Desc.Clone()
	d.Replicas = []base.ReplicaDesc{*self}
	d.Epoch.ConfVer++
	d.Epoch.Version++
	name := base.ReplicaName(o.Shard, o.Replica)
	if err := m.store.GoAlone(ctx, o.Replica, d, o.Desc.Epoch.Version, resp.Status.Term+1); err != nil {
		m.log.Info("cannot go on alone yet", "replica", name, "err", err)
		return
	}
	if d.Shard == base.MetaShard {
		m.meta.Learn(d)
	}
	m.log.Warn("one of two voters goes on alone: the other one is faulted; every quorum had this one, so nothing is lost",
		"replica", name, "faulted", other.Store.String(), "reason", resp.Status.Faulted)
	line := placement.LifeEvent{
		UnixMS: uint64(m.clock.Wall().UnixMilli()), Kind: placement.LifeRecovered,
		Detail: fmt.Sprintf("at %s: nothing is lost, the other one of two voters was faulted", m.self),
	}
	if err := m.dir.AddRecovered(ctx, map[base.ShardID][]placement.LifeEvent{o.Shard: {line}}); err != nil {
		m.log.Debug("cannot write a line for the life of a shard", "shard", o.Shard.String(), "err", err) // for people only
	}
}

// isFaulted reports whether the other voter has stopped for good and has nothing that this one lacks. A replica that is
// kept aside may have more, so a person decides about it.
func isFaulted(st *pb.ReplicaStatus, id base.ReplicaID) bool {
	return st != nil && st.Faulted != "" && !base.IsKeptAside(st.Faulted) && base.ReplicaID(st.ReplicaId) == id
}

// checkQuorums returns an error with the remedy if shards with a replica here cannot elect a leader.
func (or *orphans) checkQuorums() error {
	m := or.m
	heard := m.reachability.LivePeers()
	if heard == nil {
		return nil // it is not known who is there
	}
	silent := map[base.StoreID]bool{}
	var lost []string
	faulted := 0
	for _, o := range m.store.Orphans() {
		if o.Desc == nil {
			continue
		}
		st, ok := m.store.Status(o.Shard)
		if !ok || st.Leads || st.Leader != 0 && st.Faulted == "" {
			continue
		}
		voters, live := 0, 0
		var gone []base.StoreID
		for _, r := range o.Desc.Replicas {
			if r.Role == base.RoleLearner {
				continue
			}
			voters++
			switch {
			case !heard[r.Store]:
				gone = append(gone, r.Store)
			case r.Store != m.self || st.Faulted == "":
				live++
			}
		}
		if live > voters/2 || len(gone) == 0 {
			continue
		}
		lost = append(lost, o.Shard.String())
		if st.Faulted != "" {
			faulted++
		}
		for _, s := range gone {
			silent[s] = true
		}
	}
	if len(lost) == 0 {
		return nil
	}
	var names []string
	for s := range silent {
		names = append(names, s.String())
	}
	slices.Sort(names)
	what := strings.Join(lost[:min(len(lost), 3)], ", ")
	if n := len(lost) - 3; n > 0 {
		what += fmt.Sprintf(" and %d more", n)
	}
	if faulted > 0 {
		what += fmt.Sprintf(" (%d with a faulted replica here)", faulted)
	}
	return fmt.Errorf("no quorum for %s: %s cannot be heard. Start what is down; if it is lost for ever: "+
		"shardctl unsafe recover-quorum --failed %s --dry-run", what, strings.Join(names, " and "), strings.Join(names, ","))
}

// logQuorums logs the result of checkQuorums when it changes.
func (or *orphans) logQuorums() {
	said := ""
	if err := or.checkQuorums(); err != nil {
		if said = err.Error(); said != or.said {
			or.m.log.Error("shards cannot elect leaders", "why", err)
		}
	}
	or.said = said
}
