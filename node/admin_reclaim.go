package node

import (
	"context"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

// Reclaim implements AdminService. It writes nothing through Raft, so it works on a full disk and without a quorum.
func (s *adminService) Reclaim(ctx context.Context, req *pb.ReclaimRequest) (*pb.ReclaimResponse, error) {
	other, err := s.relayTo(base.StoreID(req.NodeId))
	if err != nil {
		return nil, err
	}
	if other != nil {
		return other.Reclaim(withHop(ctx), &pb.ReclaimRequest{Start: req.Start})
	}
	eng := s.n.eng
	if req.Start {
		eng.StartReclaim()
	}
	st := eng.ReclaimStatus()
	resp := &pb.ReclaimResponse{
		NodeId: uint64(s.n.self()), Step: string(st.Step), DoneBytes: st.DoneBytes, TotalBytes: st.TotalBytes, UsedBytesBefore: st.UsedBefore,
	}
	resp.FreeBytes, resp.UsedBytes = eng.DiskStats()
	if st.Err != nil {
		resp.Error = st.Err.Error()
	}
	return resp, nil
}
