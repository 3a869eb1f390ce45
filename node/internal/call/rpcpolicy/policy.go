// Package rpcpolicy holds the table that says, for every RPC that a node serves, who may call it, whether it may be retried,
// what the audit log records and which keys are hidden in its response. A second table says who may see each HTTP page.
//
// A new RPC needs one row in table.go: without it the tests fail and the node does not start. The package only describes
// policy. Package authz enforces it, and package cluster retries calls by it. The memory that a read reserves for its response
// is not in the table, because it follows from the page sizes of package serve.
package rpcpolicy

import (
	"fmt"
	"path"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/transport"
)

// Callers says who may call an RPC or see a page, once the cluster has an access document. Nodes may call everything.
type Callers uint8

const (
	// Anybody needs no certificate. Supervisors and load balancers have none.
	Anybody Callers = iota + 1
	// Principals are all users and programs that the access document names.
	Principals
	// ByKeys allows the principals that have rights to the keys in the request.
	ByKeys
	// Admins are the principals with the grant {admin: true}.
	Admins
	// Nodes are the other nodes of the cluster, and no principal.
	Nodes
)

// Policy is one row of the table. The zero Policy is that of an unknown RPC.
type Policy struct {
	Allow Callers
	// AllowRemoved lets a removed or retired node make the call. The response tells a removed node so, and it exits.
	AllowRemoved bool
	// AllowRetired lets a retired node make the call, because it needs the call to return.
	AllowRetired bool
	// BeforeJoin serves an RPC even while the node is not a member, or is stopping. Its handler must be a method of
	// admin.Local or, in InternalService, of membership.Enroller or membership.RollbackDetector.
	BeforeJoin bool
	// retry classifies a request. It is required for the RPCs of admins, for all of AdminService, and for RPCs to the leader
	// of a shard. If it is nil, the RPC is never retried.
	retry func(req any) retryClass

	// AuditSuccess records each successful call in the audit log. Denials, and the calls of admins that change something,
	// are recorded in any case.
	AuditSuccess bool
	// AuditSkip, if set, reports whether a successful call of an admin has only written data, and so is not recorded.
	AuditSkip func(req any) bool
	// AuditResult, if set, returns what the audit log records about a successful call, such as the ID of a new job.
	AuditResult func(req, resp any) map[string]any

	// Redact edits a response in place to hide the keys that the caller may not read, or denies the call. It is required if
	// Allow is Principals and the response has a field that can hold a key. It is not called for admins and nodes.
	Redact func(v Viewer, req, resp any) error
	// NarrowRoutes cuts the shard ranges in the response down to the keys that the caller has rights to.
	NarrowRoutes bool
}

// Viewer is the caller for whom a response is redacted.
type Viewer interface {
	// Hide returns a routing key unchanged if the caller may read it, and otherwise a hash of the key.
	Hide(routingKey []byte) []byte
	// MayRead reports whether the caller may read a whole range of user keys.
	MayRead(start, end []byte) bool
	// RequireRead returns a PermissionDenied error unless the caller may read a user key. An empty key is allowed.
	RequireRead(key []byte) error
}

// retryClass says whether a request may be sent again after an attempt with an unknown outcome.
type retryClass uint8

const (
	classNever      retryClass = iota // it starts something, or a second attempt would fail because of the first
	classReadOnly                     // it changes nothing
	classIdempotent                   // a second attempt finds the work of the first, and succeeds
)

// Of returns the policy of an RPC, given its full method name.
func Of(method string) Policy { return table[method] }

// IsNodeMethod reports whether a gRPC path belongs to the traffic that nodes need to replicate and to manage shards.
// It goes by service, so it needs no row. Such traffic needs the certificate of a node even without an access document, and
// may use the connection slots that are reserved for nodes.
func IsNodeMethod(path string) bool {
	return transport.FromNode(path) ||
		strings.HasPrefix(path, "/"+pb.InternalService_ServiceDesc.ServiceName+"/") ||
		strings.HasPrefix(path, "/"+pb.SnapshotService_ServiceDesc.ServiceName+"/")
}

// MayRetry reports whether a request may be sent again although an earlier attempt may have taken effect.
func MayRetry(req any) bool { return classOf(req) != classNever }

// Changes reports whether a request may change the cluster.
func Changes(req any) bool { return classOf(req) != classReadOnly }

func classOf(req any) retryClass {
	if m, ok := req.(proto.Message); ok {
		if retry := retryByRequest[string(m.ProtoReflect().Descriptor().Name())]; retry != nil {
			return retry(req)
		}
	}
	return classNever
}

// retryByRequest indexes the table by request type. The request of the RPC X is called XRequest, which a test checks.
var retryByRequest = func() map[string]func(any) retryClass {
	index := make(map[string]func(any) retryClass)
	for method, p := range table {
		if p.retry != nil {
			index[path.Base(method)+"Request"] = p.retry
		}
	}
	return index
}()

// CheckListed returns an error that names the methods that have no row in the table.
func CheckListed(methods []string) error {
	missing := slices.DeleteFunc(slices.Sorted(slices.Values(methods)), func(name string) bool { return table[name].Allow != 0 })
	if len(missing) == 0 {
		return nil
	}
	return fmt.Errorf("no policy says who may call %s: add a row to node/internal/call/rpcpolicy/table.go", strings.Join(missing, ", "))
}
