package node

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/node/serve"
	"github.com/shardd/shardd/transport"
)

// guard decides who may call what. It stands at the node that the caller speaks to, before anything is routed: what one
// node then asks of another is allowed by the certificate of a node. While the cluster has no access document, the guard lets
// everybody pass.
type guard struct{ n *Node }

// audience says who may call a method.
type audience uint8

const (
	_ audience = iota // a method without one keeps the node from starting
	// forAnybody needs no certificate: supervisors and load balancers have none.
	forAnybody
	// forPrincipals is for everybody whom the access document names. Such a method shows no keys, or hides those that the
	// caller may not read.
	forPrincipals
	// byKeys depends on the keys in the request.
	byKeys
	forAdmins
	forNodes
)

// audiences has every method that the gRPC server knows.
var audiences = map[string]audience{
	healthpb.Health_Check_FullMethodName: forAnybody,
	healthpb.Health_List_FullMethodName:  forAnybody,
	healthpb.Health_Watch_FullMethodName: forAnybody,
	// Schemas are public; a client reads them before it can ask anything.
	"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo":      forPrincipals,
	"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": forPrincipals,

	pb.KVService_Get_FullMethodName:          byKeys,
	pb.KVService_MultiGet_FullMethodName:     byKeys,
	pb.KVService_Put_FullMethodName:          byKeys,
	pb.KVService_Delete_FullMethodName:       byKeys,
	pb.KVService_DeleteRange_FullMethodName:  byKeys,
	pb.KVService_Batch_FullMethodName:        byKeys,
	pb.KVService_Scan_FullMethodName:         byKeys,
	pb.KVService_Commit_FullMethodName:       byKeys,
	pb.KVService_Claim_FullMethodName:        byKeys,
	pb.RouteService_Lookup_FullMethodName:    forPrincipals,
	"/shardd.v1.Ops/Client":                  forPrincipals, // each operation is checked by its keys
	"/shardd.v1.Ops/Node":                    forNodes,
	"/shardd.v1.Peer/Control":                forNodes,
	"/shardd.v1.Peer/Bulk":                   forNodes,
	pb.SnapshotService_Stream_FullMethodName: forNodes,

	pb.AdminService_NodeStatus_FullMethodName:     forPrincipals, // clients ask who answers
	pb.AdminService_ClusterStatus_FullMethodName:  forPrincipals,
	pb.AdminService_ListNodes_FullMethodName:      forPrincipals,
	pb.AdminService_Health_FullMethodName:         forPrincipals,
	pb.AdminService_ClusterVersion_FullMethodName: forPrincipals,
	pb.AdminService_Liveness_FullMethodName:       forPrincipals,
	pb.AdminService_Latency_FullMethodName:        forPrincipals,
	pb.AdminService_ListSnapshots_FullMethodName:  forPrincipals,
	pb.AdminService_Top_FullMethodName:            forPrincipals,
	pb.AdminService_HotKeys_FullMethodName:        forPrincipals,
	pb.AdminService_ListLocks_FullMethodName:      forPrincipals,
	pb.AdminService_HotMap_FullMethodName:         forPrincipals,
	pb.AdminService_ExplainAccess_FullMethodName:  forPrincipals, // of themselves, but for admins

	pb.AdminService_Init_FullMethodName:              forAdmins,
	pb.AdminService_ListShards_FullMethodName:        forAdmins,
	pb.AdminService_DescribeShard_FullMethodName:     forAdmins,
	pb.AdminService_TransferLeader_FullMethodName:    forAdmins,
	pb.AdminService_ThawShard_FullMethodName:         forAdmins,
	pb.AdminService_StartJob_FullMethodName:          forAdmins,
	pb.AdminService_ListJobs_FullMethodName:          forAdmins,
	pb.AdminService_GetJob_FullMethodName:            forAdmins,
	pb.AdminService_CancelJob_FullMethodName:         forAdmins,
	pb.AdminService_Undrain_FullMethodName:           forAdmins,
	pb.AdminService_SetSnapshotLimits_FullMethodName: forAdmins,
	pb.AdminService_Reclaim_FullMethodName:           forAdmins,
	pb.AdminService_Why_FullMethodName:               forAdmins,
	pb.AdminService_BalanceStatus_FullMethodName:     forAdmins,
	pb.AdminService_SetBalance_FullMethodName:        forAdmins,
	pb.AdminService_Simulate_FullMethodName:          forAdmins,
	pb.AdminService_GetZones_FullMethodName:          forAdmins,
	pb.AdminService_ApplyZones_FullMethodName:        forAdmins,
	pb.AdminService_ExplainZones_FullMethodName:      forAdmins,
	pb.AdminService_GetAccess_FullMethodName:         forAdmins,
	pb.AdminService_AccessUsage_FullMethodName:       forAdmins,
	pb.AdminService_ApplyAccess_FullMethodName:       forAdmins,
	pb.AdminService_ShardLog_FullMethodName:          forAdmins,
	pb.AdminService_DecommissionNode_FullMethodName:  forAdmins,
	pb.AdminService_RecommissionNode_FullMethodName:  forAdmins,
	pb.AdminService_RemoveNode_FullMethodName:        forAdmins,
	pb.AdminService_RecoverQuorum_FullMethodName:     forAdmins,
	pb.AdminService_SetClusterVersion_FullMethodName: forAdmins,
	pb.AdminService_Diagnose_FullMethodName:          forAdmins,
	pb.AdminService_DebugInfo_FullMethodName:         forAdmins,

	pb.BackupService_CreateBackup_FullMethodName:         forAdmins,
	pb.BackupService_DeleteBackup_FullMethodName:         forAdmins,
	pb.BackupService_CancelBackup_FullMethodName:         forAdmins,
	pb.BackupService_BackupStatus_FullMethodName:         forAdmins,
	pb.BackupService_ListBackups_FullMethodName:          forAdmins,
	pb.BackupService_VerifyBackup_FullMethodName:         forAdmins,
	pb.BackupService_SetBackupSchedule_FullMethodName:    forAdmins,
	pb.BackupService_RemoveBackupSchedule_FullMethodName: forAdmins,

	pb.BackupPeerService_WakeBackups_FullMethodName:         forNodes,
	pb.BackupPeerService_CheckBackupLocation_FullMethodName: forNodes,
	pb.BackupPeerService_BackUpShard_FullMethodName:         forNodes,
	pb.BackupPeerService_TrackWrites_FullMethodName:         forNodes,

	pb.WatchService_Watch_FullMethodName:           byKeys, // before each response
	pb.WatchService_ListWatches_FullMethodName:     forAdmins,
	pb.WatchPeerService_PollChanges_FullMethodName: forNodes,

	pb.ViewService_OpenView_FullMethodName:  byKeys,
	pb.ViewService_GetInView_FullMethodName: byKeys,
	pb.ViewService_ScanView_FullMethodName:  byKeys,
	pb.ViewService_RenewView_FullMethodName: forPrincipals, // of their own views, but for admins
	pb.ViewService_CloseView_FullMethodName: forPrincipals, // the same
	pb.ViewService_ListViews_FullMethodName: forPrincipals,

	pb.RestoreService_Restore_FullMethodName:        forAdmins,
	pb.RestorePeerService_StageRows_FullMethodName:  forNodes,
	pb.RestorePeerService_IngestRows_FullMethodName: forNodes,
	pb.RestorePeerService_CopyRows_FullMethodName:   forNodes,

	pb.ViewPeerService_SurveyShards_FullMethodName:  forNodes,
	pb.ViewPeerService_HoldShards_FullMethodName:    forNodes,
	pb.ViewPeerService_PinShards_FullMethodName:     forNodes,
	pb.ViewPeerService_ReleaseShards_FullMethodName: forNodes,
	pb.ViewPeerService_PublishPlan_FullMethodName:   forNodes,
	pb.ViewPeerService_FetchPlan_FullMethodName:     forNodes,
	pb.ViewPeerService_ReadCopy_FullMethodName:      forNodes,
	pb.ViewPeerService_RenewCopy_FullMethodName:     forNodes,
	pb.ViewPeerService_DropCopy_FullMethodName:      forNodes,
	pb.ViewPeerService_ListCopies_FullMethodName:    forNodes,

	pb.InternalService_Adopt_FullMethodName:          forNodes,
	pb.InternalService_CreateReplicas_FullMethodName: forNodes,
	pb.InternalService_Join_FullMethodName:           forNodes,
	pb.InternalService_Report_FullMethodName:         forNodes,
	pb.InternalService_Replica_FullMethodName:        forNodes,
	pb.InternalService_Transfer_FullMethodName:       forNodes,
	pb.InternalService_ChangeReplicas_FullMethodName: forNodes,
	pb.InternalService_Verify_FullMethodName:         forNodes,
	pb.InternalService_Checksum_FullMethodName:       forNodes,
	pb.InternalService_Snapshots_FullMethodName:      forNodes,
	pb.InternalService_SplitShard_FullMethodName:     forNodes,
	pb.InternalService_FreezeShard_FullMethodName:    forNodes,
	pb.InternalService_FreezeState_FullMethodName:    forNodes,
	pb.InternalService_CommitMerge_FullMethodName:    forNodes,
	pb.InternalService_AbortMerge_FullMethodName:     forNodes,
	pb.InternalService_MergeDecision_FullMethodName:  forNodes,
	pb.InternalService_EndFreeze_FullMethodName:      forNodes,
	pb.InternalService_ShardKeys_FullMethodName:      forNodes,
	pb.InternalService_RecoverReplica_FullMethodName: forNodes,
	pb.InternalService_FenceStores_FullMethodName:    forNodes,
	pb.InternalService_Inventory_FullMethodName:      forNodes,
	pb.InternalService_Recall_FullMethodName:         forNodes,
	pb.InternalService_Forgotten_FullMethodName:      forNodes,
	pb.InternalService_Ping_FullMethodName:           forNodes,
}

// checkAudiences returns an error if a registered method has no audience.
func checkAudiences(methods []string) error {
	missing := slices.DeleteFunc(slices.Clone(methods), func(name string) bool { return audiences[name] != 0 })
	if len(missing) == 0 {
		return nil
	}
	slices.Sort(missing)
	return fmt.Errorf("nothing says who may call %s", strings.Join(missing, ", "))
}

// methodsOf returns the full names of the methods of a server.
func methodsOf(services map[string]grpc.ServiceInfo) (out []string) {
	for service, info := range services {
		for _, m := range info.Methods {
			out = append(out, "/"+service+"/"+m.Name)
		}
	}
	return out
}

// pass is what the guard found of a caller.
type pass struct {
	who caller
	// set is the document by which it was let in; nil: there is none, and everything is allowed.
	set    *access.Set
	rights *access.Rights
	// tokenTime is the time at which the caller's token has to be valid; zero: now.
	tokenTime time.Time
}

// free reports whether the caller may do everything.
func (p *pass) free() bool { return p.set == nil || p.who.node != 0 || p.rights.Admin() }

// admit decides whether the caller may call a method at all. It says who that is in any case.
func (g guard) admit(ctx context.Context, method string) (*pass, error) {
	return g.admitSince(ctx, method, time.Time{})
}

// admitSince is admit for a call that began at some time. Its token has to have been valid then.
func (g guard) admitSince(ctx context.Context, method string, began time.Time) (*pass, error) {
	p := &pass{who: callerOf(ctx), tokenTime: began}
	rule := audiences[method]
	if rule == forAnybody || rule == 0 { // what is not registered is answered so
		return p, nil
	}
	if err := g.removed(p.who); err != nil && !tellsRemoved[method] {
		return p, err
	}
	held := g.n.heldNow()
	if err := g.identify(p, bearer(ctx), held); err != nil {
		return p, err
	}
	if held == nil || !p.who.encrypted && (rule == forNodes || isHop(ctx) || method == pb.AdminService_NodeStatus_FullMethodName) {
		return p, nil // the mode of TLS lets such connections in, and nodes use them while it is rolled out
	}
	p.set = held.set
	return p, p.enter(method[strings.LastIndexByte(method, '/')+1:], rule)
}

// tellsRemoved has what a removed node may call: by their answers it learns that it was removed, and ends itself.
var tellsRemoved = map[string]bool{
	pb.AdminService_NodeStatus_FullMethodName: true,
	pb.InternalService_Recall_FullMethodName:  true,
	pb.InternalService_Join_FullMethodName:    true,
	"/shardd.v1.Peer/Control":                 true,
	"/shardd.v1.Peer/Bulk":                    true,
}

// removed refuses a node that was removed from the cluster: its certificate is good for longer.
func (g guard) removed(who caller) error {
	if m := g.n.member.Load(); m != nil && who.encrypted && who.node != 0 && m.addresses.isFenced(who.node) {
		return removedStatus(who.node)
	}
	return nil
}

// identify takes the name of the caller from a token. One that comes with a certificate, or without encryption, says nothing.
func (g guard) identify(p *pass, token string, held *heldAccess) error {
	switch {
	case token == "" || !p.who.encrypted || p.who.serial != "":
		return nil
	case held == nil && g.n.member.Load() == nil:
		return transport.WithOutcome(codes.Unavailable, transport.NotDone, "the node is no member yet, and cannot check a token")
	case held == nil:
		return transport.WithOutcome(codes.Unauthenticated, transport.NotDone,
			"the cluster has no access document, which would hold the keys for tokens: use a certificate")
	}
	at := p.tokenTime
	if at.IsZero() {
		at = g.n.cfg.Clock.Wall()
	}
	t, err := held.tokens.Verify(token, at)
	if err != nil {
		return transport.WithOutcome(codes.Unauthenticated, transport.NotDone, err.Error())
	}
	p.who.principal, p.who.until, p.who.token = t.Principal, t.Expires, t.ID
	return nil
}

// enter decides by the document who may call a method or see a page.
func (p *pass) enter(what string, rule audience) error {
	deny := func(format string, args ...any) error {
		return transport.WithOutcome(codes.PermissionDenied, transport.NotDone, fmt.Sprintf(format, args...))
	}
	if p.who.serial != "" && p.set.RevokedSerial(p.who.serial) {
		// Not PermissionDenied: by that a node learns that it was removed for good.
		return transport.WithOutcome(codes.Unauthenticated, transport.NotDone,
			fmt.Sprintf("the certificate %s of %s is revoked: use another one", p.who.serial, p.who))
	}
	if p.who.node != 0 {
		return nil
	}
	if rule == forNodes {
		return deny("%s may not call %s: that is for nodes", p.who, what)
	}
	if p.who.anonymous() {
		return deny("%s may not call %s: the cluster has an access document, and wants a certificate, or a token over TLS", p.who, what)
	}
	p.rights = p.set.Of(p.who.principal)
	x := p.set.Document()
	switch {
	case x.Revokes(p.who.principal):
		return deny("%s is revoked", p.who)
	case p.rights == nil:
		return deny("%s may not call %s: the access document does not name this principal; an admin can add it (shardctl access "+
			"apply)", p.who, what)
	case rule == forAdmins && !p.rights.Admin():
		return deny("%s may not call %s: that is for admins; to allow it, add {admin: true} to the grants of %s (shardctl access "+
			"apply)", p.who, what, p.who)
	}
	return nil
}

// unary is the server's interceptor.
func (g guard) unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	p, err := g.admit(ctx, info.FullMethod)
	if err != nil {
		g.n.audit.refused(p.who, info.FullMethod, err)
		return nil, err
	}
	began := time.Now()
	resp, err := g.call(ctx, p, info.FullMethod, req, next)
	g.n.audit.called(ctx, p, info.FullMethod, req, resp, err, time.Since(began))
	return resp, err
}

// keyError denies a request because of its keys.
type keyError struct {
	error
	denial
}

// GRPCStatus makes it the answer.
func (e *keyError) GRPCStatus() *status.Status { return status.Convert(e.error) }

// call makes a call for a caller who may call the method, if its keys and its subject allow it.
func (g guard) call(ctx context.Context, p *pass, method string, req any, next grpc.UnaryHandler) (any, error) {
	rule := audiences[method]
	if rule != byKeys {
		ctx = withRequester(ctx, p.who)
	} else if done, err := g.n.quotas.call(p.who, req); err != nil {
		return nil, err
	} else {
		defer done()
		if p.who.principal != "" {
			ctx = serve.WithPrincipal(ctx, p.who.principal)
		}
	}
	ctx = withViewCaller(ctx, p, method)
	if rule == forAdmins && p.rights != nil && !changes(req) { // such as the verification of a backup, which may take long
		var resp any
		err := g.whileAllowed(ctx, method, func(ctx context.Context) (err error) {
			resp, err = next(ctx, req)
			return err
		})
		return resp, err
	}
	if p.free() {
		return next(ctx, req)
	}
	if rule == byKeys {
		if d := deniedIn(p.rights, req); d.verb != 0 {
			return nil, &keyError{
				transport.WithOutcome(codes.PermissionDenied, transport.NotDone, p.set.Denied(p.who.principal, d.verb, d.on)), d,
			}
		}
	}
	if q, ok := req.(*pb.ExplainAccessRequest); ok && q.Principal != "" && q.Principal != p.who.principal {
		return nil, transport.WithOutcome(codes.PermissionDenied, transport.NotDone, fmt.Sprintf("%s may ask only about itself", p.who))
	}
	resp, err := next(ctx, req)
	if m := g.n.member.Load(); err == nil && m != nil { // who is no member knows no keys
		err = m.access.hideKeys(p, req, resp)
	}
	if err != nil {
		return nil, err
	}
	return resp, nil
}

// stream is the server's interceptor.
func (g guard) stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	if info.FullMethod != clientStream { // its operations are denied one by one, each with its reason
		if p, err := g.admit(ss.Context(), info.FullMethod); err != nil {
			g.n.audit.refused(p.who, info.FullMethod, err)
			return err
		}
	}
	return next(srv, ss)
}
