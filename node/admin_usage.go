package node

import (
	"context"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/quota"
)

// AccessUsage implements AdminService.
func (s *adminService) AccessUsage(context.Context, *pb.AccessUsageRequest) (*pb.AccessUsageResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	out := &pb.AccessUsageResponse{NodeId: uint64(m.self), Incarnation: m.incarnation, TimeUs: uint64(m.clock.Boot().Microseconds())}
	for _, u := range s.n.auth.Quotas.Usage() {
		c := &pb.CallerUsage{Principal: u.Who.Principal, Host: u.Who.Host}
		for k := range quota.NumKinds {
			l := &pb.LimitUsage{Limit: k.String(), Used: uint64(max(u.Used[k], 0)), Refused: u.Refused[k]}
			if u.Limits[k] != quota.None {
				l.Most = uint64(u.Limits[k])
			}
			c.Limits = append(c.Limits, l)
		}
		out.Callers = append(out.Callers, c)
	}
	return out, nil
}
