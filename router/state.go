package router

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// State names the rows at one version, and has all that a read there must know. It is plain data, so any router of the cluster can
// read there. A Past keeps its history, a Tracker records what was read in it, and a token carries it to another node. Version.go
// chooses it.
type State struct {
	// Span has the keys that the version was chosen for.
	Span wire.Span
	// Version includes every write of the span that was acknowledged before the State was chosen. It is 0 until then.
	Version uint64
	// Due is a time before the State was chosen. Rows that have expired by then count as absent (T26). A leader removes such a row
	// before it responds, so no later reader finds it again (E1).
	Due uint64
	// Issuer can confirm the version to a node whose clock is far behind.
	Issuer uint32
	// Standby says that the version lies between two steps of a standby.
	Standby bool
	// Missing is a node that has not contributed to the version and may be the only voter of a shard, or 0.
	Missing base.StoreID
	// Silent has the shards that have not responded, or that the caller could not ask. They may have writes that the version lacks, or later ones below it (T24).
	Silent wire.Spans
	// Unconfirmed has Rows only in the token of a first page from a node of 0.7.0. Nothing may be read there before Router.Confirm.
	Unconfirmed Read

	earlier uint64 // no write up to this version follows one that the state lacks (T23); may be 0
}

var errSilentShard = errors.New("when the read began, the shard did not respond or the caller had no grant on it: begin again")

// when says which rows one request returns. The zero value stands for the present ones.
type when struct {
	mode   wire.PastMode
	at     uint64
	issuer uint32
	due    uint64 // the router leaves out the rows that have expired by then
}

func (s *State) when() when { return when{wire.ReadAt, s.Version, s.Issuer, s.Due} }

// latest returns the request for the present rows, after which later writes get higher versions than w's.
func (w when) latest() when { return when{mode: wire.ReadLatest, at: w.at, issuer: w.issuer} }

func (w when) set(op *wire.Op) {
	op.Past, op.At, op.Issuer = w.mode, w.at, w.issuer
	if w.due != 0 {
		op.Flags |= wire.FlagExpiry
	}
}

func (w when) hides(expiry uint64) bool { return expiry != 0 && expiry <= w.due }

// hideExpired turns the result of a get, whose timestamps are cut off, into an absent key if its row has expired. Otherwise it cuts the
// expiry off too, unless the caller wants it.
func (w when) hideExpired(resp *wire.Response, wanted bool) {
	if w.due == 0 {
		return
	}
	plain := *resp
	switch expiry := plain.CutExpiry(); {
	case resp.Code != wire.OK || w.hides(expiry):
		resp.Code, resp.Arg, resp.Payload = wire.NotFound, 0, nil
	case !wanted:
		*resp = plain
	}
}

// dropExpired removes the expired rows of a page, and the expiries of the others unless the caller wants them.
func (w when) dropExpired(p *page, wanted bool) {
	if w.due == 0 || p.firstExpiry == 0 || wanted && !w.hides(p.firstExpiry) {
		return
	}
	rows := make([]byte, 0, len(p.rows))
	for row := range p.all {
		if w.hides(row.Expiry) {
			p.n--
			continue
		}
		if !wanted {
			row.Expiry = 0
		}
		rows = row.Append(rows)
	}
	p.rows = rows
}

// check fails for a read of the keys from key up to end in a Silent shard. end is nil for one key. In a shard of the Missing node alone,
// it accepts only a result that is still the present one. It also fails if the result is the first sign of a standby, as when the one
// node that knows of it has given no timestamp.
func (r *Router) check(s *State, key, end []byte, lag wire.Lag, flags uint8) error {
	if isStandby(flags) && !s.Standby {
		return fmt.Errorf("%w: the read began before it knew that the cluster is a standby", ErrHistoryLost)
	}
	complete := s.Missing == 0 || lag != 0
	if complete && len(s.Silent) == 0 {
		return nil
	}
	keys := wire.SpanOf(key)
	if bytes.Compare(end, key) > 0 {
		keys.End = end
	}
	e := r.cache.at(key)
	otherVoter := func(rep base.ReplicaDesc) bool { return rep.Role != base.RoleLearner && rep.Store != s.Missing }
	complete = complete || e != nil && slices.ContainsFunc(e.desc.Replicas, otherVoter)
	if complete && !s.Silent.Meets(wire.Spans{keys}) {
		return nil
	}
	return &Error{Op: wire.OpGet, Key: key, Kind: ErrUnavailable, Reason: errSilentShard}
}
