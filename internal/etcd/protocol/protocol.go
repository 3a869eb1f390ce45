// Package protocol describes etcd's v3 protocol: its messages, services, errors and metadata. The protocol was designed by the etcd
// Authors. This package takes from it only what clients depend on, which is names, numbers and error texts. A test in e2e/etcd
// compares all of those with etcd's modules.
//
// Shardd cannot require etcd's own API module, because Go would then force one version of it on every program that imports Shardd.
// Such a program may link that module too, so no protobuf name of etcd may be registered here:
//
//   - The messages (proto/shardd/etcd) are in the protobuf package shardd.etcd. The name of a message is never sent.
//   - The services (proto/services) have etcd's names. Only gRPC stubs are generated for them, and those register nothing.
//
// api/generate.sh generates the Go code.
package protocol

import (
	"context"

	"google.golang.org/grpc/metadata"
)

// The metadata of a call.
const (
	// A client sends its token under either of these keys.
	TokenKey, AuthorizationKey = "token", "authorization"
	// With this pair, a client asks for ErrNoLeader instead of a wait.
	RequireLeaderKey, RequireLeaderValue = "hasleader", "true"
)

// RequiresLeader reports whether the client of a call has sent that pair.
func RequiresLeader(ctx context.Context) bool {
	values := metadata.ValueFromIncomingContext(ctx, RequireLeaderKey)
	return len(values) > 0 && values[0] == RequireLeaderValue
}
