package shardops

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"hash/crc64"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/shard"
)

const (
	// spanRows is the number of rows that one checksum covers. It is small enough to locate a difference, and large enough
	// for the checksums of a big shard to fit into one response.
	spanRows = 4096
	// maxQueuedChecksums bounds the views that wait to be read, because each view pins files on disk.
	maxQueuedChecksums = 16
	// maxKeptChecksums and checksumLifetime bound the results that are kept.
	maxKeptChecksums = 256
	checksumLifetime = 10 * time.Minute
	// maxKeptSpans bounds the spans of those results, because a large shard has thousands.
	maxKeptSpans = 128 << 10
	// checksumStep is how many bytes a computation reads between two pauses.
	checksumStep = 256 << 10
)

// verifiedStore is the part of shard.Store that Checksums uses.
type verifiedStore interface {
	Status(shard base.ShardID) (shard.Status, bool)
	QuarantineRange(lo, hi []byte, reason string) (stopped int)
}

// Checksums computes the checksums of local replicas. The store hands it a view of a replica's data at one applied index.
// Several workers read the views, as fast as the governor allows. Views whose verification has a rate take turns, so that the
// rate bounds the whole node. The results are kept for the node that compares them.
type Checksums struct {
	cfg  ChecksumsConfig
	wake chan struct{} // capacity 1

	mu struct {
		sync.Mutex
		queue   []queuedRun
		sums    map[sumKey]*checksum
		running int
		limited bool // a computation with a rate is running
		stopped bool
	}
}

// ChecksumsConfig has the dependencies of Checksums.
type ChecksumsConfig struct {
	Self     base.StoreID
	Store    verifiedStore
	Workers  int                // the most computations at a time
	Governor *governor.Governor // nil: they run at full speed
	Clock    clock.Clock
	Bytes    prometheus.Counter // that were read
}

type sumKey struct {
	shard base.ShardID
	id    uint64
}

type queuedRun struct {
	shard.VerifyRun
	sum *checksum
}

// checksum is one computation and its result. Checksums.mu guards it.
type checksum struct {
	state   string // waiting, running, done or failed
	err     string
	index   uint64
	rows    uint64
	bytes   uint64
	total   uint64
	spans   []*pb.SpanSum
	at      time.Duration // Boot time of the last change of state
	fetched bool          // a response has carried the result
}

// NewChecksums returns the Checksums of a store.
func NewChecksums(cfg ChecksumsConfig) *Checksums {
	v := &Checksums{cfg: cfg, wake: make(chan struct{}, 1)}
	v.mu.sums = make(map[sumKey]*checksum)
	return v
}

// Add queues a computation and never blocks. It serves as shard.Config.OnVerify.
func (v *Checksums) Add(run shard.VerifyRun) {
	now := v.cfg.Clock.Boot()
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
	case len(v.mu.queue) >= maxQueuedChecksums:
		sum.state, sum.err = "failed", fmt.Sprintf("%d other checksums are already queued on this node", maxQueuedChecksums)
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
	ctxutil.Poke(v.wake)
}

// Checksum implements InternalService. It returns the progress or the result of a computation.
func (v *Checksums) Checksum(_ context.Context, req *pb.ChecksumRequest) (*pb.ChecksumResponse, error) {
	id := base.ShardID(req.ShardId)
	st, ok := v.cfg.Store.Status(id)
	if !ok {
		return nil, noReplica(v.cfg.Self, id)
	}
	if st.Faulted != "" {
		return nil, status.Errorf(codes.FailedPrecondition, "the replica has stopped: %s", st.Faulted)
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	s := cmp.Or(v.mu.sums[sumKey{id, req.VerifyId}], &checksum{state: "unknown"})
	s.fetched = s.state == "done"
	return &pb.ChecksumResponse{
		State: s.state, Error: s.err, Index: s.index, Rows: s.rows, Bytes: s.bytes, TotalBytes: s.total, Spans: s.spans,
		Applied: st.Applied,
	}, nil
}

// expireLocked drops the results that are too old, and then the oldest ones while they are too many or too large. A result
// that has not been fetched stays for as long as the comparing node may take, because many large ones can finish together.
func (v *Checksums) expireLocked(now time.Duration) {
	for {
		var oldest sumKey
		spans := 0
		for k, s := range v.mu.sums {
			if s.state != "done" && s.state != "failed" {
				continue
			}
			if now-s.at > checksumLifetime {
				delete(v.mu.sums, k)
				continue
			}
			spans += len(s.spans)
			awaited := s.state == "done" && !s.fetched && now-s.at < verifyStallTimeout
			if o := v.mu.sums[oldest]; !awaited && (o == nil || s.at < o.at) {
				oldest = k
			}
		}
		if v.mu.sums[oldest] == nil || len(v.mu.sums) < maxKeptChecksums && spans <= maxKeptSpans {
			return
		}
		delete(v.mu.sums, oldest)
	}
}

// Run computes the queued checksums until ctx ends.
func (v *Checksums) Run(ctx context.Context) error {
	var workers sync.WaitGroup
	defer workers.Wait()
	for {
		if q, ok := v.next(); ok {
			workers.Go(func() {
				v.compute(ctx, q)
				v.release(q)
			})
			continue
		}
		if !ctxutil.Await(ctx, v.wake) {
			v.stop()
			return nil
		}
	}
}

// next takes the first computation that may begin.
func (v *Checksums) next() (queuedRun, bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	i := slices.IndexFunc(v.mu.queue, func(q queuedRun) bool { return q.BytesPerSecond == 0 || !v.mu.limited })
	if i < 0 || v.mu.running >= v.cfg.Workers {
		return queuedRun{}, false
	}
	q := v.mu.queue[i]
	v.mu.queue = slices.Delete(v.mu.queue, i, i+1)
	v.mu.running++
	v.mu.limited = v.mu.limited || q.BytesPerSecond > 0
	q.sum.state, q.sum.at = "running", v.cfg.Clock.Boot()
	return q, true
}

// release frees the worker of a computation that has ended.
func (v *Checksums) release(q queuedRun) {
	defer ctxutil.Poke(v.wake)
	v.mu.Lock()
	defer v.mu.Unlock()
	v.mu.running--
	v.mu.limited = v.mu.limited && q.BytesPerSecond == 0
}

// stop fails the queued computations and closes their views.
func (v *Checksums) stop() {
	v.mu.Lock()
	queue := v.mu.queue
	v.mu.queue, v.mu.stopped = nil, true
	v.mu.Unlock()
	for _, q := range queue {
		v.finish(q, nil, context.Canceled)
	}
}

// compute reads one view.
func (v *Checksums) compute(ctx context.Context, q queuedRun) {
	d := q.View.Desc()
	it, err := q.View.NewIter(d.Start, d.End)
	if err != nil {
		v.finish(q, nil, err)
		return
	}
	pause := v.pacer(q.BytesPerSecond)
	var read, counted uint64
	s := newSummer()
	for ; it.Valid(); it.Next() {
		read += s.add(it)
		if read-counted < checksumStep {
			continue
		}
		v.setProgress(q, s.rows, read, read-counted)
		more := read - counted
		counted = read
		if !pause(ctx, more) {
			break
		}
	}
	if err = cmp.Or(it.Err(), ctx.Err(), it.Close()); err == nil {
		err = s.addRecords(q.View)
	}
	v.setProgress(q, s.rows, read, read-counted)
	v.finish(q, s.end(), err)
}

// pacer returns a function that pauses one computation after it has read some bytes, for as long as the governor and the rate
// demand. A rate of 0 is no limit. The function returns false if its context has ended.
func (v *Checksums) pacer(bytesPerSecond uint64) func(ctx context.Context, bytes uint64) bool {
	limit := rate.NewLimiter(cmp.Or(rate.Limit(bytesPerSecond), rate.Inf), 2*checksumStep+base.MaxValueSize)
	resumed := time.Now()
	limit.AllowN(resumed, limit.Burst()) // it starts empty, or small shards would never wait
	return func(ctx context.Context, bytes uint64) bool {
		now := time.Now()
		byRate := limit.ReserveN(now, min(int(bytes), limit.Burst())).DelayFrom(now)
		if pause := max(byRate, v.cfg.Governor.Pause(governor.Verify, now.Sub(resumed))); pause > 0 {
			ctxutil.Sleep(ctx, pause)
		}
		resumed = time.Now()
		return ctx.Err() == nil
	}
}

func (v *Checksums) setProgress(q queuedRun, rows, read, more uint64) {
	v.cfg.Bytes.Add(float64(more))
	v.mu.Lock()
	defer v.mu.Unlock()
	q.sum.rows, q.sum.bytes, q.sum.total = rows, read, max(q.sum.total, read)
}

func (v *Checksums) finish(q queuedRun, spans []*pb.SpanSum, err error) {
	if errors.Is(err, engine.ErrCorrupt) && !errors.Is(err, base.ErrNewer) {
		d := q.View.Desc()
		v.cfg.Store.QuarantineRange(d.Start, d.End, "verify: "+err.Error())
	}
	err = cmp.Or(err, q.View.Close())
	v.mu.Lock()
	defer v.mu.Unlock()
	q.sum.at = v.cfg.Clock.Boot()
	if err != nil {
		q.sum.state, q.sum.err = "failed", err.Error()
		return
	}
	q.sum.state, q.sum.spans, q.sum.total = "done", spans, q.sum.bytes
}

// spanSummer computes one checksum for each span of rows. It covers everything that replicas must agree on, including the
// versions of the rows.
type spanSummer struct {
	h     hash.Hash64
	rows  uint64 // in all spans
	span  *pb.SpanSum
	spans []*pb.SpanSum
	buf   []byte
}

func newSummer() *spanSummer {
	return &spanSummer{h: crc64.New(crc64.MakeTable(crc64.ECMA))}
}

// add adds the row at the iterator, and returns the size of that row.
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

// addRecords adds the shard's sessions and locks as a final span without rows. A shard that never had a session or a lock
// gets no such span.
func (s *spanSummer) addRecords(view *engine.ShardView) error {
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
