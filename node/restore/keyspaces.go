package restore

import (
	"bytes"
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// activateKeyspaces activates the keyspaces that the restore has restored completely. Until then they serve nothing, because their
// rows have new versions. A keyspace that cannot be activated does not fail the restore: the response names its problem.
func (j *job) activateKeyspaces(ctx context.Context) error {
	var names []string
	if err := j.retry(ctx, func() (err error) { names, err = j.findKeyspaces(ctx); return err }); err != nil || len(names) == 0 {
		return err
	}
	// The restore must not be resumed from here on. It would ingest a piece again if clients had deleted all rows of that piece.
	j.update(func(p *pb.RestoreResponse) { p.Phase = "activating" })
	if err := j.retry(ctx, func() error { return j.deleteRecords(ctx) }); err != nil {
		return err
	}
	for _, name := range names {
		var resp *pb.ActivateKeyspaceResponse
		err := j.retry(ctx, func() (err error) {
			resp, err = j.cfg.Activate(ctx, &pb.ActivateKeyspaceRequest{Name: name})
			if code := status.Code(err); err != nil && code != codes.Unavailable && code != codes.Aborted {
				return finalError{err}
			}
			return err
		})
		info := resp.GetKeyspace()
		switch {
		case ctx.Err() != nil:
			return status.FromContextError(ctx.Err()).Err()
		case err != nil:
			info = &pb.KeyspaceInfo{Name: name, Problem: status.Convert(err).Message()}
			j.log.Warn("cannot activate a restored keyspace", "keyspace", name, "reason", info.Problem)
		}
		j.update(func(p *pb.RestoreResponse) { p.Keyspaces, p.Detail = append(p.Keyspaces, info), "" })
	}
	return nil
}

// findKeyspaces returns the names of the keyspaces that have rows, and whose whole prefix lies within the target.
func (j *job) findKeyspaces(ctx context.Context) (names []string, _ error) {
	root := base.UserKey([]byte(base.KeyspaceRoot))
	span, ok := j.target.Within(root, base.PrefixEnd(root))
	for ok && bytes.Compare(span.Start, span.End) < 0 {
		key, err := j.findRow(ctx, span, 0)
		if err != nil || key == nil {
			return names, err
		}
		prefix := base.KeyspaceOf(key)
		if prefix == nil {
			span.Start = wire.SpanOf(key).End
			continue
		}
		span.Start = base.PrefixEnd(prefix)
		name := string(prefix[len(root) : len(prefix)-1])
		whole := bytes.Compare(prefix, j.target.Start) >= 0 && bytes.Compare(span.Start, j.target.End) <= 0
		if whole && base.IsKeyspaceRow(key[1:]) && base.CheckKeyspaceName(name) == nil {
			names = append(names, name)
		}
	}
	return names, nil
}
