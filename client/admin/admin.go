// Package admin is a thin typed wrapper over Shardd's AdminService: it asks the endpoints until one answers, the next one
// beside an endpoint that takes long, and turns gRPC status codes into errors that say what to do.
//
// It never repeats a call at a node that has answered, and decides nothing: every rule lives in the node.
package admin

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/transport"
)

// Client talks to the nodes of one cluster. It is safe for concurrent use.
type Client struct {
	endpoints []string
	conns     *conns
}

// conns are the connections of a Client and its views, by address.
type conns struct {
	dial   []grpc.DialOption
	caller *transport.Caller // holds on to the cluster that answers first
	mu     struct {
		sync.Mutex
		closed bool
		byAddr map[string]*transport.Conn
		late   map[string]time.Time // until when an endpoint is asked last, see hedged
	}
}

// Open returns a Client over the nodes at endpoints (host:port). It does not dial; dial options are added to the
// defaults, see also WithTLS. It fails with ErrInvalid on no endpoints, one that is not an address, or bad certificates.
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
	c := &Client{endpoints: endpoints, conns: &conns{
		dial: append(transport.DialOptions(), opts...), caller: transport.NewCaller(cluster, nil),
	}}
	c.conns.mu.byAddr = make(map[string]*transport.Conn)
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

// Close ends all connections, of the views as well.
func (c *Client) Close() error {
	c.conns.mu.Lock()
	defer c.conns.mu.Unlock()
	c.conns.mu.closed = true
	var errs []error
	for _, cc := range c.conns.mu.byAddr {
		errs = append(errs, cc.Close())
	}
	c.conns.mu.byAddr = nil
	return errors.Join(errs...)
}

// Endpoints returns the addresses in the order given.
func (c *Client) Endpoints() []string { return slices.Clone(c.endpoints) }

// At returns a view of the Client that asks only this endpoint; it need not be one of those given to Open. Close the
// Client, not the view.
func (c *Client) At(endpoint string) *Client {
	return &Client{endpoints: []string{endpoint}, conns: c.conns}
}

func (c *conns) get(addr string) (grpc.ClientConnInterface, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.closed {
		return nil, errors.New("the client is closed")
	}
	if cc := c.mu.byAddr[addr]; cc != nil {
		return c.caller.To(cc, 0), nil
	}
	cc, err := grpc.NewClient(addr, c.dial...)
	if err != nil {
		return nil, fmt.Errorf("endpoint %q: %w", addr, err)
	}
	c.mu.byAddr[addr] = transport.NewConn(addr, cc)
	return c.caller.To(c.mu.byAddr[addr], 0), nil
}

// Init makes a cluster of the nodes at the given addresses, with the user key space divided at splits (user keys). It
// is idempotent: if the cluster exists the response says so.
func (c *Client) Init(ctx context.Context, nodes []string, splits [][]byte) (*sharddv1.InitResponse, error) {
	req := &sharddv1.InitRequest{Nodes: nodes, Splits: splits}
	return ask(ctx, c, "init", slow, sharddv1.AdminServiceClient.Init, req)
}

// NodeStatus describes the node that answers first, whatever cluster it belongs to; see At. Every other call is refused by
// nodes of other clusters than the one that has answered the first.
func (c *Client) NodeStatus(ctx context.Context) (*sharddv1.NodeStatusResponse, error) {
	return ask(ctx, c, "node status", quick, sharddv1.AdminServiceClient.NodeStatus, &sharddv1.NodeStatusRequest{})
}

// ClusterStatus sums the cluster up as the meta shard's leader sees it.
func (c *Client) ClusterStatus(ctx context.Context) (*sharddv1.ClusterStatusResponse, error) {
	return ask(ctx, c, "cluster status", quick, sharddv1.AdminServiceClient.ClusterStatus, &sharddv1.ClusterStatusRequest{})
}

// ListNodes returns every registered node.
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

// TransferLeader moves the leadership of a shard to a node and waits until it has, or says why not.
func (c *Client) TransferLeader(ctx context.Context, shard, to uint64) (*sharddv1.TransferLeaderResponse, error) {
	req := &sharddv1.TransferLeaderRequest{ShardId: shard, ToNode: to}
	return ask(ctx, c, fmt.Sprintf("transfer leader of s%d to n%d", shard, to), handOver, sharddv1.AdminServiceClient.TransferLeader,
		req)
}

// ThawShard ends the freeze of a shard whose merge did not come about, once that is certain. It changes nothing if the
// merge was committed, or if that cannot be known now (ErrConflict).
func (c *Client) ThawShard(ctx context.Context, shard uint64) (*sharddv1.ThawShardResponse, error) {
	return ask(ctx, c, fmt.Sprintf("thaw s%d", shard), slow, sharddv1.AdminServiceClient.ThawShard,
		&sharddv1.ThawShardRequest{ShardId: shard})
}

// Health returns the named checks of the node that answers first; see At.
func (c *Client) Health(ctx context.Context) (*sharddv1.HealthResponse, error) {
	return ask(ctx, c, "health", quick, sharddv1.AdminServiceClient.Health, &sharddv1.HealthRequest{})
}

// Findings is Health with what takes the node out of no service but should not stay: the node asks its peers for it. Nodes
// that know of no findings answer with their checks alone.
func (c *Client) Findings(ctx context.Context) (*sharddv1.HealthResponse, error) {
	return ask(ctx, c, "health", quick, sharddv1.AdminServiceClient.Health, &sharddv1.HealthRequest{Findings: true})
}

// Locate returns the shards from the one that holds a user key upwards, at most limit (0: the node's default), and the
// addresses of all nodes.
func (c *Client) Locate(ctx context.Context, key []byte, limit uint32) (*sharddv1.LookupResponse, error) {
	req := &sharddv1.LookupRequest{Key: base.UserKey(key), Limit: limit}
	return call(ctx, c, "locate", quick,
		func(ctx context.Context, cc grpc.ClientConnInterface) (*sharddv1.LookupResponse, error) {
			return sharddv1.NewRouteServiceClient(cc).Lookup(ctx, req)
		})
}

// Decommission has all replicas leave a node for good: it begins a job that goes on whoever watches. With dryRun it only
// says what that takes and what is in its way. Like StartJob it is given to one node only.
func (c *Client) Decommission(ctx context.Context, node uint64, dryRun bool) (*sharddv1.DecommissionNodeResponse, error) {
	name := fmt.Sprintf("decommission n%d", node)
	req := &sharddv1.DecommissionNodeRequest{NodeId: node, DryRun: dryRun}
	if dryRun {
		return ask(ctx, c, name, quick, sharddv1.AdminServiceClient.DecommissionNode, req)
	}
	return askOnce(ctx, c, name, sharddv1.AdminServiceClient.DecommissionNode, req)
}

// Recommission takes a decommission back and cancels its job; replicas that have left do not return by it.
func (c *Client) Recommission(ctx context.Context, node uint64) error {
	_, err := ask(ctx, c, fmt.Sprintf("recommission n%d", node), change, sharddv1.AdminServiceClient.RecommissionNode,
		&sharddv1.RecommissionNodeRequest{NodeId: node})
	return err
}

// RemoveNode strikes a node from the cluster: one that is decommissioned, or with dead one that is gone for good, whose
// replicas are replaced at once. It returns how many shards still list the node and are repaired now.
func (c *Client) RemoveNode(ctx context.Context, node uint64, dead bool) (shards uint32, err error) {
	resp, err := ask(ctx, c, fmt.Sprintf("remove n%d", node), change, sharddv1.AdminServiceClient.RemoveNode,
		&sharddv1.RemoveNodeRequest{NodeId: node, Dead: dead})
	return resp.GetShards(), err
}

// Liveness returns what the node that answers first and the others promise each other; see At.
func (c *Client) Liveness(ctx context.Context) (*sharddv1.LivenessResponse, error) {
	return ask(ctx, c, "ask for liveness", quick, sharddv1.AdminServiceClient.Liveness, &sharddv1.LivenessRequest{})
}

// Latency returns how long the stages of sampled requests took at the node that answers first, since it was started; see
// At. The difference of two answers is what happened in between, if the incarnation is the same.
func (c *Client) Latency(ctx context.Context) (*sharddv1.LatencyResponse, error) {
	return ask(ctx, c, "ask for latencies", quick, sharddv1.AdminServiceClient.Latency, &sharddv1.LatencyRequest{})
}

// ListSnapshots returns the snapshot streams of the node that answers first, as sender and as receiver; see At.
func (c *Client) ListSnapshots(ctx context.Context) ([]*sharddv1.SnapshotProgress, error) {
	resp, err := ask(ctx, c, "list snapshots", quick, sharddv1.AdminServiceClient.ListSnapshots, &sharddv1.ListSnapshotsRequest{})
	return resp.GetSnapshots(), err
}

// SetSnapshotLimits changes how many bytes per second the node that answers first sends and receives, until it
// restarts; 0 leaves a limit as it is. It returns the limits that hold now; see At.
func (c *Client) SetSnapshotLimits(ctx context.Context, send, receive uint64) (nowSend, nowReceive uint64, err error) {
	req := &sharddv1.SetSnapshotLimitsRequest{SendBytesPerSecond: send, ReceiveBytesPerSecond: receive}
	resp, err := ask(ctx, c, "set snapshot limits", local, sharddv1.AdminServiceClient.SetSnapshotLimits, req)
	return resp.GetSendBytesPerSecond(), resp.GetReceiveBytesPerSecond(), err
}

// ClusterVersion returns which version the cluster has reached, and what keeps it from the next one. ErrUnsupported: the
// node that leads the meta shard runs the first release, and so the cluster is at version 1.
func (c *Client) ClusterVersion(ctx context.Context) (*sharddv1.ClusterVersionResponse, error) {
	return ask(ctx, c, "cluster version", quick, sharddv1.AdminServiceClient.ClusterVersion,
		&sharddv1.ClusterVersionRequest{})
}

// SetClusterVersion finalizes an upgrade, or says whether that happens by itself. It may be repeated.
func (c *Client) SetClusterVersion(ctx context.Context, req *sharddv1.SetClusterVersionRequest) (
	*sharddv1.ClusterVersionResponse, error) {
	resp, err := ask(ctx, c, "set cluster version", quick, sharddv1.AdminServiceClient.SetClusterVersion, req)
	return resp.GetState(), err
}

// Stages of a recovery of quorums, in this order; no stage: none was started.
const (
	RecoverFence  = "fence"  // the failed nodes are marked, so that they can never come back
	RecoverMeta   = "meta"   // the meta shard, if it had lost its quorum as well
	RecoverShards = "shards" // all other shards
	RecoverDone   = "done"
)

// PlanRecovery says what the recovery of all shards that have lost their quorum with these nodes would do, and what
// may be lost. It changes nothing.
func (c *Client) PlanRecovery(ctx context.Context, failed []uint64) (*sharddv1.RecoverQuorumResponse, error) {
	return c.recover(ctx, "plan recovery", slow, &sharddv1.RecoverQuorumRequest{Action: "plan", FailedNodes: failed})
}

// StartRecovery begins the recovery that was planned; the token is that of the plan. It fails with ErrConflict if the
// cluster has changed since, so that the plan is no longer true. Repeating it with the same token goes on with the same
// recovery.
func (c *Client) StartRecovery(ctx context.Context, failed []uint64, token string) (*sharddv1.RecoverQuorumResponse,
	error) {
	return c.recover(ctx, "start recovery", slow,
		&sharddv1.RecoverQuorumRequest{Action: "start", FailedNodes: failed, PlanToken: token})
}

// RecoverOptions are consents that a recovery may need beside its plan's.
type RecoverOptions struct {
	// GiveUpDamaged lets ranges begin anew, empty, although a node that is left has a faulted replica of them, which may be
	// whole but for one bad block.
	GiveUpDamaged bool
}

// PlanRecoveryWith is PlanRecovery with consents.
func (c *Client) PlanRecoveryWith(ctx context.Context, failed []uint64, o RecoverOptions) (
	*sharddv1.RecoverQuorumResponse, error) {
	return c.recover(ctx, "plan recovery", slow,
		&sharddv1.RecoverQuorumRequest{Action: "plan", FailedNodes: failed, GiveUpDamaged: o.GiveUpDamaged})
}

// StartRecoveryWith is StartRecovery with the consents that the plan was made with.
func (c *Client) StartRecoveryWith(ctx context.Context, failed []uint64, token string, o RecoverOptions) (
	*sharddv1.RecoverQuorumResponse, error) {
	return c.recover(ctx, "start recovery", slow, &sharddv1.RecoverQuorumRequest{
		Action: "start", FailedNodes: failed, PlanToken: token, GiveUpDamaged: o.GiveUpDamaged,
	})
}

// RecoveryStatus says how far the recovery has come.
func (c *Client) RecoveryStatus(ctx context.Context) (*sharddv1.RecoverQuorumResponse, error) {
	return c.recover(ctx, "recovery status", quick, &sharddv1.RecoverQuorumRequest{Action: "status"})
}

// CancelRecovery stops a recovery; shards that have been recovered stay so.
func (c *Client) CancelRecovery(ctx context.Context) (*sharddv1.RecoverQuorumResponse, error) {
	return c.recover(ctx, "cancel recovery", slow, &sharddv1.RecoverQuorumRequest{Action: "cancel"})
}

func (c *Client) recover(ctx context.Context, name string, p pace,
	req *sharddv1.RecoverQuorumRequest) (*sharddv1.RecoverQuorumResponse, error) {
	return ask(ctx, c, name, p, sharddv1.AdminServiceClient.RecoverQuorum, req)
}
