package rpcpolicy

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/node/internal/call/eventlog"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/rules"
)

// ClientStream is the full method name of the stream on which clients send their operations.
const ClientStream = "/shardd.v1.Ops/Client"

// table has a row for every RPC that a node serves. Policy explains the columns, and the functions in the cells follow below.
var table = map[string]Policy{
	healthpb.Health_Check_FullMethodName: {Allow: Anybody},
	healthpb.Health_List_FullMethodName:  {Allow: Anybody},
	healthpb.Health_Watch_FullMethodName: {Allow: Anybody},
	// Schemas are no secret, and a client such as grpcurl reads them before any other call.
	"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo":      {Allow: Principals},
	"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": {Allow: Principals},

	pb.KVService_Get_FullMethodName:          {Allow: ByKeys},
	pb.KVService_MultiGet_FullMethodName:     {Allow: ByKeys},
	pb.KVService_Put_FullMethodName:          {Allow: ByKeys},
	pb.KVService_Delete_FullMethodName:       {Allow: ByKeys},
	pb.KVService_DeleteRange_FullMethodName:  {Allow: ByKeys},
	pb.KVService_Batch_FullMethodName:        {Allow: ByKeys},
	pb.KVService_Scan_FullMethodName:         {Allow: ByKeys},
	pb.KVService_Count_FullMethodName:        {Allow: ByKeys},
	pb.KVService_Estimate_FullMethodName:     {Allow: ByKeys},
	pb.KVService_Begin_FullMethodName:        {Allow: ByKeys},
	pb.KVService_Commit_FullMethodName:       {Allow: ByKeys},
	pb.KVService_Claim_FullMethodName:        {Allow: ByKeys},
	pb.KVService_Lock_FullMethodName:         {Allow: ByKeys},
	pb.CallService_Calls_FullMethodName:      {Allow: Principals}, // each call is checked by its own row
	pb.RouteService_Lookup_FullMethodName:    {Allow: Principals, NarrowRoutes: true},
	ClientStream:                             {Allow: Principals}, // each operation is checked by its keys
	rpc.TunnelMethod:                         {Allow: Principals}, // the node at its far end checks each call
	"/shardd.v1.Ops/Node":                    {Allow: Nodes},
	"/shardd.v1.Peer/Control":                {Allow: Nodes, AllowRemoved: true},
	"/shardd.v1.Peer/Bulk":                   {Allow: Nodes, AllowRemoved: true},
	pb.SnapshotService_Stream_FullMethodName: {Allow: Nodes},

	pb.SnapshotService_Delegate_FullMethodName: {Allow: Nodes},

	pb.AdminService_NodeStatus_FullMethodName:     {Allow: Principals, AllowRemoved: true, BeforeJoin: true, retry: readOnly},
	pb.AdminService_ClusterStatus_FullMethodName:  {Allow: Principals, retry: readOnly},
	pb.AdminService_ListNodes_FullMethodName:      {Allow: Principals, retry: readOnly},
	pb.AdminService_Health_FullMethodName:         {Allow: Principals, BeforeJoin: true, retry: readOnly},
	pb.AdminService_ClusterVersion_FullMethodName: {Allow: Principals, retry: readOnly},
	pb.AdminService_Liveness_FullMethodName:       {Allow: Principals, retry: readOnly},
	pb.AdminService_Latency_FullMethodName:        {Allow: Principals, retry: readOnly},
	pb.AdminService_RequestHistory_FullMethodName: {Allow: Principals, retry: readOnly},
	pb.AdminService_ListEvents_FullMethodName:     {Allow: Principals, retry: readOnly, Redact: redactEvents},
	pb.AdminService_ListSnapshots_FullMethodName:  {Allow: Principals, retry: readOnly},
	pb.AdminService_Top_FullMethodName:            {Allow: Principals, retry: readOnly, Redact: redactTop},
	pb.AdminService_HotKeys_FullMethodName:        {Allow: Principals, retry: readOnly, Redact: redactHotKeys},
	pb.AdminService_ListLocks_FullMethodName:      {Allow: Principals, retry: readOnly, Redact: redactLocks},
	pb.AdminService_HotMap_FullMethodName:         {Allow: Principals, retry: readOnly, Redact: redactHotMap},
	pb.AdminService_ExplainAccess_FullMethodName:  {Allow: Principals, retry: readOnly}, // only admins may ask about others

	pb.AdminService_Init_FullMethodName:              {Allow: Admins, BeforeJoin: true, retry: idempotent},
	pb.AdminService_ListShards_FullMethodName:        {Allow: Admins, retry: readOnly},
	pb.AdminService_DescribeShard_FullMethodName:     {Allow: Admins, retry: readOnly},
	pb.AdminService_TransferLeader_FullMethodName:    {Allow: Admins, retry: idempotent},
	pb.AdminService_ThawShard_FullMethodName:         {Allow: Admins, retry: idempotent},
	pb.AdminService_StartJob_FullMethodName:          {Allow: Admins, retry: neverUnlessDryRun, AuditResult: jobResult},
	pb.AdminService_ListJobs_FullMethodName:          {Allow: Admins, retry: readOnly},
	pb.AdminService_GetJob_FullMethodName:            {Allow: Admins, retry: readOnly},
	pb.AdminService_CancelJob_FullMethodName:         {Allow: Admins, retry: idempotent, AuditResult: jobResult},
	pb.AdminService_Undrain_FullMethodName:           {Allow: Admins, retry: idempotent},
	pb.AdminService_SetSnapshotLimits_FullMethodName: {Allow: Admins, retry: idempotentUnlessEmpty},
	pb.AdminService_Reclaim_FullMethodName:           {Allow: Admins, BeforeJoin: true, retry: reclaimRetry},
	pb.AdminService_Encryption_FullMethodName:        {Allow: Admins, BeforeJoin: true, retry: readOnly},
	pb.AdminService_Why_FullMethodName:               {Allow: Admins, retry: readOnly},
	pb.AdminService_BalanceStatus_FullMethodName:     {Allow: Admins, retry: readOnly},
	pb.AdminService_SetBalance_FullMethodName:        {Allow: Admins, retry: idempotentUnlessEmpty},
	pb.AdminService_Simulate_FullMethodName:          {Allow: Admins, retry: readOnly},
	pb.AdminService_GetZones_FullMethodName:          {Allow: Admins, retry: readOnly},
	pb.AdminService_ApplyZones_FullMethodName:        {Allow: Admins, retry: neverUnlessDryRun, AuditResult: zonesResult},
	pb.AdminService_ExplainZones_FullMethodName:      {Allow: Admins, retry: readOnly},
	pb.AdminService_GetAccess_FullMethodName:         {Allow: Admins, retry: readOnly},
	pb.AdminService_AccessUsage_FullMethodName:       {Allow: Admins, retry: readOnly},
	pb.AdminService_ApplyAccess_FullMethodName:       {Allow: Admins, retry: neverUnlessDryRun, AuditResult: accessResult},
	pb.AdminService_ShardLog_FullMethodName:          {Allow: Admins, retry: readOnly},
	pb.AdminService_DecommissionNode_FullMethodName:  {Allow: Admins, retry: neverUnlessDryRun, AuditResult: jobResult},
	pb.AdminService_RecommissionNode_FullMethodName:  {Allow: Admins, retry: idempotent},
	pb.AdminService_RemoveNode_FullMethodName:        {Allow: Admins, retry: idempotent},
	pb.AdminService_RecoverQuorum_FullMethodName:     {Allow: Admins, retry: recoverQuorumRetry},
	pb.AdminService_SetClusterVersion_FullMethodName: {Allow: Admins, retry: idempotent, AuditResult: versionResult},
	pb.AdminService_Diagnose_FullMethodName:          {Allow: Admins, BeforeJoin: true, retry: readOnly},
	pb.AdminService_DebugInfo_FullMethodName:         {Allow: Admins, BeforeJoin: true, retry: readOnly},

	pb.BackupService_CreateBackup_FullMethodName:         {Allow: Admins, retry: never, AuditResult: backupResult},
	pb.BackupService_DeleteBackup_FullMethodName:         {Allow: Admins, retry: never, AuditResult: backupResult},
	pb.BackupService_CancelBackup_FullMethodName:         {Allow: Admins, retry: never, AuditResult: backupResult},
	pb.BackupService_BackupStatus_FullMethodName:         {Allow: Admins, retry: readOnly},
	pb.BackupService_ListBackups_FullMethodName:          {Allow: Admins, retry: readOnly},
	pb.BackupService_VerifyBackup_FullMethodName:         {Allow: Admins, retry: readOnly},
	pb.BackupService_SetBackupSchedule_FullMethodName:    {Allow: Admins, retry: never, AuditResult: scheduleResult},
	pb.BackupService_RemoveBackupSchedule_FullMethodName: {Allow: Admins, retry: never, AuditResult: scheduleResult},

	pb.BackupPeerService_WakeBackups_FullMethodName:         {Allow: Nodes},
	pb.BackupPeerService_CheckBackupLocation_FullMethodName: {Allow: Nodes},
	pb.BackupPeerService_BackUpShard_FullMethodName:         {Allow: Nodes},
	pb.BackupPeerService_TrackWrites_FullMethodName:         {Allow: Nodes},
	pb.BackupPeerService_PollArchive_FullMethodName:         {Allow: Nodes},
	pb.BackupPeerService_ShipChanges_FullMethodName:         {Allow: Nodes},

	pb.WatchService_Watch_FullMethodName:             {Allow: ByKeys}, // checked again before each response
	pb.WatchService_Changes_FullMethodName:           {Allow: ByKeys}, // the same
	pb.WatchService_ListWatches_FullMethodName:       {Allow: Admins, retry: readOnly},
	pb.SharedWatchService_Watches_FullMethodName:     {Allow: ByKeys}, // each of its watches
	pb.WatchPeerService_FollowChanges_FullMethodName: {Allow: Nodes},
	pb.WatchPeerService_KeepChanges_FullMethodName:   {Allow: Nodes},

	pb.KeyspaceService_CreateKeyspace_FullMethodName:    {Allow: Admins, retry: idempotent, AuditResult: keyspaceResult},
	pb.KeyspaceService_ListKeyspaces_FullMethodName:     {Allow: Admins, retry: readOnly},
	pb.KeyspaceService_DescribeKeyspace_FullMethodName:  {Allow: Admins, retry: readOnly},
	pb.KeyspaceService_SetKeyspaceLimits_FullMethodName: {Allow: Admins, retry: idempotent, AuditResult: limitsResult},
	pb.KeyspaceService_CheckKeyspace_FullMethodName:     {Allow: Admins, retry: readOnly},
	pb.KeyspaceService_ActivateKeyspace_FullMethodName:  {Allow: Admins, retry: idempotent, AuditResult: activationResult},
	pb.KeyspaceService_DeleteKeyspace_FullMethodName:    {Allow: Admins, retry: never, AuditResult: keyspaceResult},

	pb.KeyspaceImportService_BeginKeyspaceImport_FullMethodName:    {Allow: Admins, retry: idempotent},
	pb.KeyspaceImportService_LoadKeyspace_FullMethodName:           {Allow: Admins, retry: idempotent},
	pb.KeyspaceImportService_UpdateKeyspaceImport_FullMethodName:   {Allow: Admins, retry: idempotent, AuditSkip: onlyImportsKeys},
	pb.KeyspaceImportService_DescribeKeyspaceImport_FullMethodName: {Allow: Admins, retry: readOnly},
	pb.KeyspaceImportService_FinishKeyspaceImport_FullMethodName:   {Allow: Admins, retry: idempotent, AuditResult: keyspaceResult},

	pb.KeyspacePeerService_Sequence_FullMethodName: {Allow: Nodes},

	pb.ViewService_OpenView_FullMethodName:  {Allow: ByKeys},
	pb.ViewService_GetInView_FullMethodName: {Allow: ByKeys},
	pb.ViewService_ScanView_FullMethodName:  {Allow: ByKeys},
	pb.ViewService_RenewView_FullMethodName: {Allow: Principals}, // only admins may renew the views of others
	pb.ViewService_CloseView_FullMethodName: {Allow: Principals}, // only admins may close the views of others
	pb.ViewService_ListViews_FullMethodName: {Allow: Principals, Redact: redactViews},

	pb.RestoreService_Restore_FullMethodName:           {Allow: Admins, retry: neverUnlessDryRun, AuditResult: restoreResult},
	pb.RestoreService_BulkImport_FullMethodName:        {Allow: Admins, retry: never, AuditSkip: importsNothing, AuditResult: importResult},
	pb.RestoreService_AbandonRestore_FullMethodName:    {Allow: Admins, retry: never},
	pb.RestoreService_Promote_FullMethodName:           {Allow: Admins, retry: idempotent},
	pb.RestorePeerService_ReplayChanges_FullMethodName: {Allow: Nodes},
	pb.RestorePeerService_StageRows_FullMethodName:     {Allow: Nodes},
	pb.RestorePeerService_IngestRows_FullMethodName:    {Allow: Nodes},
	pb.RestorePeerService_CopyRows_FullMethodName:      {Allow: Nodes},
	pb.RestorePeerService_ReadUpload_FullMethodName:    {Allow: Nodes},
	pb.RestorePeerService_CheckRoom_FullMethodName:     {Allow: Nodes},

	pb.ViewPeerService_SurveyShards_FullMethodName:  {Allow: Nodes},
	pb.ViewPeerService_DrainShards_FullMethodName:   {Allow: Nodes},
	pb.ViewPeerService_HoldShards_FullMethodName:    {Allow: Nodes},
	pb.ViewPeerService_PinShards_FullMethodName:     {Allow: Nodes},
	pb.ViewPeerService_ReleaseShards_FullMethodName: {Allow: Nodes},
	pb.ViewPeerService_PublishPlan_FullMethodName:   {Allow: Nodes},
	pb.ViewPeerService_FetchPlan_FullMethodName:     {Allow: Nodes},
	pb.ViewPeerService_ReadCopy_FullMethodName:      {Allow: Nodes},
	pb.ViewPeerService_RenewCopy_FullMethodName:     {Allow: Nodes},
	pb.ViewPeerService_DropCopy_FullMethodName:      {Allow: Nodes},
	pb.ViewPeerService_ListCopies_FullMethodName:    {Allow: Nodes},

	pb.InternalService_Adopt_FullMethodName:          {Allow: Nodes, BeforeJoin: true},
	pb.InternalService_CreateReplicas_FullMethodName: {Allow: Nodes},
	pb.InternalService_Join_FullMethodName:           {Allow: Nodes, AllowRemoved: true, AuditSuccess: true, AuditResult: joinResult},
	pb.InternalService_Report_FullMethodName:         {Allow: Nodes, AllowRetired: true, retry: idempotent},
	pb.InternalService_Replica_FullMethodName:        {Allow: Nodes},
	pb.InternalService_Transfer_FullMethodName:       {Allow: Nodes},
	pb.InternalService_ChangeReplicas_FullMethodName: {Allow: Nodes, retry: changeReplicasRetry},
	pb.InternalService_Verify_FullMethodName:         {Allow: Nodes, retry: readOnly},
	pb.InternalService_Checksum_FullMethodName:       {Allow: Nodes},
	pb.InternalService_Snapshots_FullMethodName:      {Allow: Nodes},
	pb.InternalService_SplitShard_FullMethodName:     {Allow: Nodes, retry: idempotent},
	pb.InternalService_FreezeShard_FullMethodName:    {Allow: Nodes, retry: idempotent},
	pb.InternalService_FreezeState_FullMethodName:    {Allow: Nodes},
	pb.InternalService_CommitMerge_FullMethodName:    {Allow: Nodes, retry: idempotent},
	pb.InternalService_AbortMerge_FullMethodName:     {Allow: Nodes, retry: idempotent},
	pb.InternalService_MergeDecision_FullMethodName:  {Allow: Nodes, retry: readOnly},
	pb.InternalService_EndFreeze_FullMethodName:      {Allow: Nodes, retry: idempotent},
	pb.InternalService_ShardKeys_FullMethodName:      {Allow: Nodes, retry: readOnly},
	pb.InternalService_RecoverReplica_FullMethodName: {Allow: Nodes},
	pb.InternalService_FenceStores_FullMethodName:    {Allow: Nodes},
	pb.InternalService_Inventory_FullMethodName:      {Allow: Nodes},
	pb.InternalService_Recall_FullMethodName:         {Allow: Nodes, AllowRemoved: true, BeforeJoin: true},
	pb.InternalService_Forgotten_FullMethodName:      {Allow: Nodes},
	pb.InternalService_Ping_FullMethodName:           {Allow: Nodes},
}

// The retry column.

func never(any) retryClass      { return classNever }
func readOnly(any) retryClass   { return classReadOnly }
func idempotent(any) retryClass { return classIdempotent }

// neverUnlessDryRun is for requests that start a job, or that name a revision which their first attempt replaces.
func neverUnlessDryRun(req any) retryClass {
	if req.(interface{ GetDryRun() bool }).GetDryRun() {
		return classReadOnly
	}
	return classNever
}

// idempotentUnlessEmpty is for requests that only read the settings if they name none.
func idempotentUnlessEmpty(req any) retryClass {
	m := req.(proto.Message)
	if proto.Size(m) == 0 || proto.Equal(m, &pb.SetBalanceRequest{Limits: &pb.BalanceLimits{}}) {
		return classReadOnly
	}
	return classIdempotent
}

func reclaimRetry(req any) retryClass {
	if req.(*pb.ReclaimRequest).Start {
		return classIdempotent
	}
	return classReadOnly
}

func recoverQuorumRetry(req any) retryClass {
	if action := req.(*pb.RecoverQuorumRequest).Action; action == "status" || action == "plan" {
		return classReadOnly
	}
	return classIdempotent // a repeated start is recognized by its token
}

func changeReplicasRetry(req any) retryClass {
	if req.(*pb.ChangeReplicasRequest).ConfVer == 0 { // a second change would be applied on top of the first
		return classNever
	}
	return classIdempotent
}

// The AuditSkip column.

// onlyImportsKeys is true of the call that an import makes every second while it follows a busy etcd. Its lines would displace all
// others. One call of each run sets the users or the limits, so the log still names the run.
func onlyImportsKeys(req any) bool {
	r := req.(*pb.UpdateKeyspaceImportRequest)
	return r.Users == nil && r.Limits == nil && len(r.Leases) == 0 && !r.ClearLeases
}

func importsNothing(req any) bool { return len(req.(*pb.BulkImportRequest).Plan.GetParts()) == 0 }

// The AuditResult column.

func jobResult(_, resp any) map[string]any {
	if id := resp.(interface{ GetJob() *pb.Job }).GetJob().GetJobId(); id != 0 {
		return map[string]any{"job_id": placement.JobID(id).String()}
	}
	return nil
}

// backupResult takes the URL from the response, because the URL of a rejected request may hold a secret.
func backupResult(_, resp any) map[string]any {
	j := resp.(interface{ GetJob() *pb.BackupJob }).GetJob()
	result := map[string]any{"backup_id": cmp.Or(j.GetDeletes(), j.GetId()), "url": j.GetSpec().GetUrl()}
	addKeyspace(result, "keyspace", j.GetSpec().GetStartKey(), j.GetSpec().GetEndKey())
	return result
}

func scheduleResult(_, resp any) map[string]any {
	s := resp.(interface{ GetSchedule() *pb.BackupSchedule }).GetSchedule()
	result := map[string]any{"schedule": s.GetName(), "cron": s.GetCron(), "url": s.GetSpec().GetUrl()}
	addKeyspace(result, "keyspace", s.GetSpec().GetStartKey(), s.GetSpec().GetEndKey())
	return result
}

// addKeyspace sets a field to the name of the keyspace that a range selects, if any. The request has only hashes of the keys.
func addKeyspace(result map[string]any, field string, start, end []byte) {
	if name := base.KeyspaceOfRange(start, end); name != "" {
		result[field] = name
	}
}

func restoreResult(req, resp any) map[string]any {
	asked, r := req.(*pb.RestoreRequest), resp.(*pb.RestoreResponse)
	result := map[string]any{"backup_id": r.BackupId, "url": asked.Url}
	if r.At != "" {
		result["at"] = r.At
	}
	var changes []string
	for _, line := range r.ConfigurationChanges {
		part, change, _ := strings.Cut(line, ": ")
		withoutKeys := access.WithoutKeys
		if part == "placement rules" {
			withoutKeys = rules.WithoutKeys
		}
		for _, change := range withoutKeys([]string{change}) {
			changes = append(changes, part+": "+change)
		}
	}
	if changes != nil {
		result["changes"] = firstChanges(changes)
	}
	addKeyspace(result, "keyspace", asked.Prefix, base.PrefixEnd(asked.Prefix))
	addKeyspace(result, "to_keyspace", asked.ToPrefix, base.PrefixEnd(asked.ToPrefix))
	for field, keyspaces := range map[string][]*pb.KeyspaceInfo{"keyspaces": r.Keyspaces, "replaced_keyspaces": r.ReplacedKeyspaces} {
		var list []map[string]any
		for _, k := range keyspaces {
			list = append(list, keyspaceFields(k))
		}
		if list != nil {
			result[field] = list
		}
	}
	return result
}

func importResult(req, _ any) map[string]any {
	var rows uint64
	for _, part := range req.(*pb.BulkImportRequest).Plan.GetParts() {
		rows += part.Rows
	}
	return map[string]any{"rows": rows}
}

func keyspaceFields(k *pb.KeyspaceInfo) map[string]any {
	fields := map[string]any{
		"name": k.GetName(), "state": k.GetState(), "revision": k.GetRevision(), "bytes": k.GetBytes(),
		"quota_bytes": k.GetQuotaBytes(), "history_age_ms": k.GetHistoryAgeMs(),
	}
	if !base.HasDefaultRequestLimits(k.GetMaxTxnOps(), k.GetMaxRequestBytes()) {
		fields["max_txn_ops"], fields["max_request_bytes"] = k.GetMaxTxnOps(), k.GetMaxRequestBytes()
	}
	return fields
}

func keyspaceResult(_, resp any) map[string]any {
	return keyspaceFields(resp.(interface{ GetKeyspace() *pb.KeyspaceInfo }).GetKeyspace())
}

func limitsResult(req, resp any) map[string]any {
	result, previous := keyspaceResult(req, resp), resp.(*pb.SetKeyspaceLimitsResponse).Previous
	result["previous_quota_bytes"], result["previous_history_age_ms"] = previous.GetQuotaBytes(), previous.GetHistoryAgeMs()
	if !base.HasDefaultRequestLimits(previous.GetMaxTxnOps(), previous.GetMaxRequestBytes()) {
		result["previous_max_txn_ops"], result["previous_max_request_bytes"] = previous.GetMaxTxnOps(), previous.GetMaxRequestBytes()
	}
	return result
}

func activationResult(_, resp any) map[string]any {
	r := resp.(*pb.ActivateKeyspaceResponse)
	return map[string]any{"activated": r.Activated, "revision": r.Keyspace.GetRevision(), "problems_repaired": r.Check.GetProblemCount()}
}

func joinResult(_, resp any) map[string]any {
	return map[string]any{"node_id": base.StoreID(resp.(*pb.JoinResponse).NodeId).String()}
}

func accessResult(_, resp any) map[string]any {
	r := resp.(*pb.ApplyAccessResponse)
	return map[string]any{"version": r.Version, "changes": firstChanges(access.WithoutKeys(r.Diff))}
}

func zonesResult(_, resp any) map[string]any {
	r := resp.(*pb.ApplyZonesResponse)
	return map[string]any{"revision": r.Revision, "changes": firstChanges(rules.WithoutKeys(r.Diff))}
}

// maxChanges bounds the changes to a document that one audit line lists.
const maxChanges = 100

// firstChanges returns at most maxChanges lines, and then the number of the others. It never returns nil, which JSON shows as null.
func firstChanges(lines []string) []string {
	out := append([]string{}, lines[:min(len(lines), maxChanges)]...)
	if more := len(lines) - maxChanges; more > 0 {
		out = append(out, fmt.Sprintf("%d more", more))
	}
	return out
}

func versionResult(_, resp any) map[string]any {
	return map[string]any{"cluster_version": resp.(*pb.SetClusterVersionResponse).GetState().GetCluster()}
}

// The Redact column.

func redactTop(v Viewer, _, resp any) error {
	for _, s := range resp.(*pb.TopResponse).Shards {
		s.Start, s.End, s.HotKey = v.Hide(s.Start), v.Hide(s.End), v.Hide(s.HotKey)
	}
	return nil
}

func redactHotKeys(v Viewer, _, resp any) error {
	for _, k := range resp.(*pb.HotKeysResponse).Keys {
		k.Key = v.Hide(k.Key)
	}
	return nil
}

func redactHotMap(v Viewer, _, resp any) error {
	r := resp.(*pb.HotMapResponse)
	bounds := make([][]byte, len(r.Bounds)) // r.Bounds may be shared with the history of the map
	for i, k := range r.Bounds {
		bounds[i] = v.Hide(k)
	}
	r.Bounds = bounds
	return nil
}

// redactEvents also removes what only admins may read elsewhere: backups, and the reasons and errors of jobs.
func redactEvents(v Viewer, _, resp any) error {
	r := resp.(*pb.ListEventsResponse)
	r.Events = slices.DeleteFunc(r.Events, func(e *pb.ClusterEvent) bool { return e.Topic == eventlog.Backups })
	for _, e := range r.Events {
		e.Detail, e.Key = "", v.Hide(e.Key)
	}
	return nil
}

// redactLocks denies a request about a key that the caller may not read, because the response would confirm a guess.
func redactLocks(v Viewer, req, resp any) error {
	if err := v.RequireRead(req.(*pb.ListLocksRequest).Key); err != nil {
		return err
	}
	for _, l := range resp.(*pb.ListLocksResponse).Locks {
		l.Client = ""
		for _, k := range l.Keys {
			k.Start, k.End = v.Hide(k.Start), v.Hide(k.End)
		}
	}
	return nil
}

func redactViews(v Viewer, _, resp any) error {
	for _, view := range resp.(*pb.ListViewsResponse).Views {
		for _, r := range view.Ranges {
			if !v.MayRead(r.Start, r.End) {
				r.Start, r.End = v.Hide(base.UserKey(r.Start))[1:], v.Hide(base.UserKey(r.End))[1:]
			}
		}
	}
	return nil
}

// pages says who may see each page of the HTTP server, by its pattern.
var pages = map[string]Callers{
	"/livez":        Anybody,
	"/readyz":       Anybody,
	"/metrics":      Principals,
	"/debug/pprof/": Admins, // profiles can show keys and values

	// The console's static files hold no cluster data, and a browser needs them to sign in.
	"/":                Anybody,
	"/console":         Anybody,
	"/console/":        Anybody,
	"/console/static/": Anybody,
	// Each RPC that these pages make is authorized again.
	"/console/api/session": Principals,
	"/console/api/events":  Principals,
	"/console/api/health":  Principals,
	"/console/api/nodes":   Principals,
	"/console/api/shards":  Principals,
	"/console/api/heat":    Principals,
	"/console/api/jobs":    Admins,
	"/console/api/shard":   Admins,
	"/console/api/node":    Admins,
	"/console/api/action":  Admins,

	"/console/api/keyspaces":  Admins,
	"/console/api/backups":    Admins,
	"/console/api/encryption": Admins,
	"/console/api/job":        Admins,
	"/console/api/requests":   Principals,
	"/console/api/eventlog":   Principals,
	"/console/api/key":        Principals,

	"/console/api/transactions": Principals,
}

// OfPage returns who may see the page with an http.ServeMux pattern. A page that is not in the table is for admins.
func OfPage(pattern string) Callers {
	if _, path, ok := strings.Cut(pattern, " "); ok { // "GET /metrics"
		pattern = path
	}
	if strings.HasPrefix(pattern, "/debug/pprof/") {
		pattern = "/debug/pprof/"
	}
	if allow := pages[strings.TrimSuffix(pattern, "{$}")]; allow != 0 {
		return allow
	}
	return Admins
}

// KnownPage returns the pattern in the table that matches a URL path, or "" if there is none.
func KnownPage(path string) string {
	if pages[path] != 0 {
		return path
	}
	for _, tree := range []string{"/debug/pprof/", "/console/static/"} {
		if strings.HasPrefix(path, tree) {
			return tree
		}
	}
	return ""
}
