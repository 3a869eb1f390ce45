package serve

import (
	"cmp"
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
)

// Decoding and validation of the frames that a stream receives.

// requestID returns the request id of an operation that could not be decoded, if its header reaches that far.
func requestID(b []byte) (uint64, bool) {
	if len(b) < 16 {
		return 0, false
	}
	return binary.BigEndian.Uint64(b[8:]), true
}

// inbound is one frame of operations, decoded and checked. It is reused from frame to frame.
type inbound struct {
	ops []parsed
	submission

	tooMany, tooLarge excess
	low               bool      // all writes and scans of the stream have low priority
	owner             uint32    // of all scans of a client's stream; 0 on a node's stream, where each scan names its own
	name              string    // of the client; empty on a node's stream
	address           string    // the same
	seen              wire.Seen // the last of the stream, or zero
	unordered         error     // why the writes of the frame cannot follow that
	gets              bool      // the frame has a get to which long scans yield
}

// parsed is one operation of a frame; key, value and raw point into it.
type parsed struct {
	op      wire.Op
	raw     []byte
	refused string // why it is answered Invalid, "" if it is fine
	denied  bool   // refused because the client may not do it
	guarded bool   // it has to pass the row guard before it runs
	done    bool   // answered already
	over    bool   // refused because the client asks too much at once
}

// maxRetained bounds the operations whose slots an idle inbound keeps.
const maxRetained = 4096

// parse decodes a frame into in.ops. It marks an invalid operation as refused and goes on with the next. An error means
// that the rest of the frame cannot be decoded, which ends the stream.
func (in *inbound) parse(frame []byte, class rpc.Class) error {
	in.ops, in.gets = in.ops[:0], false
	for len(frame) > 0 {
		var p parsed
		raw, rest, err := wire.DecodeOp(frame, &p.op)
		if err != nil {
			id, ok := requestID(frame)
			if ok {
				p.op.Req, p.refused = id, err.Error()
				in.ops = append(in.ops, p)
			}
			total := uint64(0)
			if len(frame) >= wire.HeaderSize {
				total = uint64(binary.BigEndian.Uint32(frame))
			}
			if total < wire.HeaderSize || total > uint64(len(frame)) {
				return err
			}
			frame = frame[total:]
			continue
		}
		frame, p.raw = rest, raw
		if p.op.Code == wire.OpSeen {
			in.seen = wire.SeenOf(&p.op)
			continue
		}
		if p.op.Code.HasPriority() {
			p.op.Low = wire.UnmarkLow(raw) || in.low
			p.op.Flags &^= wire.FlagLowPriority
		}
		if p.op.Code == wire.OpScan {
			p.op.TakeScanTag()
			p.op.Owner = cmp.Or(in.owner, p.op.Owner)
			p.op.Low = p.op.Owner != 0 && (p.op.Low || in.low) // the cluster's own scans never yield
		}
		in.gets = in.gets || isClientGet(&p.op)
		p.op.TakeNamed(raw)
		if err := check(&p.op, class); err != nil {
			p.refused = err.Error()
		}
		if renewal, ok := wire.RenewalOf(&p.op); ok && class == rpc.ClassClient {
			renewal.Owner = in.name
			p.op.Key = renewal.Op().Key
		}
		if p.op.IsLock() && len(p.op.Value) > 0 && p.refused == "" && class == rpc.ClassClient {
			lock := wire.LockOf(&p.op)
			lock.Client = in.address
			p.op.Value = lock.Encode()
			p.raw = p.op.Append(nil)
		}
		in.ops = append(in.ops, p)
	}
	return nil
}

// release drops the references into the frame.
func (in *inbound) release() {
	clear(in.ops)
	in.tooMany.end()
	in.tooLarge.end()
	if cap(in.ops) > maxRetained {
		*in = inbound{low: in.low, owner: in.owner, name: in.name, address: in.address, seen: in.seen}
	}
}

// check applies the limits of every operation and the spaces that a class of streams may touch.
func check(op *wire.Op, class rpc.Class) error {
	if err := op.Validate(); err != nil {
		return err
	}
	if op.ReadsStep() {
		return nil
	}
	if op.Code.BetweenNodes() {
		if class != rpc.ClassNode {
			return fmt.Errorf("%s is only allowed between nodes: %w", op.Code, wire.ErrInvalid)
		}
		return nil
	}
	if op.HasRequestID() && class != rpc.ClassNode { // a client could name the request of another principal
		return fmt.Errorf("%s: only nodes may send a session without a timestamp: %w", op.Code, wire.ErrInvalid)
	}
	if op.Code.IsWrite() == op.Code.IsRead() {
		return fmt.Errorf("%s is not a standalone operation: %w", op.Code, wire.ErrInvalid)
	}
	if err := checkSpace(op.Code, op.Key, op.Value, class); err != nil {
		return err
	}
	for _, s := range wire.Steps(op.Steps()) {
		if err := checkSpace(s.Code, s.Key, s.End(), class); err != nil {
			return err
		}
	}
	return nil
}

// checkSpace says whether a stream of a class may touch a key or range. A point key needs a byte after its space.
func checkSpace(code wire.OpCode, key, end []byte, class rpc.Class) error {
	ranged := code.OnRange() || code == wire.OpCheckRange
	routesOnly := code == wire.OpBatch || code == wire.OpTransact || code == wire.OpClaim
	space := key[0]
	switch {
	case space != base.SpaceUser && space != base.SpaceSystem:
		return fmt.Errorf("%s: key in unknown space %#02x: %w", code, space, wire.ErrInvalid)
	case class != rpc.ClassNode && space != base.SpaceUser:
		return fmt.Errorf("%s: clients may not access the system space: %w", code, wire.ErrInvalid)
	case ranged && string(end) > string([]byte{space + 1}):
		return fmt.Errorf("%s: range leaves its key space: %w", code, wire.ErrInvalid)
	case !ranged && !routesOnly && len(key) < 2:
		return fmt.Errorf("%s: empty key: %w", code, wire.ErrInvalid)
	}
	return nil
}
