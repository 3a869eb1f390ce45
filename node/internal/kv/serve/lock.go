package serve

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"time"

	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// The locks of the unary API. The caller keeps the state of a router.Locks as a token, so any node can serve its next call:
//
//	u8 locksToken | u8 exclusive | u64 owner | u64 born | steps | u32 CRC-32 of all that
//
// Like a read token, it proves no right.

const locksHeaderSize = 18

// encodeLocks returns nil for a transaction without keys.
func encodeLocks(l *router.Locks) []byte {
	if len(l.Steps) == 0 {
		return nil
	}
	b := append(make([]byte, 0, locksHeaderSize+len(l.Steps)+crc32.Size), byte(locksToken), 0)
	if l.Exclusive {
		b[1] = 1
	}
	b = append(binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, l.Owner), l.Born), l.Steps...)
	return binary.BigEndian.AppendUint32(b, crc32.ChecksumIEEE(b))
}

func isLocksToken(token []byte) bool { return len(token) > 0 && tokenKind(token[0]) == locksToken }

// LockedIn returns the steps in a token of Lock. They are valid, and lie in the user space. It returns nil for anything else.
func LockedIn(token []byte) []byte {
	end := len(token) - crc32.Size
	if !isLocksToken(token) || end <= locksHeaderSize || crc32.ChecksumIEEE(token[:end]) != binary.BigEndian.Uint32(token[end:]) {
		return nil
	}
	steps := token[locksHeaderSize:end:end]
	batch := wire.Op{Code: wire.OpBatch, Key: base.UserStart(), Value: steps}
	if len(steps) > base.MaxBatchSize || check(&batch, rpc.ClassClient) != nil {
		return nil
	}
	return steps
}

// decodeLocks takes an empty token for no locks.
func decodeLocks(ctx context.Context, m *Member, token []byte) (*router.Locks, error) {
	l := m.Router.NewLocks()
	if len(token) == 0 {
		return l, nil
	}
	if l.Steps = LockedIn(token); l.Steps == nil {
		return nil, invalid("the claim %v", errBadToken)
	}
	l.Exclusive, l.Owner, l.Born = token[1] != 0, binary.BigEndian.Uint64(token[2:]), binary.BigEndian.Uint64(token[10:])
	l.Client = clientOf(ctx)
	return l, nil
}

// heldBy decodes the claim of a Commit, which comes from Lock or from Claim.
func heldBy(ctx context.Context, m *Member, token []byte) (l *router.Locks, c router.Claim, err error) {
	if isLocksToken(token) {
		l, err = decodeLocks(ctx, m, token)
		return l, c, err
	}
	l = m.Router.NewLocks()
	c, err = decodeClaim(token)
	l.Owner = cmp.Or(c.Owner, l.Owner)
	return l, c, err
}

// Lock implements KVService.
func (k *kvService) Lock(ctx context.Context, req *pb.LockRequest) (*pb.LockResponse, error) {
	m, err := k.s.cfg.Member()
	if err != nil {
		return nil, err
	}
	c := lockCall{k: k, r: m.Router, req: req, resp: &pb.LockResponse{}}
	if err := c.parse(ctx, m); err != nil {
		return nil, err
	}
	ctx, cancel := withDefaultTimeout(withScanOwner(ctx))
	defer cancel()
	held := c.locks.Steps
	switch {
	case len(req.Keys) > 0:
		err = c.lockKeys(ctx)
	case req.First != nil:
		err = c.lockFirst(ctx)
	case req.Protect != nil:
		err = c.protect(ctx)
	default:
		c.resp.Granted, err = c.locks.Try(ctx, nil)
	}
	if err == nil && len(c.locks.Steps) > base.MaxBatchSize {
		err = invalid("the locked keys take more than %d bytes: split the transaction", base.MaxBatchSize)
	}
	if err = cmp.Or(err, ctx.Err()); err != nil {
		c.locks.Revert(ctx, held) // the caller gets no token for the new keys
		return nil, lockStatus(err)
	}
	c.resp.Claim = encodeLocks(c.locks)
	return c.resp, nil
}

func lockStatus(err error) error {
	if _, isStatus := status.FromError(err); isStatus {
		return err
	}
	if errors.Is(err, router.ErrLockLost) {
		return aborted("the holder of a locked key")
	}
	return statusOf(err)
}

// lockCall is one call of Lock.
type lockCall struct {
	k       *kvService
	r       *router.Router
	req     *pb.LockRequest
	resp    *pb.LockResponse
	locks   *router.Locks
	earlier router.ReadSet
}

func (c *lockCall) parse(ctx context.Context, m *Member) (err error) {
	req := c.req
	hold := cmp.Or(time.Duration(req.HoldMs)*time.Millisecond, wire.MaxClaim)
	switch {
	case len(req.Keys) > 0 && (req.First != nil || req.Protect != nil), req.First != nil && req.Protect != nil:
		return invalid("the request may have only one of keys, first and protect")
	case req.NoWait && len(req.Keys) == 0:
		return invalid("no_wait needs keys")
	case len(req.Keys) > maxMultiGet:
		return invalid("the request has %d keys, but the limit is %d", len(req.Keys), maxMultiGet)
	case len(req.RunId) > maxRequestID:
		return invalid("the run id has %d bytes, but the limit is %d", len(req.RunId), maxRequestID)
	case hold > wire.MaxClaim:
		return invalid("hold_ms is %d, but the limit is %d", req.HoldMs, wire.MaxClaim.Milliseconds())
	}
	if c.locks, err = decodeLocks(ctx, m, req.Claim); err != nil {
		return err
	}
	if born := c.locks.Born; req.NewRun { // a new owner, so that a late release of the last run does no harm
		c.locks = m.Router.NewLocks()
		c.locks.Born = born
	}
	if req.RunId != "" && len(c.locks.Steps) == 0 {
		principal, _ := ctx.Value(principalKey{}).(string)
		hash := hashRequest(principal, req.RunId, &wire.Op{Code: wire.OpClaim})
		c.locks.Owner = binary.BigEndian.Uint64(hash[:]) | 1
	}
	c.locks.Hold, c.locks.Client = hold, clientOf(ctx)
	c.earlier, err = DecodeReadTokens(req.ReadTokens)
	return err
}

func userKeys(keys [][]byte) (routing [][]byte, err error) {
	routing = make([][]byte, len(keys))
	for i, key := range keys {
		if routing[i], err = userKey(key); err != nil {
			return nil, err
		}
	}
	return routing, nil
}

func (c *lockCall) lockKeys(ctx context.Context) error {
	keys, err := userKeys(c.req.Keys)
	if err != nil {
		return err
	}
	take := c.locks.Poll
	if c.req.NoWait {
		take = c.locks.Try
	}
	if c.resp.Granted, err = take(ctx, router.LockSteps(keys...)); !c.resp.Granted {
		return err
	}
	return c.read(ctx, c.req.Keys, keys)
}

func (c *lockCall) lockFirst(ctx context.Context) error {
	lo, hi, err := userRange(c.req.First.Start, c.req.First.End)
	if err != nil {
		return err
	}
	key, err := c.locks.First(ctx, wire.Span{Start: lo, End: hi}, func(key []byte) (bool, error) {
		err := c.read(ctx, [][]byte{key[1:]}, [][]byte{key})
		return len(c.resp.Rows) > 0, err
	})
	if key == nil || err != nil {
		c.resp.Reset()
		return err
	}
	c.resp.Granted = true
	return nil
}

// read puts the present rows of some keys into the response. It fails unless the transaction's earlier reads hold in the same state.
func (c *lockCall) read(ctx context.Context, user, routing [][]byte) (err error) {
	g := multiGet{
		r: c.r, req: &pb.MultiGetRequest{Keys: user, Read: &pb.ReadOptions{Track: true}, Paged: true},
		keys: routing, mode: router.ReadMode{Expiry: true}, first: c.k.s.cfg.FirstKeys,
		taken: min(len(c.locks.Steps), pageBytes/2), // the first row always fits
	}
	var state router.State
	if len(c.earlier) > 0 {
		all, _ := wire.Union(append(c.earlier.Spans(), g.hull())).Hull().Shortened()
		if state, err = c.r.FindState(ctx, all, router.Need{Validated: true}); err != nil {
			return err
		}
	}
	got, err := g.run(ctx, &state)
	if err == nil {
		err = c.k.confirmIn(ctx, c.r, &state, c.earlier)
	}
	if err != nil {
		return lostWithout(nil, err)
	}
	c.resp.Rows, c.resp.Answered, c.resp.ReadToken = got.Rows, got.Answered, got.ReadToken
	return nil
}

func (c *lockCall) protect(ctx context.Context) error {
	p := c.req.Protect
	reads, err := DecodeReadTokens(p.ReadTokens)
	if err != nil {
		return err
	}
	keys, err := userKeys(p.Keys)
	if err != nil {
		return err
	}
	for _, key := range keys {
		reads = append(reads, router.Read{Key: key})
	}
	steps, err := appendSteps(reads.Conditions(nil), p.Steps, wire.Suffixes{})
	if err != nil {
		return err
	}
	if scan := p.Scan; scan != nil {
		lo, hi, err := userRange(scan.Start, scan.End)
		if err != nil {
			return err
		}
		step, err := c.r.StepOfScan(ctx, wire.Span{Start: lo, End: hi}, min(int(scan.Limit), router.ProtectedRows), scan.Reverse)
		if err != nil {
			return err
		}
		steps = append(steps, step...)
	}
	c.locks.Exclusive = c.locks.Exclusive || len(keys) > 0 || p.Scan != nil
	c.resp.Granted, err = c.locks.Poll(ctx, router.WithoutSharedWrites(steps))
	return err
}
