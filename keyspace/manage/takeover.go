package manage

import (
	"context"
	"fmt"
	"slices"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/rows"
)

// A standby copies the rows of keyspaces without reading them, so it would find out only at its promotion that it cannot serve them.
// This file lets the standby and its source find that out beforehand, from the heads.

// copied is a keyspace that a standby of some keys would activate.
type copied struct {
	catalog.Location
	unreadable error // its head has the layout of a later release
}

// copiedIn returns the keyspaces whose rows lie in a span of routing keys, in the order of their names. It leaves out those that
// are still being created or imported: their source does not serve them either, and a promotion goes on without them.
func (s *Manager) copiedIn(ctx context.Context, span wire.Span) ([]*copied, error) {
	names, err := s.names(ctx, func(name string) bool {
		_, overlaps := rows.PrefixSpan(base.KeyspacePrefix(name)).Within(span.Start, span.End)
		return overlaps
	})
	if err != nil {
		return nil, err
	}
	all := make([]*copied, len(names))
	var calls errgroup.Group
	calls.SetLimit(concurrentDescriptions)
	for i, name := range names {
		calls.Go(func() error {
			k, err := s.cfg.Catalog.Locate(ctx, name)
			switch {
			case status.Code(err) == codes.NotFound:
				return nil
			case err != nil && status.Code(err) != codes.FailedPrecondition:
				return err
			}
			isWhole := wire.Spans{span}.Covers(wire.Span{Start: k.Rows.Prefix, End: base.PrefixEnd(k.Rows.Prefix)})
			isBeingFilled := !k.Several && (k.Head.State == rows.Loading || k.Head.State == rows.Creating)
			if isWhole && !isBeingFilled && !k.Empty && k.Head.State != rows.Incomplete {
				all[i] = &copied{k, err}
			}
			return nil
		})
	}
	err = calls.Wait()
	return slices.DeleteFunc(all, func(k *copied) bool { return k == nil }), err
}

// Obstacle says why Activate would fail for a keyspace in a span, or returns "". It does not compare the rows, which takes a scan, but
// it knows the damage that their source has found.
func (r Restorer) Obstacle(ctx context.Context, span wire.Span) (string, error) {
	all, err := r.Manager.copiedIn(ctx, span)
	if err != nil {
		return "", adminStatus(ctx, err)
	}
	for _, k := range all {
		refusal := mayActivate(&k.Location, false)
		switch {
		case k.unreadable != nil:
			return fmt.Sprintf("keyspace %s cannot be read: %s", k.Name, status.Convert(k.unreadable).Message()), nil
		case k.Head.State == rows.Damaged, k.Catalog.Damaged:
			return fmt.Sprintf("keyspace %s is damaged: see `shardctl keyspace list` on the source", k.Name), nil
		case refusal != nil:
			return status.Convert(refusal).Message(), nil
		}
	}
	return "", nil
}
