package caller

import (
	"context"
	"testing"

	"google.golang.org/grpc/metadata"
)

// forwarded returns the context in which the next node serves a call of who.
func forwarded(t *testing.T, who Identity) context.Context {
	md, _ := metadata.FromOutgoingContext(Forward(WithRequester(t.Context(), who)))
	return metadata.NewIncomingContext(t.Context(), md)
}

func TestOnlyANodeMayForwardTheRightsOfAPrincipal(t *testing.T) {
	ctx := forwarded(t, Identity{Principal: "ops", Encrypted: true})
	if !IsForwarded(ctx) || IsForwarded(t.Context()) {
		t.Error("IsForwarded does not tell a forwarded call from a direct one")
	}
	for _, tc := range []struct {
		sender          Identity
		principal, name string
	}{
		{Identity{Node: 2, Encrypted: true}, "ops", "ops"},
		{Identity{Principal: "shop", Encrypted: true}, "shop", "shop"},
		{Identity{Host: "node-2"}, "", "ops"}, // without TLS, the name is for records only
	} {
		if got := Requester(WithRequester(ctx, tc.sender)); got.Principal != tc.principal || got.Name() != tc.name {
			t.Errorf("forwarded by %s: principal %q and name %q, want %q and %q", tc.sender, got.Principal, got.Name(), tc.principal, tc.name)
		}
	}
}
