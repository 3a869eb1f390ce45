package node

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"hash/crc64"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard"
)

// A comparison of replicas has three steps. Ask: the leader proposes an entry, and every replica takes a checksum of its
// data at that index. Collect: the members are asked until each has answered or makes no progress. Compare: the sums of
// spans of rows are compared in the order of keys. A replica that received a snapshot meanwhile has skipped the entry,
// and the comparison starts again.

const (
	verifyTries = 2
	// verifyPolls is how often a replica past the index may not know the checksum before it counts as skipped. The
	// checksum becomes known a moment after the index.
	verifyPolls = 5
	verifyPoll  = 100 * time.Millisecond
	// verifyFirst is the first pause between two questions, which doubles up to verifyPoll: a small shard is done at once.
	verifyFirst = 5 * time.Millisecond
	// verifyPatience is how long a replica may show no progress when replicas are compared.
	verifyPatience = 30 * time.Second
)

// Verify implements InternalService.
func (s *internalService) Verify(ctx context.Context, req *pb.VerifyRequest) (*pb.VerifyResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	id, index, err := m.verifier.start(ctx, base.ShardID(req.ShardId), req.BytesPerSecond)
	var not *cluster.NotLeaderError
	switch {
	case errors.As(err, &not):
		return &pb.VerifyResponse{NotLeader: true, Leader: uint64(not.Leader)}, nil
	case err != nil:
		return nil, err
	}
	return &pb.VerifyResponse{VerifyId: id, Index: index}, nil
}

// start starts a verification of a shard that this store leads; *cluster.NotLeaderError if it does not.
func (v *verifier) start(ctx context.Context, id base.ShardID, rate uint64) (run, index uint64, err error) {
	run, index, err = v.m.store.Verify(ctx, id, rate)
	var refused *shard.ChangeError
	switch {
	case errors.Is(err, shard.ErrAmbiguousChange), errors.As(err, &refused) && refused.Retry:
		// To take one more checksum than needed is harmless: ask again.
		return 0, 0, status.Error(codes.Unavailable, err.Error())
	case err != nil:
		return 0, 0, cluster.LeadStatus(err)
	}
	return run, index, nil
}

// Checksum implements InternalService.
func (s *internalService) Checksum(ctx context.Context, req *pb.ChecksumRequest) (*pb.ChecksumResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	return m.verifier.checksum(base.ShardID(req.ShardId), req.VerifyId)
}

// checksum returns the checksum of a local replica, as far as it is known.
func (v *verifier) checksum(id base.ShardID, run uint64) (*pb.ChecksumResponse, error) {
	st, ok := v.m.store.Status(id)
	if !ok {
		return nil, v.m.noReplica(id)
	}
	if st.Faulted != "" {
		return nil, status.Errorf(codes.FailedPrecondition, "the replica has stopped: %s", st.Faulted)
	}
	resp := v.response(sumKey{id, run})
	resp.Applied = st.Applied
	return resp, nil
}

// verification is one run over all replicas of a shard.
type verification struct {
	m     *member
	shard base.ShardID
	id    uint64
	index uint64
	desc  *base.Descriptor
	parts []*part
	pause time.Duration // before the members are asked again
}

// part is one replica's part in it.
type part struct {
	replica base.ReplicaDesc
	resp    *pb.ChecksumResponse
	why     string // there is no checksum: the reason
	skipped bool   // the replica has passed the index without one
	over    bool

	moved   time.Duration // Boot time of the last progress
	unknown int           // polls past the index without a checksum
	lastErr string
}

// verify compares all replicas of a shard, and returns the differences. A replica that cannot answer is one too. rate
// bounds what each replica reads, in bytes per second; 0 is the default. report gets the progress in bytes of all
// replicas together. An error comes from the search for the leader, or from ctx.
func (v *verifier) verify(ctx context.Context, id base.ShardID, rate uint64, report func(done, total uint64)) (
	findings []string, err error) {
	for try := 1; ; try++ {
		run, err := startVerification(ctx, v.m, id, rate)
		if err != nil {
			return nil, err
		}
		if err := run.collect(ctx, report); err != nil {
			return nil, err
		}
		findings := run.compare()
		if len(findings) == 0 {
			return nil, nil
		}
		// Who has left meanwhile owes nothing, and who was fed by a snapshot may answer the next time.
		now, err := v.m.shardStatus(ctx, id)
		if err != nil {
			return nil, err
		}
		again := false
		kept := run.parts[:0]
		for _, p := range run.parts {
			if _, listed := now.Desc.Replica(p.replica.Replica); listed {
				again = again || p.skipped
				kept = append(kept, p)
			}
		}
		run.parts = kept
		if !again || try == verifyTries {
			return run.compare(), nil
		}
	}
}

func startVerification(ctx context.Context, m *member, id base.ShardID, rate uint64) (*verification, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*cluster.LeaderTimeout)
	defer cancel()
	v := &verification{m: m, shard: id}
	req := &pb.VerifyRequest{ClusterId: m.cluster[:], ShardId: uint64(id), BytesPerSecond: rate}
	for v.desc == nil {
		resp, at, err := cluster.CallLeader(ctx, m.routes, id, req, (&internalService{n: m.n}).Verify, pb.InternalServiceClient.Verify)
		if err != nil {
			return nil, err
		}
		v.id, v.index = resp.VerifyId, resp.Index
		if v.desc, err = m.appliedAt(ctx, at, id); err != nil {
			pause(ctx, cluster.PollInterval) // it no longer leads, or is gone
		}
	}
	for _, r := range v.desc.Replicas {
		v.parts = append(v.parts, &part{replica: r, moved: m.clock.Boot()})
	}
	return v, nil
}

// collect asks the members until none is open any more.
func (v *verification) collect(ctx context.Context, report func(done, total uint64)) error {
	for v.pause = verifyFirst; ; v.pause = min(2*v.pause, verifyPoll) {
		var wg sync.WaitGroup
		for _, p := range v.parts {
			if !p.over {
				wg.Go(func() { v.ask(ctx, p) })
			}
		}
		wg.Wait()
		open := 0
		var done, total uint64
		for _, p := range v.parts {
			if !p.over {
				open++
			}
			if p.resp != nil {
				done, total = done+p.resp.Bytes, total+max(p.resp.TotalBytes, p.resp.Bytes)
			}
		}
		if report != nil {
			report(done, total)
		}
		if open == 0 {
			return nil
		}
		pause(ctx, v.pause)
		if err := ctx.Err(); err != nil {
			return fmt.Errorf("verify %s: %w", v.shard, err)
		}
	}
}

// ask asks one member how far it is.
func (v *verification) ask(ctx context.Context, p *part) {
	resp, err := v.checksumAt(ctx, p.replica.Store)
	now := v.m.clock.Boot()
	if err != nil {
		p.lastErr = status.Convert(err).Message()
		if c := status.Code(err); c == codes.NotFound || c == codes.FailedPrecondition {
			p.over, p.why = true, p.lastErr
		}
	} else {
		if p.resp == nil || p.resp.State != resp.State || p.resp.Bytes != resp.Bytes || p.resp.Applied != resp.Applied ||
			resp.State == "waiting" { // others are read before it
			p.moved = now
		}
		p.resp, p.lastErr = resp, ""
		switch resp.State {
		case "done":
			p.over = true
		case "failed":
			p.over, p.why = true, resp.Error
		case "unknown":
			if resp.Applied >= v.index && v.pause == verifyPoll {
				p.unknown++
			}
			if p.unknown >= verifyPolls {
				p.over, p.skipped = true, true
				p.why = fmt.Sprintf("it was fed by a snapshot past index %d, or restarted, and has no checksum", v.index)
			}
		}
	}
	if !p.over && now-p.moved > verifyPatience {
		p.over = true
		p.why = fmt.Sprintf("no progress for %s", verifyPatience)
		switch {
		case p.lastErr != "":
			p.why += ": " + p.lastErr
		case p.resp != nil && p.resp.State == "unknown":
			p.why += fmt.Sprintf(": it has applied index %d of %d", p.resp.Applied, v.index)
		}
	}
}

func (v *verification) checksumAt(ctx context.Context, at base.StoreID) (*pb.ChecksumResponse, error) {
	m := v.m
	if at == m.self {
		return m.verifier.checksum(v.shard, v.id)
	}
	c, err := m.peers.Internal(at)
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	ctx, cancel := context.WithTimeout(ctx, cluster.CallTimeout)
	defer cancel()
	return c.Checksum(ctx, &pb.ChecksumRequest{ClusterId: m.cluster[:], ShardId: uint64(v.shard), VerifyId: v.id})
}

func (p *part) String() string {
	return fmt.Sprintf("replica %s on %s", p.replica.Replica, p.replica.Store)
}

// compare returns one line for each replica without a checksum, and one for each group of replicas that differ from the
// largest group of equal ones.
func (v *verification) compare() (findings []string) {
	var groups [][]*part
	for _, p := range v.parts {
		if p.why != "" || p.resp == nil {
			findings = append(findings, fmt.Sprintf("%s: %s cannot be compared: %s", v.shard, p, p.why))
			continue
		}
		found := false
		for i := range groups {
			if firstDifference(groups[i][0].resp.Spans, p.resp.Spans) < 0 {
				groups[i], found = append(groups[i], p), true
				break
			}
		}
		if !found {
			groups = append(groups, []*part{p})
		}
	}
	best := 0
	for i := range groups {
		if len(groups[i]) > len(groups[best]) {
			best = i
		}
	}
	for i, g := range groups {
		if i == best {
			continue
		}
		a, b := groups[best][0].resp.Spans, g[0].resp.Spans
		at := firstDifference(a, b)
		if (at == len(a) || a[at].Rows == 0) && (at == len(b) || b[at].Rows == 0) {
			findings = append(findings, fmt.Sprintf("%s at index %d: %s differs from %s in its sessions or locks; the rows are equal",
				v.shard, v.index, names(g), names(groups[best])))
			continue
		}
		lo, hi := v.desc.Start, v.desc.End
		if at > 0 {
			lo = a[at-1].Last
		}
		if at < len(a) && at < len(b) {
			hi = a[at].Last
			if bytes.Compare(b[at].Last, hi) > 0 {
				hi = b[at].Last
			}
		}
		findings = append(findings, fmt.Sprintf(
			"%s at index %d: %s differs from %s, first within keys %s to %s (%d rows against %d in all)",
			v.shard, v.index, names(g), names(groups[best]), keyText(lo), keyText(hi), g[0].resp.Rows,
			groups[best][0].resp.Rows))
	}
	return findings
}

// firstDifference returns the number of the first span that differs, -1 if none does.
func firstDifference(a, b []*pb.SpanSum) int {
	for i := range max(len(a), len(b)) {
		if i >= len(a) || i >= len(b) || a[i].Sum != b[i].Sum || a[i].Rows != b[i].Rows ||
			!bytes.Equal(a[i].Last, b[i].Last) {
			return i
		}
	}
	return -1
}

func names(ps []*part) string {
	var out []string
	for _, p := range ps {
		out = append(out, p.String())
	}
	return strings.Join(out, " and ")
}

// keyText shows a routing key as its user knows it, the end of a key space as such.
func keyText(k []byte) string {
	switch {
	case bytes.Equal(k, base.UserEnd()) || bytes.Equal(k, base.SystemEnd()):
		return "the end"
	case len(k) == 1:
		return "the start"
	}
	return fmt.Sprintf("%q", k[1:])
}

// The store provides a view of the data at exactly one applied index. One goroutine reads the views one after the other,
// no faster than asked. It keeps the sums for a while for the nodes that compare them.

const (
	// spanRows is how many rows one sum covers: small enough to name the keys that differ, large enough that the sums of
	// a big shard fit into one answer.
	spanRows = 4096
	// verifyQueue bounds the views that wait, since each pins files; verifyKept and verifyAge bound the sums kept.
	verifyQueue = 16
	verifyKept  = 256
	verifyAge   = 10 * time.Minute
	// defaultVerifyRate is what one store reads for checksums where the verification does not say, in bytes per second.
	defaultVerifyRate = 32 << 20
)

// verifier computes and keeps the checksums of this store, and compares them with those of others.
type verifier struct {
	m     *member
	clock clock.Clock
	bytes prometheus.Counter
	wake  chan struct{} // capacity 1

	mu struct {
		sync.Mutex
		queue   []queuedRun
		sums    map[sumKey]*checksum
		stopped bool
	}
}

type sumKey struct {
	shard base.ShardID
	id    uint64
}

type queuedRun struct {
	shard.VerifyRun
	sum *checksum
}

// checksum is one computation and its result. Guarded by verifier.mu but for spans, which are set once at the end.
type checksum struct {
	state string // waiting, running, done or failed
	err   string
	index uint64
	rows  uint64
	bytes uint64
	total uint64
	spans []*pb.SpanSum
	at    time.Duration // Boot time of the last change of state
}

func newVerifier(m *member) *verifier {
	v := &verifier{
		m: m, clock: m.clock, bytes: m.n.metrics.verified, wake: make(chan struct{}, 1),
	}
	v.mu.sums = make(map[sumKey]*checksum)
	return v
}

// add takes a run in; it is shard.Config.OnVerify and never blocks.
func (v *verifier) add(run shard.VerifyRun) {
	now := v.clock.Boot()
	sum := &checksum{state: "waiting", index: run.Index, at: now}
	if run.View != nil {
		sum.total = run.View.ApproxBytes()
	}
	v.mu.Lock()
	v.expireLocked(now)
	switch {
	case run.Err != nil:
		sum.state, sum.err = "failed", run.Err.Error()
	case v.mu.stopped:
		sum.state, sum.err = "failed", "the node is stopping"
	case len(v.mu.queue) >= verifyQueue:
		sum.state, sum.err = "failed", fmt.Sprintf("%d other checksums wait on this node", verifyQueue)
	default:
		v.mu.queue = append(v.mu.queue, queuedRun{run, sum})
	}
	v.mu.sums[sumKey{run.Shard, run.ID}] = sum
	queued := sum.state == "waiting"
	v.mu.Unlock()
	if !queued {
		if run.View != nil {
			_ = run.View.Close() // nothing was read from it
		}
		return
	}
	poke(v.wake)
}

// expireLocked drops results that were not fetched in time, and the oldest if there are too many.
func (v *verifier) expireLocked(now time.Duration) {
	var oldest sumKey
	for k, s := range v.mu.sums {
		if s.state != "done" && s.state != "failed" {
			continue
		}
		if now-s.at > verifyAge {
			delete(v.mu.sums, k)
			continue
		}
		if o := v.mu.sums[oldest]; o == nil || s.at < o.at {
			oldest = k
		}
	}
	if len(v.mu.sums) >= verifyKept {
		delete(v.mu.sums, oldest)
	}
}

// run computes until ctx ends.
func (v *verifier) run(ctx context.Context) error {
	for {
		if q, ok := v.next(); ok {
			v.compute(ctx, q)
			continue
		}
		select {
		case <-v.wake:
		case <-ctx.Done():
			v.stop()
			return nil
		}
	}
}

func (v *verifier) next() (queuedRun, bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if len(v.mu.queue) == 0 || v.mu.stopped {
		return queuedRun{}, false
	}
	q := v.mu.queue[0]
	v.mu.queue[0] = queuedRun{}
	v.mu.queue = v.mu.queue[1:]
	q.sum.state, q.sum.at = "running", v.clock.Boot()
	return q, true
}

// stop lets the views go that wait still.
func (v *verifier) stop() {
	v.mu.Lock()
	queue := v.mu.queue
	v.mu.queue, v.mu.stopped = nil, true
	v.mu.Unlock()
	for _, q := range queue {
		v.finish(q, nil, context.Canceled)
	}
}

// compute walks one view.
func (v *verifier) compute(ctx context.Context, q queuedRun) {
	d := q.View.Desc()
	it, err := q.View.NewIter(d.Start, d.End)
	if err != nil {
		v.finish(q, nil, err)
		return
	}
	rate := q.BytesPerSecond
	if rate == 0 {
		rate = defaultVerifyRate
	}
	start, read, told := v.clock.Boot(), uint64(0), uint64(0)
	s := newSummer()
	for ; it.Valid(); it.Next() {
		read += s.add(it)
		if read-told < 256<<10 {
			continue
		}
		v.setProgress(q, s.rows, read, read-told)
		told = read
		if wait := ahead(read, rate, v.clock.Boot()-start); wait > 0 {
			pause(ctx, wait)
		}
		if ctx.Err() != nil {
			break
		}
	}
	if err = it.Err(); err == nil {
		err = ctx.Err()
	}
	if cerr := it.Close(); err == nil {
		err = cerr
	}
	if err == nil {
		err = s.addRecords(q.View)
	}
	v.setProgress(q, s.rows, read, read-told)
	v.finish(q, s.end(), err)
}

// ahead returns how long to wait after read bytes in the time took, at rate bytes per second. It uses the average of the
// whole run, so that a slow disk is not slowed down further.
func ahead(read, rate uint64, took time.Duration) time.Duration {
	return time.Duration(float64(read)/float64(rate)*float64(time.Second)) - took
}

func (v *verifier) setProgress(q queuedRun, rows, read, more uint64) {
	v.bytes.Add(float64(more))
	v.mu.Lock()
	defer v.mu.Unlock()
	q.sum.rows, q.sum.bytes, q.sum.total = rows, read, max(q.sum.total, read)
}

func (v *verifier) finish(q queuedRun, spans []*pb.SpanSum, err error) {
	if errors.Is(err, engine.ErrCorrupt) && !errors.Is(err, base.ErrNewer) {
		d := q.View.Desc()
		v.m.store.QuarantineRange(d.Start, d.End, "verify: "+err.Error())
	}
	if cerr := q.View.Close(); err == nil {
		err = cerr
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	q.sum.at = v.clock.Boot()
	if err != nil {
		q.sum.state, q.sum.err = "failed", err.Error()
		return
	}
	q.sum.state, q.sum.spans, q.sum.total = "done", spans, q.sum.bytes
}

// response describes a checksum; unknown if there is none.
func (v *verifier) response(k sumKey) *pb.ChecksumResponse {
	v.mu.Lock()
	defer v.mu.Unlock()
	s := v.mu.sums[k]
	if s == nil {
		return &pb.ChecksumResponse{State: "unknown"}
	}
	return &pb.ChecksumResponse{
		State: s.state, Error: s.err, Index: s.index, Rows: s.rows, Bytes: s.bytes, TotalBytes: s.total, Spans: s.spans,
	}
}

// spanSummer sums rows up: everything that replicas must agree on, version stamps included.
type spanSummer struct {
	table *crc64.Table
	h     hash.Hash64
	rows  uint64 // in all
	span  *pb.SpanSum
	spans []*pb.SpanSum
	buf   []byte
}

func newSummer() *spanSummer {
	t := crc64.MakeTable(crc64.ECMA)
	return &spanSummer{table: t, h: crc64.New(t)}
}

// add takes the row at the iterator and returns its bytes.
func (s *spanSummer) add(it *engine.Iter) uint64 {
	key, value, h := it.Key(), it.Value(), it.Header()
	s.buf = binary.BigEndian.AppendUint32(s.buf[:0], uint32(len(key)))
	s.buf = append(s.buf, key...)
	s.buf = append(s.buf, h.Flags)
	s.buf = binary.BigEndian.AppendUint64(s.buf, h.Version)
	s.buf = binary.BigEndian.AppendUint64(s.buf, h.Expiry)
	s.buf = binary.BigEndian.AppendUint32(s.buf, uint32(len(value)))
	s.h.Write(s.buf) // never fails
	s.h.Write(value)
	if s.span == nil {
		s.span = &pb.SpanSum{}
		s.spans = append(s.spans, s.span)
	}
	s.rows++
	s.span.Rows++
	s.span.Last = append(s.span.Last[:0], key...)
	if s.span.Rows == spanRows {
		s.close()
	}
	return uint64(len(key) + len(value))
}

// addRecords sums up the shard's sessions and locks in a last span without rows. A shard that never had any gets no such
// span, as on a node of the first release.
func (s *spanSummer) addRecords(view *engine.View) error {
	a := view.Applied().Atomic
	if a == (engine.Atomic{}) {
		return nil
	}
	s.close()
	s.span = &pb.SpanSum{Last: view.Desc().End}
	s.spans = append(s.spans, s.span)
	s.h.Write(binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(s.buf[:0], a.SessionFloor), a.SealFloor))
	return view.Records(func(key, value []byte) {
		s.h.Write(key)
		s.h.Write(value)
	})
}

func (s *spanSummer) close() {
	if s.span != nil {
		s.span.Sum = s.h.Sum64()
		s.span = nil
		s.h.Reset()
	}
}

func (s *spanSummer) end() []*pb.SpanSum {
	s.close()
	return s.spans
}
