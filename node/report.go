package node

import (
	"context"
	"encoding/binary"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync/atomic"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/shard"
)

// In each interval a node reports to the leader of the meta shard what its store holds. If it does not know the leader,
// it sends an empty report to one node after the other. The answer names the leader and the place of the meta shard. The
// receiver's side is in report_receive.go.

// sentReports is the memory of the report loop. A report contains the replicas that have changed, and those that the
// leader does not fully know yet. All others are as they were.
type sentReports struct {
	held     holdings
	answered map[base.ShardID]*replicaReport // the last answered report of each replica
	// open has the replicas that the leader may not know exactly. The value is true if a report about the replica had no
	// answer: the leader may have it or not.
	open   map[base.ShardID]bool
	full   bool   // the next report is to be full
	number uint64 // of the last report
	to     base.StoreID
	turn   int            // places asked without knowing the leader
	look   []base.ShardID // replicas that will be looked at in turn although they have not changed
	// skipped is the Boot time at which changes were last dropped.
	skipped time.Duration
}

// reporter reports to the leader of the meta shard, and takes what that says in its answers.
type reporter struct {
	m    *member
	wake chan struct{} // capacity 1: a change should not wait for the next interval
	// unfit has the stores that should get no leaderships, according to the meta leader; nil: none.
	unfit atomic.Pointer[map[base.StoreID]bool]
	cpu   cpuMeter

	// Owned by the report loop.
	sent      sentReports
	followers followers
}

func newReporter(m *member) *reporter { return &reporter{m: m, wake: make(chan struct{}, 1)} }

// firstReports is the pause between reports until the first is answered.
const firstReports = 50 * time.Millisecond

// run sends a report to the meta leader in each interval, and learns the addresses of the other nodes.
func (rp *reporter) run(ctx context.Context) {
	m := rp.m
	rp.sent.full = true
	var last string
	for {
		pause := m.n.cfg.Settings.ReportInterval
		err := rp.report(ctx)
		if ctx.Err() != nil {
			return
		}
		if err == nil {
			m.meta.NoteReport()
			m.n.metrics.reports.WithLabelValues("answered").Inc()
			last = ""
		} else {
			m.n.metrics.reports.WithLabelValues("failed").Inc()
			if m.meta.LastReport() == 0 || m.meta.Leader() == 0 {
				pause = min(pause, firstReports)
			} else if err.Error() != last {
				last = err.Error()
				m.log.Warn("report to the meta shard's leader", "err", err)
			}
		}
		if d, ok := m.store.Descriptor(base.MetaShard); ok {
			m.meta.Learn(d)
		}
		m.n.setHealth(m.n.checks.Ready() == nil)
		if !rp.await(ctx, pause) {
			return
		}
	}
}

// reportGap is the least time between two reports. Changes within it share one.
const reportGap = 5 * time.Millisecond

// sendNow has the next report sent at once.
func (rp *reporter) sendNow() {
	poke(rp.wake)
}

// await waits until the next report is due, or until a change wakes it. It returns false if ctx has ended.
func (rp *reporter) await(ctx context.Context, interval time.Duration) bool {
	gap, began := min(reportGap, interval), time.Now()
	t := time.NewTimer(max(gap, clock.UntilAligned(interval)))
	defer t.Stop()
	select {
	case <-t.C:
	case <-rp.wake:
		pause(ctx, gap-time.Since(began))
		select {
		case <-rp.wake: // what has happened meanwhile shares the report
		default:
		}
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// report sends one report and applies the answer.
func (rp *reporter) report(ctx context.Context) error {
	m := rp.m
	lead := m.meta.Leader()
	if lead == 0 {
		var err error
		if lead, err = rp.findMetaLeader(ctx); err != nil {
			rp.sent.dropChanges(m.store, m.clock.Boot())
			return err
		}
	}
	s := &rp.sent
	if lead != s.to {
		s.to, s.full = lead, true
	}
	req := rp.nodeReport(0, 0)
	answered := rp.addReplicas(ctx, m.store, req)
	addr, _ := m.addresses.Addr(lead)
	resp, err := rp.send(ctx, cluster.NodeAddr{ID: lead, Addr: addr}, req)
	if err != nil {
		return err
	}
	answered()
	s.full = resp.WantFull
	rp.setUnfitStores(resp.Unfit)
	m.fences.Learn(resp.Fenced)
	m.applySplitSettings(resp.SplitBytes, resp.SplitRequests)
	m.applyDrainMode(resp.Draining)
	return nil
}

// setUnfitStores keeps the list of stores that should get no leaderships.
func (rp *reporter) setUnfitStores(ids []uint64) {
	unfit := make(map[base.StoreID]bool, len(ids))
	for _, id := range ids {
		unfit[base.StoreID(id)] = true
	}
	rp.unfit.Store(&unfit)
}

// mayLead is shard.Config.MayLead.
func (rp *reporter) mayLead(id base.StoreID) bool {
	unfit := rp.unfit.Load()
	return unfit == nil || !(*unfit)[id]
}

// findMetaLeader asks the next place for the leader of the meta shard, with a report that says nothing of replicas.
func (rp *reporter) findMetaLeader(ctx context.Context) (base.StoreID, error) {
	m := rp.m
	places := m.meta.Candidates()
	p := places[rp.sent.turn%len(places)]
	req := rp.nodeReport(m.store.Counts())
	if _, err := rp.send(ctx, p, req); err != nil {
		return 0, err
	}
	rp.sent.full = true // that was no report that deltas could build on
	if lead := m.meta.Leader(); lead != 0 {
		return lead, nil
	}
	return m.meta.Hint(), nil
}

// send sends a report to a node, and learns from the answer where the meta shard is. It fails unless the receiver leads
// the meta shard.
func (rp *reporter) send(ctx context.Context, p cluster.NodeAddr, req *pb.ReportRequest) (*pb.ReportResponse, error) {
	m := rp.m
	ctx, cancel := context.WithTimeout(ctx, cluster.CallTimeout)
	defer cancel()
	var resp *pb.ReportResponse
	var err error
	switch {
	case p.ID == m.self:
		resp, err = m.reports.receive(ctx, req)
	case p.Addr == "":
		err = fmt.Errorf("address of %s is unknown", p.ID)
	default:
		var c pb.InternalServiceClient
		if c, err = m.peers.InternalAt(p); err == nil {
			resp, err = c.Report(ctx, req)
		}
	}
	who := p.Addr
	if p.ID != 0 {
		who = p.ID.String()
	}
	if err != nil {
		m.fences.ExitIfRemoved(err)
		rp.sent.turn++
		m.meta.DropHint(p.ID)
		return nil, fmt.Errorf("report to %s: %w", who, err)
	}
	if err := m.upgrader.Learn(resp.Versions); err != nil {
		return nil, err
	}
	m.n.auth.Receive(resp.Access)
	if p.ID != m.self {
		m.addresses.NoteContact()
	}
	m.peers.LearnAddresses(resp.Addresses)
	if len(resp.MetaDescriptor) > 0 {
		d, _, err := base.DecodeDescriptor(resp.MetaDescriptor)
		if err != nil {
			return nil, fmt.Errorf("answer to the report to %s: %w", who, err)
		}
		m.meta.Learn(d)
	}
	if resp.NotLeader {
		rp.sent.turn++
		// A node that names itself, or this node, gives no useful hint.
		if hint := base.StoreID(resp.Leader); hint != p.ID && hint != m.self {
			m.meta.SetHint(base.StoreID(resp.Leader))
		} else {
			m.meta.DropHint(p.ID)
		}
		return nil, fmt.Errorf("report to %s: it does not lead the meta shard", who)
	}
	m.meta.SetHint(base.StoreID(resp.Leader))
	return resp, nil
}

// nodeReport is a report of the node itself, with the next number.
func (rp *reporter) nodeReport(replicas, leaders int) *pb.ReportRequest {
	m := rp.m
	free, disk := m.n.eng.DiskStats()
	_, _, low, _ := m.n.eng.Space()
	rp.sent.number++
	req := &pb.ReportRequest{
		ClusterId: m.cluster[:], NodeId: uint64(m.self), Incarnation: m.incarnation,
		Number: rp.sent.number, Address: m.n.addr, Name: m.n.cfg.Name,
		HttpAddress: m.n.publicHTTP(), Labels: m.n.cfg.Labels, Version: m.n.cfg.Version,
		DiskBytes: disk, GoHeapBytes: heapBytes(), DiskFreeBytes: free, DiskLevel: m.n.diskLevel(),
		ReplicaCount: uint32(replicas), LeaderCount: uint32(leaders),
		Versions: m.n.versions.Message(), DiskCapacityBytes: m.n.eng.DiskCapacity(), DiskLowBytes: low,
		CpuMillis: rp.cpu.millis(m.clock.Boot()), Slow: m.weakness(), Tls: m.n.secure.status(),
	}
	m.access.AddToReport(req)
	req.Unhealthy = m.n.checks.Unfit()
	return req
}

// lookTurn is how many unchanged replicas a report looks at, to find changes that the store did not announce.
const lookTurn = 16

// replicaSource is the part of shard.Store that reports are made of.
type replicaSource interface {
	Changed() ([]shard.Summary, []base.ShardID)
	Summaries() []shard.Summary
	Summary(base.ShardID) (shard.Summary, bool)
	ProgressOf(context.Context, []base.ShardID) map[base.ShardID][]shard.Progress
}

// addReplicas adds the replicas to a report. The caller calls answered once the receiver has answered.
func (rp *reporter) addReplicas(ctx context.Context, from replicaSource, req *pb.ReportRequest) (answered func()) {
	s, boot := &rp.sent, rp.m.clock.Boot()
	sums, gone := from.Changed()
	if s.full {
		sums, gone = from.Summaries(), nil
		s.held, s.open, s.look = holdings{}, nil, nil
	}
	s.held.init()
	if s.open == nil {
		s.open = make(map[base.ShardID]bool)
	}
	looked := make(map[base.ShardID]bool, len(sums))
	for i := range sums {
		looked[sums[i].Shard] = true
		s.held.lead(&sums[i])
	}
	// These have no change of their own, but: a follower has changed, the leader does not know all about them, or it is
	// their turn.
	again := append(rp.followers.look(ctx, from, s.held.ledShards()), s.nextTurn()...)
	for id := range s.open {
		again = append(again, id)
	}
	for _, id := range again {
		if looked[id] || s.held.all[id] == nil {
			continue
		}
		looked[id] = true
		if sum, ok := from.Summary(id); ok {
			sums = append(sums, sum)
			s.held.lead(&sum)
		} else {
			gone = append(gone, id)
		}
	}
	telling := make(map[base.ShardID]*replicaReport)
	var replicas []*pb.ReplicaReport
	for i := range sums {
		sum := &sums[i]
		r := rp.reportOf(sum, boot)
		unsure := s.open[sum.Shard]
		delete(s.open, sum.Shard)
		old := s.answered[sum.Shard]
		tell := s.full || old == nil || unsure || r.worthTelling(old)
		if !tell && r.equal(old) {
			r = old // kept once
		}
		s.held.put(sum, r)
		switch {
		case tell:
			telling[sum.Shard] = r
			s.open[sum.Shard] = true
			replicas = append(replicas, r.proto(sum.Shard, sum.Desc))
		case r.size != old.size || r.put != old.put:
			s.open[sum.Shard] = false
		}
	}
	for _, id := range gone {
		s.held.drop(id)
		s.open[id] = s.open[id] || s.answered[id] != nil
	}
	full := s.full
	var removed []base.ShardID
	for id := range s.open {
		if s.held.all[id] == nil {
			removed = append(removed, id)
		}
	}
	req.Full, req.Replicas = full, replicas
	req.ReplicaCount, req.LeaderCount = uint32(s.held.replicas), uint32(s.held.leaders)
	req.Digest, req.Load = s.held.digest.Sum(), loadProto(s.held.load())
	for _, id := range removed {
		if s.open[id] && !full {
			req.Removed = append(req.Removed, uint64(id))
		}
	}
	return func() {
		if full || s.answered == nil {
			s.answered = make(map[base.ShardID]*replicaReport, len(telling))
		}
		for id, r := range telling {
			s.answered[id] = r
			delete(s.open, id)
		}
		for _, id := range removed {
			delete(s.answered, id)
			delete(s.open, id)
		}
		if len(s.open) == 0 {
			s.open = nil // a map keeps the size that it once had
		}
	}
}

// nextTurn returns the next replicas to look at.
func (s *sentReports) nextTurn() []base.ShardID {
	if len(s.look) == 0 {
		s.look = slices.Collect(maps.Keys(s.held.all))
	}
	turn := s.look[:min(lookTurn, len(s.look))]
	s.look = s.look[len(turn):]
	return turn
}

// skipEach is how often changes are dropped while no leader takes reports.
const skipEach = time.Second

// dropChanges keeps the changes in the store from piling up while no leader takes reports. The next report is a full one.
func (s *sentReports) dropChanges(from replicaSource, now time.Duration) {
	if now-s.skipped < skipEach {
		return
	}
	s.skipped, s.full = now, true
	from.Changed()
}

// Not every change of a replica is worth a report. Changes of identity, epoch, leadership, faults and freezes are sent at
// once. Sizes and rates change all the time, so they are sent only after they have changed by a good part. An idle shard,
// and one under steady load, cause no reports. A size that has come to rest is sent exactly after a while.
//
// The digest covers the first kind. If it shows that the receiver has lost or mistaken something, the receiver asks for a
// full report.

const (
	// sizeStep and loadStep say by which part a size or a rate must have changed to be sent: a sixteenth, and a quarter.
	sizeStep = 16
	loadStep = 4
	// sizeRest is the time after which a smaller change of a size is sent too.
	sizeRest = 30 * time.Second
	// loadFloor is the rate of requests below which a rate counts as none, and loadBytes that of bytes.
	loadFloor = 1
	loadBytes = 1 << 10
)

// replicaReport is what this store reports of one replica. The store keeps one or two of these for each replica. What few
// replicas have is therefore in detail.
type replicaReport struct {
	replica              base.ReplicaID
	epoch                base.Epoch
	term                 uint64
	put, size            uint64
	at                   time.Duration // Boot time
	leads, uninitialised bool
	detail               *reportDetail // nil: all zero
}

type reportDetail struct {
	load           shard.Load
	faulted        string
	into           base.ShardID // frozen for a merge into it
	merge          uint64
	hot, split     string // routing keys
	silent, behind string // replica ids, 8 bytes each, ascending
}

// details returns the detail, also of nil.
func (r *replicaReport) details() reportDetail {
	if r == nil || r.detail == nil {
		return reportDetail{}
	}
	return *r.detail
}

// equal reports whether r and old differ in nothing but the time.
func (r *replicaReport) equal(old *replicaReport) bool {
	a, b := *r, *old
	a.at, a.detail, b.at, b.detail = 0, nil, 0, nil
	return a == b && r.details() == old.details()
}

// reportOf returns the report of one replica.
func (rp *reporter) reportOf(s *shard.Summary, now time.Duration) *replicaReport {
	r := &replicaReport{
		replica: s.Replica, leads: s.Leads, term: s.Term, uninitialised: s.Desc == nil, put: s.Stats.PutBytes,
		size: s.SizeBytes, at: now,
	}
	if s.Desc != nil {
		r.epoch = s.Desc.Epoch
	}
	d := reportDetail{faulted: s.Faulted}
	if f := s.Freeze; f != nil {
		d.into, d.merge = f.Into, f.ID
	}
	if s.Leads {
		d.load, d.hot, d.split = quietLoad(s.Load), string(s.HotKey), string(s.LoadSplitKey)
		d.silent, d.behind = rp.followers.of(s.Shard)
	}
	if d != (reportDetail{}) {
		r.detail = &d
	}
	return r
}

// quietLoad returns a load without rates that are next to nothing.
func quietLoad(l shard.Load) shard.Load {
	if l.Requests() < loadFloor {
		l.Reads, l.Writes = 0, 0
	}
	if l.Bytes() < loadBytes {
		l.ReadBytes, l.WriteBytes = 0, 0
	}
	if l.Requests() == 0 {
		l.CPUMicros = 0
	}
	return l
}

// worthTelling reports whether r should be sent to a leader that knows old.
func (r *replicaReport) worthTelling(old *replicaReport) bool {
	differs := func(a, b uint64) bool { return max(a, b)-min(a, b) > max(a, b)/sizeStep }
	rate := func(a, b float64) bool { return math.Abs(a-b) > max(a, b)/loadStep }
	now, was := r.details(), old.details()
	if differs(r.size, old.size) || differs(r.put, old.put) || rate(now.load.Requests(), was.load.Requests()) ||
		rate(now.load.Bytes(), was.load.Bytes()) || rate(now.load.CPUMicros, was.load.CPUMicros) {
		return true
	}
	// Every other change is sent.
	a, b := *r, *old
	a.put, a.size, a.at, a.detail = b.put, b.size, b.at, b.detail
	now.load = was.load
	if a != b || now != was {
		return true
	}
	return (r.size != old.size || r.put != old.put) && r.at-old.at >= sizeRest
}

func (r *replicaReport) proto(id base.ShardID, d *base.Descriptor) *pb.ReplicaReport {
	more := r.details()
	out := &pb.ReplicaReport{
		ShardId: uint64(id), ReplicaId: uint64(r.replica), Leads: r.leads, Term: r.term, PutBytes: r.put,
		Faulted: more.faulted, SizeBytes: r.size, MergingInto: uint64(more.into), MergeId: more.merge,
		Silent: unpackIDs(more.silent), Behind: unpackIDs(more.behind), Uninitialised: r.uninitialised,
	}
	if d != nil {
		out.Descriptor_ = d.Append(nil)
	}
	if more.hot != "" {
		out.HotKey = []byte(more.hot)
	}
	if more.split != "" {
		out.LoadSplitKey = []byte(more.split)
	}
	if more.load != (shard.Load{}) {
		out.Load = loadProto(more.load)
	}
	return out
}

func loadProto(l shard.Load) *pb.Load {
	return &pb.Load{
		Reads: l.Reads, Writes: l.Writes, ReadBytes: l.ReadBytes, WriteBytes: l.WriteBytes, CpuMicros: l.CPUMicros,
	}
}

// digested is the part that the digest of the store covers.
func (r *replicaReport) digested(id base.ShardID) *plan.ReplicaReport {
	more := r.details()
	out := &plan.ReplicaReport{
		Shard: id, Replica: r.replica, Leads: r.leads, Faulted: more.faulted, Uninitialised: r.uninitialised,
		MergeID: more.merge,
	}
	if !r.uninitialised {
		out.Desc = &base.Descriptor{Epoch: r.epoch}
	}
	return out
}

// followers has what the leaders on this store know of their followers. It belongs to the report loop.
type followers struct {
	next  int // where the turn stands
	known map[base.ShardID]*followerLooks
}

// followerLooks is the result of the last looks at the followers of one shard.
type followerLooks struct {
	missed map[base.ReplicaID]int // looks in a row at which it had not answered
	silent string
	behind string
}

const (
	// followTurn is how many shards a report looks at, at least. It looks at more if all shards would otherwise need more
	// than followAll reports. If a look has found something, every report looks at that shard again.
	followTurn = 32
	followAll  = 120
	// followMissed is how many looks in a row must find a follower silent. One is not enough, because raft forgets at
	// each election time-out who has answered.
	followMissed = 5
	followLook   = 50 * time.Millisecond
)

func (f *followers) of(id base.ShardID) (silent, behind string) {
	if k := f.known[id]; k != nil {
		return k.silent, k.behind
	}
	return "", ""
}

// look asks the next of the shards that this store leads, and those with a known problem, for the progress of their
// followers. It returns the shards whose followers have changed.
func (f *followers) look(ctx context.Context, s replicaSource, led []base.ShardID) (news []base.ShardID) {
	if f.known == nil {
		f.known = make(map[base.ShardID]*followerLooks)
	}
	ask := make(map[base.ShardID]bool)
	for id, k := range f.known {
		if _, ok := slices.BinarySearch(led, id); ok {
			ask[id] = true
		} else {
			delete(f.known, id)
			if k.silent+k.behind != "" {
				news = append(news, id)
			}
		}
	}
	for range min(len(led), max(followTurn, len(led)/followAll)) {
		f.next = (f.next + 1) % len(led)
		ask[led[f.next]] = true
	}
	look, cancel := context.WithTimeout(ctx, followLook)
	defer cancel()
	// A busy worker does not answer: another time.
	for id, ps := range s.ProgressOf(look, slices.Collect(maps.Keys(ask))) {
		silent, behind := f.of(id)
		f.take(id, ps)
		if a, b := f.of(id); a != silent || b != behind {
			news = append(news, id)
		}
	}
	return news
}

// take takes the progress of a shard in.
func (f *followers) take(id base.ShardID, ps []shard.Progress) {
	k := f.known[id]
	if k == nil {
		k = &followerLooks{missed: make(map[base.ReplicaID]int)}
	}
	var silent, behind []base.ReplicaID
	missed := make(map[base.ReplicaID]int)
	last := uint64(0)
	for _, p := range ps {
		last = max(last, p.Match)
	}
	for _, p := range ps {
		// Heartbeats have a connection of their own: a follower may answer them, and never an append.
		if deaf := p.State == "probe" && p.Match < last; deaf || !p.Active {
			missed[p.Replica] = k.missed[p.Replica] + 1
			if missed[p.Replica] >= followMissed {
				silent = append(silent, p.Replica)
			}
		}
		if p.PendingSnapshot != 0 {
			behind = append(behind, p.Replica)
		}
	}
	if len(missed) == 0 && len(behind) == 0 {
		delete(f.known, id)
		return
	}
	k.missed, k.silent, k.behind = missed, packIDs(silent), packIDs(behind)
	f.known[id] = k
}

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

// holdings has the sums over the replicas of this store, and follows each change. It belongs to the report loop.
//
// INVARIANT(sums): digest, replicas and leaders are those of all, and loads holds the load of each leader that has one.
type holdings struct {
	all               map[base.ShardID]*replicaReport
	digest            plan.Digest
	replicas, leaders int // initialised ones
	loads             map[base.ShardID]shard.Load

	led    map[base.ShardID]bool // whose followers are looked at
	sorted []base.ShardID        // led, ascending, unless it is stale
	stale  bool
}

// A rate below these has faded. Its shard may not update it any more.
const (
	fadedRequests = 0.01
	fadedBytes    = 10
)

func (h *holdings) init() {
	if h.all == nil {
		h.all = make(map[base.ShardID]*replicaReport)
		h.loads = make(map[base.ShardID]shard.Load)
		h.led = make(map[base.ShardID]bool)
	}
}

// lead notes whether the followers of a shard are to be looked at.
func (h *holdings) lead(s *shard.Summary) {
	h.setLed(s.Shard, s.Leads && s.Faulted == "" && s.Desc != nil && len(s.Desc.Replicas) > 1)
}

func (h *holdings) setLed(id base.ShardID, led bool) {
	if h.led[id] == led {
		return
	}
	h.stale = true
	if led {
		h.led[id] = true
	} else {
		delete(h.led, id)
	}
}

// ledShards returns the shards whose followers are looked at, ascending.
func (h *holdings) ledShards() []base.ShardID {
	if h.stale {
		h.stale = false
		h.sorted = h.sorted[:0]
		for id := range h.led {
			h.sorted = append(h.sorted, id)
		}
		slices.Sort(h.sorted)
	}
	return h.sorted
}

// put replaces what is known of a replica by r.
func (h *holdings) put(s *shard.Summary, r *replicaReport) {
	h.count(s.Shard, -1)
	h.all[s.Shard] = r
	h.count(s.Shard, 1)
	if s.Leads && (s.Load.Requests() >= fadedRequests || s.Load.Bytes() >= fadedBytes) {
		h.loads[s.Shard] = s.Load
	} else {
		delete(h.loads, s.Shard)
	}
}

// drop takes a replica out that is not here any more.
func (h *holdings) drop(id base.ShardID) {
	h.count(id, -1)
	delete(h.all, id)
	delete(h.loads, id)
	h.setLed(id, false)
}

func (h *holdings) count(id base.ShardID, sign int) {
	r := h.all[id]
	if r == nil {
		return
	}
	if sign > 0 {
		h.digest.Add(r.digested(id))
	} else {
		h.digest.Sub(r.digested(id))
	}
	if r.uninitialised {
		return
	}
	h.replicas += sign
	if r.leads {
		h.leaders += sign
	}
}

// load is the sum of all leaders'.
func (h *holdings) load() (sum shard.Load) {
	for _, l := range h.loads {
		sum = sum.Plus(l)
	}
	return sum
}
