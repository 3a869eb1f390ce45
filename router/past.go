package router

import (
	"context"
	"errors"
	"iter"
	"runtime"
	"time"

	"github.com/shardd/shardd/internal/wire"
)

var (
	// ErrUnsettled says that OpenPast has found no state, and that a read snapshot would give one.
	ErrUnsettled = errors.New("only a read snapshot can give a state")
	// ErrHistoryLost says that rows have changed since the version of a read, and that no node still has the old ones. The
	// errors that wrap it name the cause.
	ErrHistoryLost = errors.New("rows have changed, and no node has the old ones")
)

// Past is a State whose history the nodes keep, so that it can be read while writes go on. It is safe for concurrent use.
type Past struct {
	State

	r       *Router
	renewer *renewer
	began   time.Time // before its State was chosen
}

// OpenPast finds a State of some spans. It fails with ErrUnsettled or an *Error. The caller should Close the result.
func (r *Router) OpenPast(ctx context.Context, spans wire.Spans, need Need) (*Past, error) {
	c, err := r.choose(ctx, spans, need)
	if err != nil {
		return nil, err
	}
	return c.open(ctx, false), nil
}

// OpenPastAt is OpenPast for a version that another Past or a Tracker has.
func (r *Router) OpenPastAt(ctx context.Context, spans wire.Spans, version uint64) (*Past, error) {
	c, err := r.chooseAt(ctx, spans, version)
	if err != nil {
		return nil, err
	}
	return c.open(ctx, true), nil
}

// open has the nodes keep the history. borrowed is as in wire.Renewal.
func (c *choice) open(ctx context.Context, borrowed bool) *Past {
	version := c.Version
	p := &Past{State: c.State, r: c.r, began: c.began, renewer: c.r.renew(c.nodesToAsk(ctx), borrowed, func() uint64 { return version })}
	runtime.AddCleanup(p, (*renewer).abandon, p.renewer)
	return p
}

// Close ends the reader, so that the nodes keep nothing for it.
func (p *Past) Close() { p.renewer.stop() }

// Get reads keys of the spans, as DoMany does. It fails with ErrHistoryLost or an *Error.
func (p *Past) Get(ctx context.Context, keys [][]byte) ([]wire.Response, error) {
	responses, err := p.r.getTracked(ctx, keys, p.when(), new(ReadSet))
	for i := 0; i < len(responses) && err == nil; i++ {
		err = p.r.check(&p.State, keys[i], nil, responses[i].Lag, responses[i].Flags)
	}
	return responses, err
}

// Scan iterates over the rows of a span within those of the Past. Of the options it heeds Reverse, KeysOnly and Limit. It fails like Get.
func (p *Past) Scan(ctx context.Context, span wire.Span, o ScanOptions) iter.Seq2[wire.Row, error] {
	o = ScanOptions{Reverse: o.Reverse, KeysOnly: o.KeysOnly, Limit: o.Limit, ReadMode: ReadMode{Expiry: true}, at: &p.State}
	return p.r.Scan(ctx, span.Start, span.End, o)
}
