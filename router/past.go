package router

import (
	"cmp"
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
	version, flags := c.Version, wire.Renewal{Borrowed: need.Version != 0}
	p := &Past{State: c.State, r: r, began: c.began, renewer: r.renew(c.nodesToAsk(ctx), flags, func() uint64 { return version })}
	runtime.AddCleanup(p, (*renewer).abandon, p.renewer)
	return p, nil
}

// Close ends the reader, so that the nodes keep nothing for it.
func (p *Past) Close() { p.renewer.stop() }

// Get reads keys of the spans, as DoMany does. It fails with ErrHistoryLost or an *Error.
func (p *Past) Get(ctx context.Context, keys [][]byte) ([]wire.Response, error) {
	g := p.r.getAt(ctx, keys, ReadMode{Expiry: true}, &p.State)
	return g.Responses, cmp.Or(g.Errs...)
}

// Scan iterates over the rows of a span within those of the Past. Of the options it heeds Reverse, KeysOnly, Count and Limit.
// It fails like Get.
func (p *Past) Scan(ctx context.Context, span wire.Span, o ScanOptions) iter.Seq2[wire.Row, error] {
	o = ScanOptions{Reverse: o.Reverse, KeysOnly: o.KeysOnly, Count: o.Count, Limit: o.Limit, ReadMode: ReadMode{Expiry: true}, at: &p.State}
	return p.r.Scan(ctx, span.Start, span.End, o)
}
