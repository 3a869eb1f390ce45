package serve

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

const (
	maxMultiGet = 1024
	// maxReply is where a response to MultiGet is refused that is not paged, in bytes of keys and values.
	maxReply    = 32 << 20
	scanRows    = 1000
	maxScanRows = 100_000
)

// kvService is the plain unary interface: each call goes through the node's router to the leader.
type kvService struct {
	pb.UnimplementedKVServiceServer
	s *Server
}

func userKey(k []byte) ([]byte, error) {
	if len(k) == 0 || len(k) > base.MaxKeySize {
		return nil, invalid("the key has %d bytes, but must have 1 to %d", len(k), base.MaxKeySize)
	}
	return base.UserKey(k), nil
}

// userRange maps a range of user keys, an empty end meaning the end of the space.
func userRange(start, end []byte) (lo, hi []byte, err error) {
	if len(start) > base.MaxKeySize || len(end) > base.MaxKeySize {
		return nil, nil, invalid("a range bound has more than %d bytes", base.MaxKeySize)
	}
	lo, hi = base.UserKey(start), base.UserEnd()
	if len(end) > 0 {
		hi = base.UserKey(end)
	}
	if bytes.Compare(lo, hi) >= 0 {
		return nil, nil, invalid("range start %.64q is not less than its end %.64q", start, end)
	}
	return lo, hi, nil
}

// rangeToDelete is userRange for a deletion. Protocol buffers do not tell an empty bound from a forgotten one.
func rangeToDelete(start, end []byte, unbounded bool) (lo, hi []byte, err error) {
	if !unbounded && (len(start) == 0 || len(end) == 0) {
		return nil, nil, invalid("the range to delete has an empty start or end: give both, or set the field unbounded to delete " +
			"from the first key or up to the last one")
	}
	return userRange(start, end)
}

// do runs one operation. id is the request id of a write, or empty.
func (k *kvService) do(ctx context.Context, id string, op wire.Op) (wire.Response, error) {
	m, err := k.s.cfg.Member()
	if err != nil {
		return wire.Response{}, err
	}
	resp, err := k.run(ctx, m.Router.Do, id, op)
	if err != nil {
		return resp, err
	}
	if resp.Code == wire.ConditionFailed {
		if op.Code == wire.OpBatch {
			return resp, batchFailed(ctx, m.Router, &op, &resp)
		}
		return resp, rpc.ConditionFailed(0, resp.Arg, describeVersion(resp.Arg))
	}
	return resp, nil
}

// readMode translates the options of a read; nil is none.
func readMode(o *pb.ReadOptions) (router.ReadMode, error) {
	mode := router.ReadMode{Follower: o.GetAtFollower(), MaxAge: time.Duration(o.GetMaxStalenessMs()) * time.Millisecond}
	mode.Expiry, mode.Latest = o.GetWithExpiry(), o.GetLatest()
	switch {
	case o.GetTrack() && mode != (router.ReadMode{Expiry: mode.Expiry}):
		return mode, invalid("a transaction reads from leaders: track cannot be combined with at_follower, max_staleness_ms or latest")
	case len(o.GetStateToken()) > 0 && !mode.OneState():
		return mode, invalid("a state token fixes the rows to read, so it cannot be combined with latest or a maximum staleness")
	}
	return mode, nil
}

// Get implements KVService.
func (k *kvService) Get(ctx context.Context, req *pb.GetRequest) (*pb.GetResponse, error) {
	mode, err := readMode(req.Read)
	if err != nil {
		return nil, err
	}
	key, err := userKey(req.Key)
	if err != nil {
		return nil, err
	}
	res, timestamps, err := k.get(ctx, key, mode, req.Read)
	if err == nil {
		err = heldResponseOf(ctx).resultArrived(ctx)
	}
	if err != nil {
		return nil, err
	}
	if res.Code == wire.NotFound && !req.Read.GetTrack() {
		return nil, notDone(codes.NotFound, "no key %.64q", req.Key)
	}
	expires := cutExpiry(&res, mode.Expiry)
	resp := &pb.GetResponse{Value: res.Payload, Version: res.Arg, ExpiresUnixMs: expires}
	if req.Read.GetTrack() {
		resp.ReadToken = encodeToken(readToken, router.ReadSet{{Key: key, Version: res.Arg, Timestamps: timestamps}})
	}
	return resp, nil
}

// get reads a routing key. The timestamps are valid if the options have track.
func (k *kvService) get(ctx context.Context, key []byte, mode router.ReadMode, o *pb.ReadOptions) (resp wire.Response, s wire.Timestamps, _ error) {
	if len(o.GetStateToken()) == 0 && !o.GetTrack() {
		op := wire.Op{Code: wire.OpGet, Key: key}
		mode.Set(&op)
		resp, err := k.do(ctx, "", op)
		return resp, s, err
	}
	m, err := k.s.cfg.Member()
	if err != nil {
		return resp, s, err
	}
	state, err := k.stateOf(ctx, m, o, wire.Span{Start: key, End: wire.ShortBound(wire.SpanOf(key).End)})
	if err != nil {
		return resp, s, err
	}
	var at *router.State
	if state.Version != 0 {
		at = &state.State
	}
	got := m.Router.GetOneState(ctx, [][]byte{key}, mode, at)
	if got.Errs[0] != nil {
		return resp, s, statusOf(got.Errs[0])
	}
	return got.Responses[0], got.Timestamps[0], nil
}

// Put implements KVService.
func (k *kvService) Put(ctx context.Context, req *pb.PutRequest) (*pb.PutResponse, error) {
	key, err := userKey(req.Key)
	if err != nil {
		return nil, err
	}
	op := wire.Op{Code: wire.OpPut, Key: key, Value: req.Value}
	if req.IfVersion != nil {
		op.Flags, op.Arg = wire.FlagIfVersion, *req.IfVersion
	}
	resp, err := k.do(ctx, req.RequestId, op)
	if err != nil {
		return nil, err
	}
	return &pb.PutResponse{Version: resp.Arg}, nil
}

// Delete implements KVService.
func (k *kvService) Delete(ctx context.Context, req *pb.DeleteRequest) (*pb.DeleteResponse, error) {
	key, err := userKey(req.Key)
	if err != nil {
		return nil, err
	}
	op := wire.Op{Code: wire.OpDelete, Key: key}
	if req.IfVersion != nil {
		op.Flags, op.Arg = wire.FlagIfVersion, *req.IfVersion
	}
	resp, err := k.do(ctx, req.RequestId, op)
	if err != nil {
		return nil, err
	}
	return &pb.DeleteResponse{Version: resp.Arg}, nil
}

// DeleteRange implements KVService.
func (k *kvService) DeleteRange(ctx context.Context, req *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	m, err := k.s.cfg.Member()
	if err != nil {
		return nil, err
	}
	lo, hi, err := rangeToDelete(req.Start, req.End, req.Unbounded)
	if err != nil {
		return nil, err
	}
	if req.RequestId != "" {
		// A repeat may find other shards than the first attempt did. As one batch, the deletion has one result wherever they end.
		step := wire.Sub{Code: wire.OpDeleteRange, Key: lo, Value: hi}
		resp, err := k.run(ctx, m.Router.Do, req.RequestId, wire.Op{Code: wire.OpBatch, Value: step.Append(nil)})
		if err != nil {
			return nil, err
		}
		return &pb.DeleteRangeResponse{Shards: uint32(wire.ParticipantsOf(resp.Payload))}, nil
	}
	if err := observeCaller(ctx); err != nil {
		return nil, statusOf(err)
	}
	shards, err := m.Router.DeleteRange(ctx, lo, hi)
	if err != nil {
		return nil, partlyDone(shards, err)
	}
	return &pb.DeleteRangeResponse{Shards: uint32(shards)}, nil
}

// Batch implements KVService.
func (k *kvService) Batch(ctx context.Context, req *pb.BatchRequest) (*pb.BatchResponse, error) {
	if len(req.Steps) == 0 {
		return nil, invalid("batch has no steps")
	}
	steps, err := appendSteps(nil, req.Steps, suffixesOf(ctx, req.RequestId, req.Steps))
	if err != nil {
		return nil, err
	}
	op := wire.Op{Code: wire.OpBatch, Value: steps}
	if req.ReturnValue {
		op.Flags = wire.FlagReturnValue
	}
	resp, err := k.do(ctx, req.RequestId, op)
	if err != nil {
		return nil, err
	}
	return &pb.BatchResponse{Version: resp.Arg, Number: wire.NumberOf(resp.Payload), StampedKeys: wire.StampedKeys(steps, resp.Arg)}, nil
}

// appendSteps validates steps and encodes them behind those in buf.
func appendSteps(buf []byte, steps []*pb.BatchStep, suffixes wire.Suffixes) ([]byte, error) {
	var placeholder []byte // of the last stamped put
	for i, step := range steps {
		sub, err := subOf(step, &suffixes)
		if err != nil {
			return nil, invalid("step %d: %s", i, status.Convert(err).Message())
		}
		if sub.IsStamped() {
			placeholder = sub.Key
		} else if sub.IsIndex() {
			sub.Value = placeholder
		}
		if err := sub.Validate(); err != nil {
			return nil, invalid("step %d: %v", i, err)
		}
		if len(buf)+sub.Size() > base.MaxBatchSize {
			return nil, invalid("the batch has more than %d bytes", base.MaxBatchSize)
		}
		buf = sub.Append(buf)
	}
	return buf, nil
}

// notDone is the status of a call that has changed nothing. kv.proto promises an outcome with every error, so this service
// makes no status without one.
func notDone(code codes.Code, format string, args ...any) error {
	return rpc.WithOutcome(code, rpc.NotDone, fmt.Sprintf(format, args...))
}

func invalid(format string, args ...any) error {
	return notDone(codes.InvalidArgument, format, args...)
}

// subOf translates one step of a Batch.
func subOf(step *pb.BatchStep, suffixes *wire.Suffixes) (sub wire.Sub, err error) {
	switch s := step.GetStep().(type) {
	case *pb.BatchStep_Put:
		sub.Code, sub.Value = wire.OpPut, s.Put.GetValue()
		sub.Key, err = userKey(s.Put.GetKey())
	case *pb.BatchStep_Delete:
		sub.Code = wire.OpDelete
		sub.Key, err = userKey(s.Delete.GetKey())
	case *pb.BatchStep_DeleteRange:
		sub.Code = wire.OpDeleteRange
		sub.Key, sub.Value, err = rangeToDelete(s.DeleteRange.GetStart(), s.DeleteRange.GetEnd(), s.DeleteRange.GetUnbounded())
	case *pb.BatchStep_Modify:
		return modifyStep(s.Modify)
	case *pb.BatchStep_PutStamped:
		sub.Value, sub.Arg = s.PutStamped.GetValue(), s.PutStamped.GetTtlMs()
		sub.Code = choose(sub.Arg == 0, wire.OpStampUntil, wire.OpStampFor)
		sub.Key, err = suffixes.Placeholder(s.PutStamped.GetPrefix())
	case *pb.BatchStep_IndexStamped:
		sub.Arg = s.IndexStamped.GetTtlMs()
		sub.Code = choose(sub.Arg == 0, wire.OpIndexUntil, wire.OpIndexFor)
		sub.Key, err = userKey(s.IndexStamped.GetKey())
	case *pb.BatchStep_Check:
		if sub.Key, err = userKey(s.Check.GetKey()); err != nil {
			return sub, err
		}
		switch c := s.Check.GetCondition().(type) {
		case *pb.CheckStep_Absent:
			sub.Code = choose(c.Absent, wire.OpCheckAbsent, wire.OpCheckPresent)
		case *pb.CheckStep_Present:
			sub.Code = choose(c.Present, wire.OpCheckPresent, wire.OpCheckAbsent)
		case *pb.CheckStep_Version:
			sub.Code, sub.Arg = wire.OpCheckVersion, c.Version
		case *pb.CheckStep_Value:
			sub.Code, sub.Value = wire.OpCheckValue, c.Value
		default:
			err = invalid("check without a condition")
		}
	default:
		err = invalid("empty step")
	}
	return sub, err
}

func choose(cond bool, yes, no wire.OpCode) wire.OpCode {
	if cond {
		return yes
	}
	return no
}

// Scan implements KVService.
func (k *kvService) Scan(ctx context.Context, req *pb.ScanRequest) (*pb.ScanResponse, error) {
	m, err := k.s.cfg.Member()
	if err != nil {
		return nil, err
	}
	lo, hi, err := userRange(req.Start, req.End)
	if err != nil {
		return nil, err
	}
	limit := cmp.Or(int(req.Limit), scanRows)
	if limit > maxScanRows {
		return nil, invalid("the row limit is %d, but must be at most %d", limit, maxScanRows)
	}
	mode, err := readMode(req.Read)
	if err != nil {
		return nil, err
	}
	state, err := k.stateOf(ctx, m, req.Read, wire.Span{Start: lo, End: hi})
	if err != nil {
		return nil, err
	}
	ctx = withScanOwner(ctx)
	o := router.ScanOptions{Reverse: req.Reverse, KeysOnly: req.KeysOnly, Limit: limit, Cutoff: cutoffOf(ctx), State: &state.State}
	var resp *pb.ScanResponse
	if req.Read.GetTrack() {
		o.Expiry = mode.Expiry
		resp, err = scanTracked(ctx, m.Router, lo, hi, o)
	} else {
		o.Limit, o.ReadMode = limit+1, mode
		resp, err = collectRows(ctx, m.Router.ScanOneState(ctx, lo, hi, o), o, limit, page{})
	}
	if err != nil {
		return nil, lostWithout(req.Read, err)
	}
	resp.StateToken = k.tokenAfterPage(ctx, m, &state, len(resp.Next) > 0)
	return resp, nil
}

// collectRows builds the response to a Scan from at most limit rows, as far as they fit into the page.
func collectRows(ctx context.Context, rows iter.Seq2[wire.Row, error], o router.ScanOptions, limit int, page page) (*pb.ScanResponse, error) {
	resp := &pb.ScanResponse{}
	for row, err := range rows {
		if err != nil {
			return nil, statusOf(err)
		}
		if len(resp.Rows) == 0 {
			if err := heldResponseOf(ctx).resultArrived(ctx); err != nil {
				return nil, err
			}
		}
		next := &pb.Row{Key: row.Key[1:], Value: row.Value, Version: row.Version}
		if o.Expiry {
			next.ExpiresUnixMs = unixMillis(row.Expiry)
		}
		if len(resp.Rows) == limit || !page.fits(next) {
			resp.Next = next.Key
			if o.Reverse { // the end of the next page is exclusive
				resp.Next = resp.Rows[len(resp.Rows)-1].Key
			}
			return resp, nil
		}
		resp.Rows = append(resp.Rows, next)
	}
	if o.Cutoff.Left != nil { // only the cutoff has ended the scan
		resp.Next = bytes.Clone(o.Cutoff.Left[1:])
	}
	return resp, nil
}

// pageBytes bounds the encoded rows of one response. gRPC clients of all languages accept 4 MiB by default, and the message
// also contains the key of the next page, and a state token with up to four more.
const pageBytes = 4<<20 - 5*base.MaxKeySize - 1<<10

// page counts the encoded rows of a response.
type page struct{ bytes int }

// fits takes a row in, unless the response would grow over pageBytes. The first one always fits.
func (p *page) fits(r *pb.Row) bool { return p.take(rowSize(r)) }

// rowSize includes the row's tag and length.
func rowSize(r *pb.Row) int { return 1 + protowire.SizeBytes(proto.Size(r)) }

// take is fits for any n bytes.
func (p *page) take(n int) bool {
	if p.bytes > 0 && p.bytes+n > pageBytes {
		return false
	}
	p.bytes += n
	return true
}

// scanTime is the time after which a unary Scan begins no further page, in the absence of a closer deadline.
const scanTime = 5 * time.Second

// cutoffOf ends a Scan that has used half of its time, for example on deleted rows or on yielding to gets. A response with few rows
// and the key to continue from is better than an error after which the caller begins again.
func cutoffOf(ctx context.Context) *router.Cutoff {
	allowed := scanTime
	if d, ok := ctx.Deadline(); ok {
		allowed = min(scanTime, time.Until(d)/2)
	}
	return &router.Cutoff{At: time.Now().Add(allowed)}
}

// statusOf maps the router's outcomes to the codes that kv.proto documents. An unknown outcome needs a code after which
// no library repeats the call. They repeat it after UNAVAILABLE, many after RESOURCE_EXHAUSTED and DEADLINE_EXCEEDED, and
// some after ABORTED and INTERNAL.
func statusOf(err error) error {
	switch {
	case errors.Is(err, router.ErrAmbiguous):
		return rpc.WithOutcome(codes.Unknown, rpc.OutcomeUnknown,
			"the write may have happened, or may happen yet: read before writing again: "+brief(err))
	case errors.Is(err, router.ErrHistoryLost):
		return notDone(codes.OutOfRange, "the state token is too old: begin again, or continue a scan with newer rows by leaving the "+
			"token out (%s)", brief(err))
	case errors.Is(err, router.ErrDenied):
		return rpc.WithOutcome(codes.PermissionDenied, rpc.NotDone, brief(err))
	case errors.Is(err, router.ErrInvalid), errors.Is(err, router.ErrCrossShard):
		return rpc.WithOutcome(codes.InvalidArgument, rpc.NotDone, brief(err))
	case errors.Is(err, router.ErrOverloaded), errors.Is(err, router.ErrDiskFull):
		return rpc.WithOutcome(codes.ResourceExhausted, rpc.NotDone, brief(err))
	}
	return rpc.WithOutcome(codes.Unavailable, rpc.NotDone, brief(err))
}

// brief returns the text of an error without its middle if it is long. An error of the engine may have whole keys, and gRPC libraries
// accept only 8 KiB of trailers, which have the text twice.
func brief(err error) string {
	const end = 768
	text := err.Error()
	if len(text) <= 2*end {
		return text
	}
	return strings.ToValidUTF8(text[:end]+"..."+text[len(text)-end:], "")
}

// partlyDone is the status of a DeleteRange that ended behind its first shards.
func partlyDone(shards int, err error) error {
	if shards == 0 {
		return statusOf(err)
	}
	s := status.Convert(statusOf(err))
	return rpc.WithOutcome(codes.Unknown, rpc.PartlyDone,
		fmt.Sprintf("the first %d shards of the range are done, but the next shard failed (some later shards may be done too): %s", shards, s.Message()))
}
