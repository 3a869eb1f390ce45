package router

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"runtime"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

var (
	// ErrUnsettled says that OpenPast has found no state, and that a read snapshot would give one.
	ErrUnsettled = errors.New("only a read snapshot can give a state")
	// ErrHistoryLost says that rows have changed since the version of a read, and that no node still has the old ones. The
	// errors that wrap it name the cause.
	ErrHistoryLost = errors.New("rows have changed, and no node has the old ones")
)

// Past is the state of the rows at one version, which can be read while writes go on. It is safe for concurrent use.
type Past struct {
	// Version is at least the version of every row. The state has exactly the writes up to it.
	Version uint64
	// Exact says that the state was the present one at an instant during OpenPast.
	Exact bool

	r        *Router
	when     when
	renewer  *renewer
	borrowed bool // see wire.Renewal.Borrowed

	began   time.Time    // when OpenPast was called
	earlier uint64       // no write up to this version follows one that the state lacks; may be 0
	due     uint64       // see State.Due
	ceiling uint64       // the lowest of all nodes, if all have responded
	visible uint64       // the lowest wire.NodeTime.Visible, likewise
	missing base.StoreID // the one node that has given no timestamp, or 0
	standby bool         // the version is chosen for a standby
	silent  wire.Spans   // whose shards have not responded to a probe
}

// PastKind says what the caller of OpenPast needs of the state.
type PastKind uint8

const (
	// AnyPast takes one round trip.
	AnyPast PastKind = iota
	// ConfirmablePast takes a second one, so that Tracker.Confirm seldom has to repeat the reads.
	ConfirmablePast
	// ExactPast accepts only an Exact state, which the spans can have if they lie in one shard.
	ExactPast
)

// OpenPast finds a version that includes every write of some spans that was acknowledged before the call (T12). It fails with
// ErrUnsettled or an *Error. The caller should Close the result.
func (r *Router) OpenPast(ctx context.Context, spans wire.Spans, kind PastKind) (*Past, error) {
	p := &Past{r: r, began: time.Now()}
	nodes, err := p.findVersion(ctx, spans, kind == ExactPast)
	if err != nil {
		return nil, err
	}
	if kind != ExactPast {
		p.followTime()
	}
	if kind == ConfirmablePast {
		p.findEarlier(ctx, nodes)
	}
	if err := p.avoidStep(ctx, spans); err != nil {
		return nil, err
	}
	p.open(nodes)
	return p, nil
}

// OpenPastAt is OpenPast for a version that another Past or a Tracker has.
func (r *Router) OpenPastAt(ctx context.Context, spans wire.Spans, version uint64) (*Past, error) {
	p := &Past{r: r}
	nodes, err := p.findVersion(ctx, spans, false) // a node with a slow clock needs to know who can confirm the version
	if err != nil {
		return nil, err
	}
	p.Version, p.earlier, p.missing, p.silent = version, wire.NoChange, 0, nil
	p.borrowed = true
	p.open(nodes)
	return p, nil
}

func (p *Past) open(nodes []base.StoreID) {
	version := max(p.Version, 1)
	p.Version, p.when.mode, p.when.at = version, wire.ReadAt, version
	p.renewer = p.r.renew(nodes, p.borrowed, func() uint64 { return version })
	runtime.AddCleanup(p, (*renewer).abandon, p.renewer)
}

// Close ends the reader, so that the nodes keep nothing for it.
func (p *Past) Close() { p.renewer.stop() }

// check fails if the version may lack an acknowledged write of a shard, unless the result of a read is still the present one.
// It also fails if the result is the first sign of a standby, as when the one node that knows of it has given no timestamp.
func (p *Past) check(key []byte, lag wire.Lag, flags uint8) error {
	if isStandby(flags) && !p.standby {
		return fmt.Errorf("%w: the read began before it knew that the cluster is a standby", ErrHistoryLost)
	}
	if lag != 0 || (p.missing == 0 && len(p.silent) == 0) {
		return nil
	}
	e := p.r.cache.at(key)
	otherVoter := func(rep base.ReplicaDesc) bool { return rep.Role != base.RoleLearner && rep.Store != p.missing }
	if e != nil && slices.ContainsFunc(e.desc.Replicas, otherVoter) && !p.silent.Meets(wire.Spans{{Start: e.desc.Start, End: e.desc.End}}) {
		return nil
	}
	return &Error{Op: wire.OpGet, Key: key, Kind: ErrUnavailable, Reason: errors.New("the shard did not respond when the transaction began")}
}

// Get reads keys of the spans, as DoMany does. It fails with ErrHistoryLost or an *Error.
func (p *Past) Get(ctx context.Context, keys [][]byte) ([]wire.Answer, error) {
	answers, err := p.r.getTracked(ctx, keys, p.when, new(ReadSet))
	for i := 0; i < len(answers) && err == nil; i++ {
		err = p.check(keys[i], answers[i].Lag, answers[i].Flags)
	}
	return answers, err
}

// Scan iterates over the rows of a span within those of the Past. Of the options it heeds Reverse, KeysOnly and Limit. It fails like Get.
func (p *Past) Scan(ctx context.Context, span wire.Span, o ScanOptions) iter.Seq2[wire.Row, error] {
	return p.r.Scan(ctx, span.Start, span.End, ScanOptions{Reverse: o.Reverse, KeysOnly: o.KeysOnly, Limit: o.Limit, past: p})
}
