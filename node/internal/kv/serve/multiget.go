package serve

import (
	"bytes"
	"context"
	"math"
	"slices"

	"google.golang.org/grpc/codes"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// FirstKeys is how many keys a MultiGet reads, where there is enough memory, before it knows how large the values are.
const FirstKeys = 64

// MultiGet implements KVService.
func (k *kvService) MultiGet(ctx context.Context, req *pb.MultiGetRequest) (*pb.MultiGetResponse, error) {
	m, err := k.s.cfg.Member()
	if err != nil {
		return nil, err
	}
	if len(req.Keys) > maxMultiGet {
		return nil, invalid("the request has %d keys, but the limit is %d", len(req.Keys), maxMultiGet)
	}
	g := multiGet{r: m.Router, req: req, first: k.s.cfg.FirstKeys}
	if g.mode, err = readMode(req.Read); err != nil {
		return nil, err
	}
	if g.keys, err = userKeys(req.Keys); err != nil {
		return nil, err
	}
	var state readState
	if len(req.Read.GetStateToken()) > 0 && len(g.keys) > 0 {
		if state, err = k.stateOf(ctx, m, req.Read, g.hull()); err != nil {
			return nil, err
		}
	}
	resp, err := g.run(ctx, &state.State)
	if err != nil {
		return nil, lostWithout(req.Read, err)
	}
	resp.StateToken = k.tokenAfterPage(ctx, m, &state, g.isPartial(resp))
	return resp, nil
}

// multiGet reads keys in parts of about the size of a response. The memory has no room for a thousand large values for
// each of many callers.
type multiGet struct {
	r     *router.Router
	req   *pb.MultiGetRequest
	keys  [][]byte
	mode  router.ReadMode
	first int // keys of the first part
	taken int // bytes of the response that its caller needs
	grown int // how often the reservation has grown

	// The parts of the last pass hold at each version from since up to until.
	parts   int
	standby bool // see router.Gets
	since   router.State
	until   uint64
}

// hull returns the span from the lowest key to the highest.
func (g *multiGet) hull() wire.Span {
	last := slices.MaxFunc(g.keys, bytes.Compare)
	return wire.Span{Start: slices.MinFunc(g.keys, bytes.Compare), End: wire.ShortBound(wire.SpanOf(last).End)}
}

func (g *multiGet) isPartial(resp *pb.MultiGetResponse) bool {
	return g.req.Paged && int(resp.Answered) < len(g.keys)
}

// run reads in a state that has a version. Otherwise it reads the present, and fills in the state only if that is not enough.
func (g *multiGet) run(ctx context.Context, state *router.State) (*pb.MultiGetResponse, error) {
	if state.Version != 0 {
		return g.pass(ctx, state)
	}
	resp, err := g.pass(ctx, nil)
	switch {
	case err != nil, !g.mode.OneState():
		return resp, err
	case g.isPartial(resp), g.standby && g.parts > 1: // the version has to include the writes of the keys that are left
		if *state, err = g.r.FindState(ctx, g.hull(), router.Need{}); err != nil {
			return nil, statusOf(err)
		}
	case g.parts > 1 && g.since.Version > g.until:
		*state = g.since
		state.Span = g.hull()
	default:
		return resp, nil
	}
	return g.pass(ctx, state)
}

// pass reads the keys once, as far as they fit into the response. at may be nil.
func (g *multiGet) pass(ctx context.Context, at *router.State) (*pb.MultiGetResponse, error) {
	req, resp, page, size, held := g.req, &pb.MultiGetResponse{}, page{bytes: g.taken}, 0, heldResponseOf(ctx)
	track, answered, large := req.Read.GetTrack(), len(g.keys), 0
	g.parts, g.since, g.until = 0, router.State{}, math.MaxUint64
	var reads router.ReadSet
parts:
	for done, n := 0, g.first; done < len(g.keys); {
		n = min(n, len(g.keys)-done)
		got := g.r.GetOneState(ctx, g.keys[done:done+n], g.mode, at)
		if err := held.resultArrived(ctx); err != nil {
			return nil, err
		}
		g.parts, g.until, g.standby = g.parts+1, min(g.until, got.Until), g.standby || got.Standby
		if got.Since.Version > g.since.Version {
			g.since = got.Since
		}
		for i, res := range got.Responses {
			if got.Errs[i] != nil {
				return nil, statusOf(got.Errs[i])
			}
			read := router.Read{Key: g.keys[done+i], Version: res.Arg, Timestamps: got.Timestamps[i]}
			var row *pb.Row
			encoded := 0
			if track {
				encoded += sizeInToken(&read)
			}
			if res.Code != wire.NotFound {
				expires := cutExpiry(&res, g.mode.Expiry)
				row = &pb.Row{Key: req.Keys[done+i], Value: res.Payload, Version: res.Arg, ExpiresUnixMs: expires}
				encoded, size = encoded+rowSize(row), size+len(row.Key)+len(row.Value)
			}
			if size > maxReply && !req.Paged {
				return nil, invalid("the values take more than %d bytes: ask for fewer keys, or set paged", maxReply)
			}
			if req.Paged && !page.take(encoded) {
				answered = done + i
				break parts
			}
			if track {
				reads = append(reads, read)
			}
			if row != nil {
				resp.Rows = append(resp.Rows, row)
			}
		}
		if size > pageBytes && !req.Paged {
			large++
		}
		if large > g.grown && !held.grow(2*pageBytes) {
			return nil, notDone(codes.ResourceExhausted, "the node has no memory for so many values in one response: set paged")
		}
		g.grown = max(g.grown, large)
		done += n
		n = max(1, min(len(g.keys), pageBytes*done/max(size, 1)))
	}
	if req.Paged {
		resp.Answered = uint32(answered)
	}
	if track {
		resp.ReadToken = encodeToken(readToken, reads)
	}
	return resp, nil
}
