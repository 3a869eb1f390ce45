package txn

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
)

// resolveTimeout bounds one attempt to end an attempt. Recovery makes the next.
const resolveTimeout = 3 * time.Second

// Seal returns the record of a participant without its steps, or nil if the participant is not prepared. It never will be then. Once
// a batch is resolved in all its shards, nil may be the response even though the batch has happened.
func (c *Coordinator) Seal(ctx context.Context, id wire.TxnID, number int, anchor []byte) (*wire.Participant, error) {
	return sealResponse(c.cfg.Router.Do(ctx, sealOp(id, number, anchor)))
}

func sealOp(id wire.TxnID, number int, anchor []byte) wire.Op {
	return wire.Op{Code: wire.OpSeal, Key: anchor, Arg: uint64(number), Value: id[:]}
}

func sealResponse(resp wire.Response, err error) (*wire.Participant, error) {
	if err != nil || resp.Code != wire.OK {
		return nil, err
	}
	p, err := wire.DecodeParticipant(resp.Payload)
	return &p, err
}

// seal decides an attempt whose other participants are prepared, by the participants with these numbers. It returns the highest of their
// versions, or 0 if one is not prepared. spans are those of all participants.
func (c *Coordinator) seal(ctx context.Context, id wire.TxnID, spans []wire.Span, numbers []int) (version uint64, err error) {
	ops := make([]wire.Op, len(numbers))
	for i, n := range numbers {
		ops[i] = sealOp(id, n, spans[n].Start)
	}
	responses, errs := c.cfg.Router.DoMany(ctx, ops)
	missing := false
	for i := range responses {
		switch p, failure := sealResponse(responses[i], errs[i]); {
		case failure != nil:
			err = cmp.Or(err, failure)
		case p == nil:
			missing = true
		case p.State == wire.ParticipantCommitted:
			return p.Version, nil
		default:
			version = max(version, p.Version)
		}
	}
	if missing {
		return 0, nil
	}
	return version, err
}

// resolve commits an attempt with a version, or aborts it with 0, in every shard that has keys of spans (T5).
func (c *Coordinator) resolve(ctx context.Context, id wire.TxnID, spans []wire.Span, version uint64) (err error) {
	for len(spans) > 0 {
		ops := make([]wire.Op, len(spans))
		for i, s := range spans {
			ops[i] = wire.Op{Code: wire.OpResolve, Key: s.Start, Arg: version, Value: id[:]}
		}
		responses, errs := c.cfg.Router.DoMany(ctx, ops)
		var rest []wire.Span
		for i, s := range spans {
			switch reach := responses[i].Payload; {
			case errs[i] != nil:
				err = cmp.Or(err, errs[i])
			case bytes.Compare(reach, s.Start) <= 0:
				err = errors.New("a shard responded for keys beyond the end of its range")
			case bytes.Compare(reach, s.End) < 0:
				rest = append(rest, wire.Span{Start: reach, End: s.End})
			}
		}
		spans = rest
	}
	return err
}

// resolvedParticipant is a record that its shard may forget.
type resolvedParticipant struct {
	id     wire.TxnID
	anchor []byte
}

const (
	// forgetPause is how long records gather, so that a shard gets one Forget for many.
	forgetPause = 100 * time.Millisecond
	// maxResolved bounds the records that wait for it. Recovery finds the others.
	maxResolved = 16 << 10
)

// forget has the records of an attempt dropped soon. All its shards have confirmed its Resolve (T4).
func (c *Coordinator) forget(id wire.TxnID, spans []wire.Span) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range spans[:min(len(spans), maxResolved-len(c.mu.resolved))] {
		c.mu.resolved = append(c.mu.resolved, resolvedParticipant{id, bytes.Clone(s.Start)})
	}
	ctxutil.Poke(c.wake)
}

func (c *Coordinator) forgetLoop(ctx context.Context) {
	for ctxutil.Await(ctx, c.wake) && ctxutil.Sleep(ctx, forgetPause) {
		c.mu.Lock()
		participants := c.mu.resolved
		c.mu.resolved = nil
		c.mu.Unlock()
		c.sendForgets(ctx, participants)
	}
}

// sendForgets does not look at the responses: recovery finds a record that is left.
func (c *Coordinator) sendForgets(ctx context.Context, participants []resolvedParticipant) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	var ops []wire.Op
	at := make(map[base.ShardID]int)
	for _, p := range participants {
		rt, err := c.cfg.Router.Locate(ctx, p.anchor)
		if err != nil {
			continue
		}
		i, ok := at[rt.Desc.Shard]
		if !ok {
			i, at[rt.Desc.Shard] = len(ops), len(ops)
			ops = append(ops, wire.Op{Code: wire.OpForget, Key: p.anchor})
		}
		ops[i].Value = append(ops[i].Value, p.id[:]...)
	}
	c.cfg.Router.DoMany(ctx, ops)
}
