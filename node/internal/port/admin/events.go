package admin

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/node/internal/call/eventlog"
	"github.com/shardd/shardd/node/internal/cluster"
)

// Events handles the RPC that lists the events of the cluster.
type Events struct{ Log *eventlog.Log }

const listedEvents = 100 // by default

// ListEvents implements AdminService. Any node reads the meta shard itself.
func (s *Events) ListEvents(ctx context.Context, req *pb.ListEventsRequest) (*pb.ListEventsResponse, error) {
	if req.Topic != "" && !slices.Contains(eventlog.Topics(), req.Topic) {
		return nil, status.Errorf(codes.InvalidArgument, "topic %.32q: want one of %s", req.Topic, strings.Join(eventlog.Topics(), ", "))
	}
	resp, err := s.Log.List(ctx, req.Topic, int(min(cmp.Or(req.Limit, listedEvents), eventlog.Capacity)))
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	return resp, nil
}
