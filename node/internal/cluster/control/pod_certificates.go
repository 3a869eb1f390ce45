package control

import (
	"context"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/nodetls"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
)

// The meta leader decides which certificates of a pod a removal shuts out. pki.Removals says why that is needed.

// noteCertificate records when the certificate of a reporting node was issued, if that names a pod.
func (r *Receiver) noteCertificate(ctx context.Context, id base.StoreID) error {
	var issued uint64
	if who := nodetls.CallerOf(ctx); who.Pod != "" {
		issued = pki.Issued(who.Certificate)
	} else if id == r.Peers.Self.Store { // the leader reports without a connection
		issued = r.OwnIssued()
	}
	r.mu.Lock()
	isRecorded := issued <= r.mu.issued[id]
	r.mu.Unlock()
	if isRecorded {
		return nil
	}
	if err := r.dir.RaiseIssued(ctx, id, issued); err != nil {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.issued[id] = issued
	return nil
}

// shutOutCertificates records and returns the time until which the certificates of a pod belong to a node that is being removed. It
// returns 0 if the node has never used such a certificate.
//
// That time is now, unless another member runs in the pod. Its certificate must stay valid, so the time then lies just before that was
// issued. If that would leave the removed node a valid certificate, the removal is refused.
func (ro *Roster) shutOutCertificates(ctx context.Context, id base.StoreID) (uint64, error) {
	issued, err := ro.Dir.Issued(ctx)
	if err != nil {
		return 0, cluster.DirectoryStatus(err)
	}
	if issued[id] == 0 {
		return 0, nil
	}
	commissions, err := ro.Dir.Commissions(ctx)
	if err != nil {
		return 0, cluster.DirectoryStatus(err)
	}
	if commissions[id] == placement.Removed {
		return issued[id], nil // a repeated removal must not shut out a pod that has started since
	}
	_, retired, err := ro.Dir.CurrentNodes(ctx)
	if err != nil {
		return 0, cluster.DirectoryStatus(err)
	}
	until := max(issued[id], uint64(ro.Clock.Wall().Unix()))
	for other, its := range issued {
		hasLeft := commissions[other] == placement.Removed || slices.Contains(retired, other)
		if other == id || hasLeft || !pki.SamePod(other, id) {
			continue
		}
		if its > issued[id] {
			until = min(until, its-1)
		} else if commissions[other] != placement.Decommissioned {
			return 0, status.Errorf(codes.FailedPrecondition, "the removal would also shut out %s, whose certificate names the same pod and "+
				"is no newer: restart that pod with a new certificate first, or decommission %[1]s", other)
		}
	}
	if err := ro.Dir.RaiseIssued(ctx, id, until); err != nil {
		return 0, cluster.DirectoryStatus(err)
	}
	return until, nil
}

// issuedOfRemoved returns what shutOutCertificates has recorded for a removed node. That never changes, so it is read only once. The
// caller has the turn of the member list.
func (r *Reports) issuedOfRemoved(ctx context.Context, id base.StoreID) (uint64, error) {
	known := r.members.issued
	if _, ok := known[id]; !ok {
		all, err := r.dir.Issued(ctx)
		if err != nil {
			return 0, err
		}
		known[id] = all[id]
	}
	return known[id], nil
}
