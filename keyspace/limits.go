package keyspace

import (
	"context"
	"errors"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/internal/reads"
	"github.com/shardd/shardd/keyspace/rows"
)

// The limits on one request are in the head, and no node caches them, so a change applies to the next request. The node that a client
// has called checks a request against the defaults, and reads the head only if the request exceeds them. Limits below the defaults
// are checked where the request meets the head anyway: in the sequencer, or in the view of a reader.

// RequestLimits returns the present limits of a keyspace.
func (s *Service) RequestLimits(ctx context.Context, name string) (rows.RequestLimits, error) {
	return s.requestLimits(ctx, name, false)
}

func (s *Service) requestLimits(ctx context.Context, name string, serializable bool) (rows.RequestLimits, error) {
	return withReader(ctx, s, name, serializable, func(ctx context.Context, k *Keyspace) (rows.RequestLimits, error) {
		h, err := k.head(ctx)
		if err != nil {
			return rows.RequestLimits{}, err
		}
		return h.Requests, nil
	})
}

// admitTxn validates a transaction at the node that a client has called.
func (s *Service) admitTxn(ctx context.Context, name string, t *etcdpb.TxnRequest) error {
	err := reads.ValidateTxn(t, rows.RequestLimits{})
	if !errors.Is(err, etcdpb.ErrTooManyOps) {
		return err
	}
	limits, err := s.requestLimits(ctx, name, isSerializable(t))
	if err != nil {
		return err
	}
	return reads.ValidateTxn(t, limits)
}

// admitSize checks the size of a request for the sequencer, at the node that a client has called.
func (k *Keyspace) admitSize(ctx context.Context, size int) error {
	if reads.CheckRequestSize(size, rows.RequestLimits{}) == nil {
		return nil
	}
	h, err := k.head(ctx)
	if err != nil {
		return err
	}
	return reads.CheckRequestSize(size, h.Requests)
}
