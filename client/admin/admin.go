// Package admin is a thin, typed wrapper around Shardd's AdminService. It tries the endpoints until one responds, and also tries
// the next endpoint in parallel when one is slow. It turns gRPC status codes into errors that suggest a remedy.
//
// The package never retries a call on a node that has responded. It contains no policy: the nodes check every rule.
package admin

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/members"
	"github.com/shardd/shardd/internal/rpc"
)

// Client talks to the nodes of one cluster. It is safe for concurrent use.
type Client struct {
	endpoints []string
	conns     *conns
	follows   bool // another member may stand in for the endpoints
}

// conns are the connections of a Client and its views.
type conns struct {
	dial     []grpc.DialOption
	caller   *rpc.Caller // holds on to the cluster that answers first
	members  members.List
	standIn  atomic.Pointer[string] // nil while an endpoint responds
	unfollow func()
	mu       struct {
		sync.Mutex
		closed bool
		open   map[string]*rpc.Conn // by address
		late   map[string]time.Time // until when an endpoint is asked last, see hedged
	}
}

// Open returns a Client for the nodes at endpoints (host:port). It does not connect yet. Dial options are added to the defaults;
// see also WithTLS. Open fails with ErrInvalid if there are no endpoints, an endpoint is not an address, or a certificate is
// invalid.
//
// The Client asks for the members of the cluster every few seconds. While no endpoint responds, calls about the cluster go to another
// member. Calls about the responding node, such as NodeStatus and Health, go only to the endpoints.
func Open(endpoints []string, opts ...grpc.DialOption) (*Client, error) {
	if endpoints = base.Addresses(endpoints); len(endpoints) == 0 {
		return nil, &Error{
			Call: "open", Kind: ErrInvalid, Err: errors.New("no endpoints"), Remedy: "give at least one host:port",
		}
	}
	opts, cluster, err := settle(opts)
	if err != nil {
		return nil, &Error{Call: "open", Kind: ErrInvalid, Err: err}
	}
	c := &Client{endpoints: endpoints, follows: true, conns: &conns{
		dial: append(rpc.DialOptions(), opts...), caller: rpc.NewCaller(cluster, nil),
	}}
	c.conns.mu.open = make(map[string]*rpc.Conn)
	c.conns.unfollow = members.Follow(time.Second, c.refreshMembers) // a short command is over by then
	for _, e := range endpoints {
		if _, err := c.conns.get(e); err != nil {
			_ = c.Close() // the bad endpoint is the error to report
			return nil, &Error{
				Call: "open", Endpoints: []string{e}, Kind: ErrInvalid, Err: err, Remedy: "give endpoints as host:port",
			}
		}
	}
	return c, nil
}

// Close closes all connections, including those of the Clients that At returned.
func (c *Client) Close() error {
	c.conns.unfollow()
	c.conns.mu.Lock()
	defer c.conns.mu.Unlock()
	c.conns.mu.closed = true
	var errs []error
	for _, cc := range c.conns.mu.open {
		errs = append(errs, cc.Close())
	}
	c.conns.mu.open = nil
	return errors.Join(errs...)
}

// Endpoints returns the addresses in the order given.
func (c *Client) Endpoints() []string { return slices.Clone(c.endpoints) }

// At returns a Client that calls only the given endpoint, which need not be one that was passed to Open. The result shares the
// connections of the original Client: close only the original.
func (c *Client) At(endpoint string) *Client {
	return &Client{endpoints: []string{endpoint}, conns: c.conns}
}

func (c *conns) get(addr string) (grpc.ClientConnInterface, error) {
	cc, err := c.conn(addr)
	if err != nil {
		return nil, err
	}
	return c.caller.ToAny(cc), nil
}

// conn returns the connection to an address, which dials when it is first used.
func (c *conns) conn(addr string) (*rpc.Conn, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.closed {
		return nil, errors.New("the client is closed")
	}
	if cc := c.mu.open[addr]; cc != nil {
		return cc, nil
	}
	cc, err := rpc.NewClient(addr, c.dial...)
	if err != nil {
		return nil, fmt.Errorf("endpoint %q: %w", addr, err)
	}
	c.mu.open[addr] = rpc.NewConn(addr, cc)
	return c.mu.open[addr], nil
}

// Init creates a cluster from the nodes at the given addresses, and divides the key space at the user keys in splits. It is
// idempotent: if the cluster already exists, the response says so.
func (c *Client) Init(ctx context.Context, nodes []string, splits [][]byte) (*sharddv1.InitResponse, error) {
	req := &sharddv1.InitRequest{Nodes: nodes, Splits: splits}
	return ask(ctx, c, "init", slow, sharddv1.AdminServiceClient.Init, req)
}

// NodeStatus describes the first node that responds, whichever cluster it belongs to; see At. All other calls only accept nodes
// of the cluster that responded first.
func (c *Client) NodeStatus(ctx context.Context) (*sharddv1.NodeStatusResponse, error) {
	return ask(ctx, c, "node status", quick, sharddv1.AdminServiceClient.NodeStatus, &sharddv1.NodeStatusRequest{})
}

// ClusterStatus returns a summary of the cluster from the meta shard's leader.
func (c *Client) ClusterStatus(ctx context.Context) (*sharddv1.ClusterStatusResponse, error) {
	return ask(ctx, c, "cluster status", quick, sharddv1.AdminServiceClient.ClusterStatus, &sharddv1.ClusterStatusRequest{})
}

// ListNodes returns the registered nodes, except those that were replaced and retired.
func (c *Client) ListNodes(ctx context.Context) ([]*sharddv1.NodeInfo, error) {
	resp, err := ask(ctx, c, "list nodes", quick, sharddv1.AdminServiceClient.ListNodes, &sharddv1.ListNodesRequest{})
	return resp.GetNodes(), err
}

// ListShards iterates over all shards in key order, the meta shard first, fetching pages as the caller goes along.
// After an error the iteration ends.
func (c *Client) ListShards(ctx context.Context) iter.Seq2[*sharddv1.ShardInfo, error] {
	return func(yield func(*sharddv1.ShardInfo, error) bool) {
		req := &sharddv1.ListShardsRequest{}
		for {
			resp, err := ask(ctx, c, "list shards", quick, sharddv1.AdminServiceClient.ListShards, req)
			if err != nil {
				yield(nil, err)
				return
			}
			for _, s := range resp.GetShards() {
				if !yield(s, nil) {
					return
				}
			}
			// A page that does not move on would be asked for again for ever.
			if len(resp.GetNext()) == 0 || string(resp.GetNext()) == string(req.GetAfter()) {
				return
			}
			req = &sharddv1.ListShardsRequest{After: resp.GetNext()}
		}
	}
}

// DescribeShard asks every replica of a shard for its state.
func (c *Client) DescribeShard(ctx context.Context, shard uint64) (*sharddv1.DescribeShardResponse, error) {
	return ask(ctx, c, fmt.Sprintf("describe shard s%d", shard), quick, sharddv1.AdminServiceClient.DescribeShard,
		&sharddv1.DescribeShardRequest{ShardId: shard})
}

// TransferLeader moves the leadership of a shard to a node. It waits until the transfer is done, or returns the reason why it
// failed.
func (c *Client) TransferLeader(ctx context.Context, shard, to uint64) (*sharddv1.TransferLeaderResponse, error) {
	req := &sharddv1.TransferLeaderRequest{ShardId: shard, ToNode: to}
	return ask(ctx, c, fmt.Sprintf("transfer leader of s%d to n%d", shard, to), handOver, sharddv1.AdminServiceClient.TransferLeader,
		req)
}

// ThawShard unfreezes a shard whose merge is certain to have failed. If the merge was committed, or its outcome is not known
// yet, ThawShard changes nothing and fails with ErrConflict.
func (c *Client) ThawShard(ctx context.Context, shard uint64) (*sharddv1.ThawShardResponse, error) {
	return ask(ctx, c, fmt.Sprintf("thaw s%d", shard), slow, sharddv1.AdminServiceClient.ThawShard,
		&sharddv1.ThawShardRequest{ShardId: shard})
}

// Health returns the health checks of the first node that responds; see At.
func (c *Client) Health(ctx context.Context) (*sharddv1.HealthResponse, error) {
	return ask(ctx, c, "health", quick, sharddv1.AdminServiceClient.Health, &sharddv1.HealthRequest{})
}

// Findings is like Health, but adds problems that need attention although they do not take the node out of service. The node
// contacts its peers to find them.
func (c *Client) Findings(ctx context.Context) (*sharddv1.HealthResponse, error) {
	return ask(ctx, c, "health", quick, sharddv1.AdminServiceClient.Health, &sharddv1.HealthRequest{Findings: true})
}

// Locate returns the addresses of all nodes, and up to limit shards, starting with the shard that holds a user key. A limit of 0
// uses the node's default.
func (c *Client) Locate(ctx context.Context, key []byte, limit uint32) (*sharddv1.LookupResponse, error) {
	req := &sharddv1.LookupRequest{Key: base.UserKey(key), Limit: limit}
	return call(ctx, c, "locate", quick,
		func(ctx context.Context, cc grpc.ClientConnInterface) (*sharddv1.LookupResponse, error) {
			return sharddv1.NewRouteServiceClient(cc).Lookup(ctx, req)
		})
}

// Decommission starts a job that permanently moves all replicas off a node. The job continues if the caller disconnects. With
// dryRun it only reports the necessary steps and any obstacles. Like StartJob, it is sent to only one node.
func (c *Client) Decommission(ctx context.Context, node uint64, dryRun bool) (*sharddv1.DecommissionNodeResponse, error) {
	name := fmt.Sprintf("decommission n%d", node)
	req := &sharddv1.DecommissionNodeRequest{NodeId: node, DryRun: dryRun}
	if dryRun {
		return ask(ctx, c, name, quick, sharddv1.AdminServiceClient.DecommissionNode, req)
	}
	return askOnce(ctx, c, name, sharddv1.AdminServiceClient.DecommissionNode, req)
}

// Recommission reverses a decommission and cancels its job. It does not bring back replicas that have already moved.
func (c *Client) Recommission(ctx context.Context, node uint64) error {
	_, err := ask(ctx, c, fmt.Sprintf("recommission n%d", node), change, sharddv1.AdminServiceClient.RecommissionNode,
		&sharddv1.RecommissionNodeRequest{NodeId: node})
	return err
}

// RemoveNode removes a decommissioned node from the cluster. With dead, it removes a node that is permanently lost, and the
// cluster replaces that node's replicas immediately. It returns the number of shards that still list the node and are being
// repaired.
func (c *Client) RemoveNode(ctx context.Context, node uint64, dead bool) (shards uint32, err error) {
	resp, err := ask(ctx, c, fmt.Sprintf("remove n%d", node), change, sharddv1.AdminServiceClient.RemoveNode,
		&sharddv1.RemoveNodeRequest{NodeId: node, Dead: dead})
	return resp.GetShards(), err
}

// Liveness returns the state of lease support between the first node that responds and the other nodes; see At.
func (c *Client) Liveness(ctx context.Context) (*sharddv1.LivenessResponse, error) {
	return ask(ctx, c, "get liveness", quick, sharddv1.AdminServiceClient.Liveness, &sharddv1.LivenessRequest{})
}

// Latency returns the time per stage of sampled requests on the first node that responds, since that node started; see At.
// Subtract two responses with the same incarnation to get the figures for the time between them.
func (c *Client) Latency(ctx context.Context) (*sharddv1.LatencyResponse, error) {
	return ask(ctx, c, "get latencies", quick, sharddv1.AdminServiceClient.Latency, &sharddv1.LatencyRequest{})
}

// ListSnapshots returns the Raft snapshots that the first node to respond is sending or receiving; see At.
func (c *Client) ListSnapshots(ctx context.Context) ([]*sharddv1.SnapshotProgress, error) {
	resp, err := ask(ctx, c, "list snapshots", quick, sharddv1.AdminServiceClient.ListSnapshots, &sharddv1.ListSnapshotsRequest{})
	return resp.GetSnapshots(), err
}

// SetSnapshotLimits sets the rates, in bytes per second, at which the first node to respond sends and receives Raft snapshots;
// see At. The change lasts until the node restarts. A value of 0 leaves that limit unchanged. It returns the current limits.
func (c *Client) SetSnapshotLimits(ctx context.Context, send, receive uint64) (nowSend, nowReceive uint64, err error) {
	req := &sharddv1.SetSnapshotLimitsRequest{SendBytesPerSecond: send, ReceiveBytesPerSecond: receive}
	resp, err := ask(ctx, c, "set snapshot limits", local, sharddv1.AdminServiceClient.SetSnapshotLimits, req)
	return resp.GetSendBytesPerSecond(), resp.GetReceiveBytesPerSecond(), err
}

// ClusterVersion returns the cluster version, and the reasons why the cluster cannot move to the next version.
func (c *Client) ClusterVersion(ctx context.Context) (*sharddv1.ClusterVersionResponse, error) {
	return ask(ctx, c, "cluster version", quick, sharddv1.AdminServiceClient.ClusterVersion,
		&sharddv1.ClusterVersionRequest{})
}

// SetClusterVersion finalizes an upgrade, or sets whether upgrades are finalized automatically. It is idempotent.
func (c *Client) SetClusterVersion(ctx context.Context, req *sharddv1.SetClusterVersionRequest) (
	*sharddv1.ClusterVersionResponse, error) {
	resp, err := ask(ctx, c, "set cluster version", quick, sharddv1.AdminServiceClient.SetClusterVersion, req)
	return resp.GetState(), err
}

// Stages of a quorum recovery, in order. An empty stage means that no recovery was started.
const (
	RecoverFence  = "fence"  // the failed nodes are marked, so that they can never come back
	RecoverMeta   = "meta"   // the meta shard, if it had lost its quorum as well
	RecoverShards = "shards" // all other shards
	RecoverDone   = "done"
)

// PlanRecovery plans the recovery of all shards that lost their quorum when the given nodes failed. It reports what the recovery
// would do and which data may be lost, and changes nothing.
func (c *Client) PlanRecovery(ctx context.Context, failed []uint64) (*sharddv1.RecoverQuorumResponse, error) {
	return c.recover(ctx, "plan recovery", slow, &sharddv1.RecoverQuorumRequest{Action: "plan", FailedNodes: failed})
}

// StartRecovery starts a planned recovery, identified by the plan's token. It fails with ErrConflict if the cluster has changed
// so that the plan is out of date. Calling it again with the same token continues the same recovery.
func (c *Client) StartRecovery(ctx context.Context, failed []uint64, token string) (*sharddv1.RecoverQuorumResponse,
	error) {
	return c.recover(ctx, "start recovery", slow,
		&sharddv1.RecoverQuorumRequest{Action: "start", FailedNodes: failed, PlanToken: token})
}

// RecoverOptions allow a recovery to take risks that it refuses by default.
type RecoverOptions struct {
	// GiveUpDamaged allows the recovery to recreate a range as empty even though a surviving node has a faulted replica of it.
	// That replica may be intact except for one bad block.
	GiveUpDamaged bool
}

// PlanRecoveryWith is PlanRecovery with options.
func (c *Client) PlanRecoveryWith(ctx context.Context, failed []uint64, o RecoverOptions) (
	*sharddv1.RecoverQuorumResponse, error) {
	return c.recover(ctx, "plan recovery", slow,
		&sharddv1.RecoverQuorumRequest{Action: "plan", FailedNodes: failed, GiveUpDamaged: o.GiveUpDamaged})
}

// StartRecoveryWith is StartRecovery with options, which must be the options that the plan was made with.
func (c *Client) StartRecoveryWith(ctx context.Context, failed []uint64, token string, o RecoverOptions) (
	*sharddv1.RecoverQuorumResponse, error) {
	return c.recover(ctx, "start recovery", slow, &sharddv1.RecoverQuorumRequest{
		Action: "start", FailedNodes: failed, PlanToken: token, GiveUpDamaged: o.GiveUpDamaged,
	})
}

// RecoveryStatus returns the progress of the recovery.
func (c *Client) RecoveryStatus(ctx context.Context) (*sharddv1.RecoverQuorumResponse, error) {
	return c.recover(ctx, "recovery status", quick, &sharddv1.RecoverQuorumRequest{Action: "status"})
}

// CancelRecovery stops a recovery. Shards that are already recovered stay recovered.
func (c *Client) CancelRecovery(ctx context.Context) (*sharddv1.RecoverQuorumResponse, error) {
	return c.recover(ctx, "cancel recovery", slow, &sharddv1.RecoverQuorumRequest{Action: "cancel"})
}

func (c *Client) recover(ctx context.Context, name string, p pace,
	req *sharddv1.RecoverQuorumRequest) (*sharddv1.RecoverQuorumResponse, error) {
	return ask(ctx, c, name, p, sharddv1.AdminServiceClient.RecoverQuorum, req)
}
