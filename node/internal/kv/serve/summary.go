package serve

import (
	"bytes"
	"context"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// trackedPages is how many pages always fit into a read token. Each has two bounds and the key of an expiry guard. A count has no limit
// on rows that would end it in time.
const trackedPages = scanTokenBytes / (3*base.MaxKeySize + 128)

// Count implements KVService.
func (k *kvService) Count(ctx context.Context, req *pb.CountRequest) (*pb.CountResponse, error) {
	m, err := k.s.cfg.Member()
	if err != nil {
		return nil, err
	}
	lo, hi, err := userRange(req.Start, req.End)
	if err != nil {
		return nil, err
	}
	mode, err := readMode(req.Read)
	if err != nil {
		return nil, err
	}
	state, err := k.stateOf(ctx, m, req.Read, wire.Span{Start: lo, End: hi})
	if err != nil {
		return nil, err
	}
	ctx = withScanOwner(ctx)
	o := router.ScanOptions{Count: true, ReadMode: mode, Cutoff: cutoffOf(ctx), State: &state.State}
	var sum wire.Tally
	resp := &pb.CountResponse{}
	if req.Read.GetTrack() {
		o.Cutoff.Pages = trackedPages
		err = trackOneState(ctx, m.Router, lo, hi, o, func(o router.ScanOptions) (err error) {
			var reads router.ReadSet
			if sum, err = router.Sum(m.Router.ScanTracked(ctx, lo, hi, o, &reads)); err != nil {
				return statusOf(err)
			}
			resp.ReadToken, err = tokenOfScan(reads)
			return err
		})
	} else if sum, err = router.Sum(m.Router.ScanOneState(ctx, lo, hi, o)); err != nil {
		err = statusOf(err)
	}
	if err != nil {
		return nil, lostWithout(req.Read, err)
	}
	resp.Rows, resp.Bytes = sum.Rows, sum.Bytes
	if o.Cutoff.Left != nil {
		resp.Next = bytes.Clone(o.Cutoff.Left[1:])
	}
	resp.StateToken = k.tokenAfterPage(ctx, m, &state, len(resp.Next) > 0)
	return resp, nil
}

// Estimate implements KVService.
func (k *kvService) Estimate(ctx context.Context, req *pb.EstimateRequest) (*pb.EstimateResponse, error) {
	m, err := k.s.cfg.Member()
	if err != nil {
		return nil, err
	}
	lo, hi, err := userRange(req.Start, req.End)
	if err != nil {
		return nil, err
	}
	if req.Parts > router.MaxParts {
		return nil, invalid("the number of parts is %d, but must be at most %d", req.Parts, router.MaxParts)
	}
	size, keys, err := m.Router.Estimate(withScanOwner(ctx), wire.Span{Start: lo, End: hi}, max(int(req.Parts), 1))
	if err != nil {
		return nil, statusOf(err)
	}
	resp := &pb.EstimateResponse{Bytes: size}
	for _, key := range keys {
		resp.Keys = append(resp.Keys, key[1:])
	}
	return resp, nil
}
