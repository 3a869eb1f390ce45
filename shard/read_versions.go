package shard

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/isolation"
)

// Versions to read at (docs/design/atomic.md#reading-at-a-version). A transaction gets its version from the timestamps of nodes, or
// from probes of shards. A node reads at a version only if it trusts it, and logs it if the ceiling does not cover it.

// TimestampAsker is an IndexAsker that can also send a wire.TimestampOp to another store. It has the same contract.
type TimestampAsker interface {
	AskTimestamp(to base.StoreID, timeout time.Duration, done func(wire.Response, error))
}

// trusted returns the highest version that a client cannot have made up. A read at a higher one would push all later versions there.
// It is above the ceiling that any store with a right clock may have, so an election elsewhere causes no request for a confirmation.
func (s *Store) trusted() uint64 {
	highestCeiling := wire.TimestampAt(s.clock.Wall().Add(ceilingLead + time.Second + 2*ceilingStep))
	return max(s.locks.shared.Now(), s.recordedCeiling(), highestCeiling) + wire.ReadSlack
}

// Trusts reports whether the store knows that a client has not made a version up.
func (s *Store) Trusts(version uint64) bool {
	return version <= s.locks.shared.Logged() || version <= s.trusted()
}

// timestamp answers a wire.TimestampOp (T12).
func (s *Store) timestamp(op *wire.Op) wire.Response {
	t := wire.NodeTime{Trusted: s.trusted(), Wall: wire.TimestampAt(s.clock.Wall()), Ceiling: s.recordedCeiling()}
	if peers := s.PeerStores(); len(peers) > 0 {
		t.LastPeer = slices.Max(peers)
	}
	var resp wire.Response
	shared := &s.locks.shared
	renewal, renews := wire.RenewalOf(op)
	if renews {
		t.Logged = shared.Logged()
		if renewal.Version <= t.Trusted {
			s.feeds.log.Renew(renewal)
			shared.RaiseFloor(renewal.Version)
		} else if op.Issuer != 0 {
			return isolation.NeedsEntry(op.Began) // awaitExpiry asks the issuer
		}
		if renewal.Durable && renewal.Version > t.Ceiling && s.live != nil {
			return isolation.NeedsEntry(op.Began) // awaitExpiry waits for the ceiling
		}
	} else {
		t.Logged = s.feeds.log.Begin(shared.Logged)
		t.Trusted = max(t.Trusted, t.Logged)
		shared.RaiseFloor(t.Logged) // from now on, the writes of this store stay out of the reader's past
		if s.isStandby() {
			resp.Flags = wire.FlagStandby
		}
	}
	// A restart forgets the floor. The next process writes above its clock, its ceiling, and the floors of those who elect it.
	t.Visible = shared.Visible(max(max(t.Wall, 1)-1, min(shared.Floor(), t.Ceiling)))
	var leaders []byte
	if renewal.ListsLeaders {
		leaders = s.leaders(op.Readable).Append(nil)
		t.Logged = shared.Logged() // the store may just have been elected
	}
	resp.Payload = append(t.Encode(), leaders...)
	return resp
}

// leaders says who leads the replicas. A replica forgets its leader before it votes. So after a floor was raised, each vote either shows
// here or carries that floor (T24).
func (s *Store) leaders(readable *wire.Spans) (all wire.Leaders) {
	all.Readable = *cmp.Or(readable, &wire.Spans{wire.UserSpan(nil, nil)})
	now := s.clock.Boot()
	for _, r := range s.replicas.unordered() {
		l := *r.lead.Load()
		if l.leader == 0 {
			l.store = 0 // and not the target of a transfer
		}
		if !slices.Contains(all.Followed, l.store) {
			all.Followed = append(all.Followed, l.store)
		}
		// Without a lease, a leader may not know yet that it is deposed. And it may have given keys away in a split that it has to apply.
		if held := r.leaseAt(now); held != nil && r.applied.Load() >= max(held.first, min(r.commit.Load(), held.boundary)) {
			d := r.desc.Load()
			all.Led += all.Readable.Within(d.Start, d.End).Checksum()
		}
	}
	return all
}

// probe answers a wire.PastProbe.
func (s *Store) probe(r *replica, op *wire.Op) wire.Response {
	epoch := r.desc.Load().Epoch.Version
	if op.At > 1 {
		return s.raiseShardFloor(r, op, epoch)
	}
	p, refusal, ok := r.isolation.Probe(op)
	if resp, serves := r.checkView(op, epoch, nil); !serves {
		return resp
	} else if !ok {
		return refusal
	}
	if op.At != 0 && r.belowCeiling(p.Due) {
		p.Floor = max(p.Due, 1) - 1
		r.isolation.RaiseFloor(p.Floor)
	}
	p.Logged, p.Slack = max(s.feeds.log.Begin(s.locks.shared.Logged), 1), wire.ReadSlack
	return wire.Response{Flags: r.standbyFlag(op), Arg: uint64(s.cfg.Store), Payload: p.Encode()}
}

// raiseShardFloor answers a wire.RaisingProbeOp.
func (s *Store) raiseShardFloor(r *replica, op *wire.Op, epoch uint64) wire.Response {
	raised := s.Trusts(op.At) && r.isolation.Fix(op.Span(), op.At)
	resp, serves := r.checkView(op, epoch, nil)
	if serves && !raised {
		return isolation.NeedsEntry(op.Began)
	}
	return resp
}

// RaiseFloor gives all later writes of the store higher versions than one that a node has given out (T25).
func (s *Store) RaiseFloor(version uint64) { s.locks.shared.RaiseFloor(version) }

// confirmVersion asks the node that a version comes from, and calls done with OK if the store trusts the version now.
func (s *Store) confirmVersion(op *wire.Op, done waiterFunc) {
	version, issuer := op.At, base.StoreID(op.Issuer)
	future := textResponse(wire.Invalid, fmt.Sprintf("version %d lies in the future: read at a version that a transaction has returned", version))
	asker, ok := s.cfg.Indexes.(TimestampAsker)
	if !ok || issuer == 0 || issuer == s.cfg.Store {
		done(future)
		return
	}
	asker.AskTimestamp(issuer, indexTimeout, func(resp wire.Response, err error) {
		switch t, ok := wire.NodeTimeOf(&resp); {
		case err != nil || !ok:
			done(textResponse(wire.Unavailable, fmt.Sprintf("version %d is far ahead of this node's clock, and %s does not confirm it", version, issuer)))
		case t.Trusted < version:
			done(future)
		default:
			s.locks.shared.RaiseFloor(version)
			done(wire.Response{})
		}
	})
}

// logEntry proposes an entry that changes no row. Like every entry, it takes the floor into the log.
func (r *replica) logEntry(deadline time.Duration, done waiterFunc) {
	s, op := r.store, wire.RaiseOp(r.shard, 0, 0)
	now := s.clock.Boot()
	req := WriteRequest{Shard: r.shard, Version: r.desc.Load().Epoch.Version, Raw: op.Append(nil), Deadline: s.deadline(deadline, now), Waiter: done}
	op.Key = r.desc.Load().Start // for the sample of the load
	if resp, ok := r.enqueue(&req, &op, now); !ok {
		r.complete(done, 0, resp)
		return
	}
	s.pool.Enqueue(uint64(r.shard))
}

// startEntry puts the entry of a proposal in flight. data has room for the header, and then the operations. The result has a raise
// between the two if the entry needs one.
func (r *replica) startEntry(p *proposal, data []byte, wall uint64) []byte {
	p.entry.Ops = data[wire.EntryHeaderSize:]
	floor, intent, ok := r.isolation.Propose(&p.entry, wall)
	if !ok {
		return data
	}
	raise := wire.RaiseOp(r.shard, floor, intent)
	p.reqs = slices.Insert(p.reqs, 0, WriteRequest{state: p.reqs[0].state}) // nobody waits for it, but measureDelay times the first request
	return append(raise.Append(make([]byte, wire.EntryHeaderSize, len(data)+raise.Size())), p.entry.Ops...)
}

// logFloor precedes a command that changes the shard's keys or voters, after which the ceiling may not reach the next leader (T19).
// The caller ends e. It runs on the worker.
func (r *replica) logFloor(e *isolation.Entry) error {
	floor, intent, ok := r.isolation.Propose(e, 0)
	if !ok || r.frozen.Load() != nil {
		return nil
	}
	h, raise := wire.EntryHeader{Kind: wire.EntryData, Count: 1}, wire.RaiseOp(r.shard, floor, intent)
	return r.worker.rn.Propose(raise.Append(h.Append(nil)))
}
