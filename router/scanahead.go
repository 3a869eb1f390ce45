package router

import (
	"bytes"
	"context"

	"github.com/shardd/shardd/internal/base"
)

// Reading ahead in small shards.
//
// A page ends with its shard. If shards have few rows in the range, a scan would spend its time on one round trip for each. So once a shard has
// filled only a part of a page, the cursor asks as many of the next shards at once as would fill one page together.
//
// These pages share the memory of one row of the largest size, which any page may need. They are capped, so a large row cannot exceed a share.
//
// Only a scan at a version does so, because its pages are the same whenever they are read. A request that is sent ahead has one attempt, and
// nobody waits for it until the scan has come to its shard. If it fails, the page is read as usual. So a shard that the scan never reaches
// cannot delay it.

// expectAfter estimates how many shards fill a page, from a page that has ended with its shard.
func (c *cursor) expectAfter(p *page) {
	c.shardsPerPage = min(c.mostAhead, int(c.pageBytes)/(len(p.rows)+1), (c.left-1)/max(p.n, 1)+1)
}

// fetchAhead is fetchPage for a scan at a version.
func (c *cursor) fetchAhead(ctx context.Context) (page, error) {
	if len(c.ahead) == 0 && c.shardsPerPage > 1 {
		c.sendAhead(ctx)
	}
	for len(c.ahead) > 0 {
		req := c.ahead[0]
		order := bytes.Compare(req.lo, c.lo)
		if c.o.Reverse {
			order = bytes.Compare(c.hi, req.hi)
		}
		if order > 0 { // the shard before it has more rows
			break
		}
		c.ahead[0], c.ahead = nil, c.ahead[1:]
		if order < 0 { // shards have been merged
			req.abandon()
			continue
		}
		c.r.finishAttempt(ctx, req)
		defer c.r.release(req)
		if req.over && req.err == nil {
			if p, err := c.take(req); err == nil { // it refuses an empty page
				return p, nil
			}
		}
	}
	return c.fetchPage(ctx)
}

// sendAhead asks the next shards for their first pages, as far as their routes are cached.
func (c *cursor) sendAhead(ctx context.Context) {
	var out round
	for lo, hi := c.lo, c.hi; len(c.ahead) < c.shardsPerPage && bytes.Compare(lo, hi) < 0; {
		req := &request{clip: true, lo: lo, hi: hi}
		c.ask(ctx, req, min(c.pageBytes, base.MaxValueSize/uint32(c.shardsPerPage)))
		req.call.op.Capped = true
		if req.over || c.r.cached(req) == nil || !c.r.target(ctx, req) {
			c.r.release(req)
			break
		}
		out.add(req)
		c.ahead = append(c.ahead, req)
		if c.o.Reverse {
			hi = req.call.op.Key
		} else {
			lo = req.call.op.Value
		}
	}
	out.send(ctx, c.r)
}

// close gives up the pages that were asked for ahead.
func (c *cursor) close() {
	for _, req := range c.ahead {
		req.abandon()
	}
	c.ahead = nil
}

// abandon ends a read without waiting for its response, which keeps the call.
func (req *request) abandon() {
	if req.span != nil {
		req.out.err = errNoResponse
		req.endSpan()
	}
}
