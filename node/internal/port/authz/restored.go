package authz

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
	"github.com/shardd/shardd/placement"
)

// CheckRestored returns why the caller of a restore must not replace the access document with that of a backup. Unlike with
// `shardctl access apply`, nobody has just read that document. So it must admit the caller's credentials as an admin, and must
// keep all revocations. CheckRestored also returns the version of the document in force, with which it has compared.
func (a *Authorizer) CheckRestored(ctx context.Context, yaml string) (version uint64, _ error) {
	record := placement.Access{Version: 1, YAML: yaml}
	next, err := decodeDocument(record.Append(nil), a.member.Load().Cluster)
	if err != nil {
		return 0, err
	}
	p := &authorization{who: caller.Of(ctx), set: next.Set}
	if expiry := caller.Requester(ctx).TokenExpiry; !expiry.IsZero() { // a restore may outlive its token
		p.tokenTime = expiry.Add(-time.Second)
	}
	if err = a.identify(p, caller.Token(ctx), next); err == nil {
		err = p.check("Restore", rpcpolicy.Admins)
	}
	if err != nil {
		return 0, fmt.Errorf("it would lock you out, so connect over TLS as one of its admins %q (%s)",
			next.Set.Document().Admins(), status.Convert(err).Message())
	}
	present, version := a.InForce()
	if present == nil {
		return 0, nil
	}
	for _, r := range present.Revoked {
		if !slices.Contains(next.Set.Document().Revoked, r) {
			return 0, fmt.Errorf("it would undo the revocation of %s", cmp.Or(r.Serial, r.Principal))
		}
	}
	return version, nil
}
