package keyspace

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/internal/reads"
	"github.com/shardd/shardd/keyspace/rows"
)

// fillRetry is the pause before a committed write tries again to get the memory for its response.
const fillRetry = 100 * time.Millisecond

// writeAnySize has the sequencer run a transaction. If the sequencer refuses it for its size, writeAnySize commits its outline
// instead, and has fill build the response.
func (s *Service) writeAnySize(ctx context.Context, name string, t *etcdpb.TxnRequest, out *Output,
	fill func(*reads.Reader, context.Context, *etcdpb.TxnRequest, *etcdpb.TxnResponse, *Output) error) (*etcdpb.TxnResponse, error) {
	resp, err := sequence[*etcdpb.TxnResponse](ctx, s, name, pb.SequencerCall_KIND_TXN, t)
	if err == nil || !budget.NeverFits(err) {
		return resp, err
	}
	reduced := reads.OutlineOf(t)
	if proto.Equal(reduced, t) {
		return nil, err
	}
	release := func() {}
	defer func() { release() }()
	_, err = with(ctx, s, name, func(k *Keyspace) (*rows.Head, error) {
		h, err := k.prepareFill(ctx, t)
		if err == nil {
			release, err = k.holdHistory(ctx, h.Revision)
		}
		return h, err
	})
	if err != nil {
		return nil, err
	}
	outline, err := sequence[*etcdpb.TxnResponse](ctx, s, name, pb.SequencerCall_KIND_TXN, reduced)
	if err != nil {
		return nil, err
	}
	for {
		_, err = with(ctx, s, name, func(k *Keyspace) (*Output, error) { return out, fill(k.reads, ctx, t, outline, out) })
		if !errors.Is(err, errTooManyRequests) || !ctxutil.Sleep(ctx, fillRetry) {
			break
		}
	}
	if err != nil && reads.ChangedKeys(outline) {
		return nil, status.Errorf(codes.Unknown, "the write was committed as revision %d, but the keys for its response cannot be "+
			"read: %s", outline.Header.Revision, status.Convert(err).Message())
	}
	return nil, err
}

// prepareFill runs before the outline of a write is committed. It refuses the write if the disk may lack the room for its response,
// and returns the present head.
func (k *Keyspace) prepareFill(ctx context.Context, t *etcdpb.TxnRequest) (*rows.Head, error) {
	h, err := k.head(ctx)
	if err != nil {
		return nil, err
	}
	if err := k.permit(ctx, h.Users, t); err != nil {
		return nil, err
	}
	if room := k.service.cfg.ScratchRoom(); room < 2*uint64(k.service.cfg.MaxResponseBytes) { // a sort needs a second file
		need, err := k.reads.EstimateFill(ctx, h, t)
		if err != nil {
			return nil, err
		}
		if need > room {
			return nil, status.Errorf(codes.ResourceExhausted, "nothing was written, because the response may need a temporary file of %d MiB, "+
				"and the disk of this node has no room for it: delete the keys in smaller parts or without prev_kv, read them in a "+
				"separate request, or free some disk space", need>>20+1)
		}
	}
	return h, nil
}
