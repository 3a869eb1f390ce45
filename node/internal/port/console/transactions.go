package console

import (
	"context"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

const (
	// oldestShown is how many open views, and how many locks, the console lists.
	oldestShown = 100
	rangesShown = 2
)

// transactions returns the open transactions and snapshots, and the locks. Neither list needs a quorum.
func (r reader) transactions(ctx context.Context) (any, int, error) {
	if r.Views == nil {
		return nil, 0, status.Error(codes.FailedPrecondition, "this console cannot list transactions")
	}
	var open object
	var wg sync.WaitGroup
	wg.Go(func() { open = openViews(r.Views.ListViews(ctx, &pb.ListViewsRequest{})) })
	locks, err := r.Client.ListLocks(ctx, &pb.ListLocksRequest{Limit: oldestShown})
	wg.Wait()
	if denied(err) {
		return nil, 0, err
	}
	return object{"open": open, "locks": lockList(locks, err)}, 2, nil
}

func openViews(list *pb.ListViewsResponse, err error) object {
	if err != nil {
		return errorObject(err)
	}
	views := []object{}
	for _, v := range list.Views[:min(len(list.Views), oldestShown)] {
		kind := "snapshot"
		if v.ReadVersion != 0 {
			kind = "transaction"
		}
		ranges := []object{}
		for _, r := range v.Ranges[:min(len(v.Ranges), rangesShown)] { // these are user keys
			ranges = append(ranges, object{"start": keyText(base.UserKey(r.Start)), "end": keyText(base.UserKey(r.End))})
		}
		views = append(views, object{
			"id": v.ViewId, "kind": kind, "owner": v.Owner, "age_ms": v.AgeMs, "kept_bytes": v.KeptBytes, "ranges": ranges, "range_count": len(v.Ranges),
		})
	}
	return object{"views": views, "count": len(list.Views), "silent_nodes": append([]uint64{}, list.SilentNodes...)}
}

// lockList marks the ranges among the locked keys, because the text of an open end is as empty as that of no end.
func lockList(list *pb.ListLocksResponse, err error) object {
	out := part(list, err)
	if err != nil {
		return out
	}
	for i, l := range list.Locks {
		lock := out["locks"].([]any)[i].(object)
		for j, k := range l.Keys {
			lock["keys"].([]any)[j].(object)["is_range"] = len(k.End) > 0
		}
	}
	return out
}
