package admin

import (
	"context"
	"fmt"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

// FirstTransfer is the lowest id of a leader transfer by the placement driver. Such operators exist only in the driver's memory.
// An operator with a lower id is a job; see GetJob.
const FirstTransfer = 1 << 40

// Parts of the placement driver, as SetBalance takes them.
const (
	PartAll      = "all"
	PartSplit    = "split"
	PartMerge    = "merge"
	PartReplicas = "replicas"
	PartLeaders  = "leaders"
	PartHot      = "hot"
	PartRepair   = "repair"
)

// Parts are all parts of the placement driver, "all" first.
func Parts() []string {
	return []string{PartAll, PartSplit, PartMerge, PartReplicas, PartLeaders, PartHot, PartRepair}
}

// WhyShard returns the decision that the placement driver would make about a shard now, and up to limit past decisions, newest
// first. A limit of 0 means 20.
func (c *Client) WhyShard(ctx context.Context, shard uint64, limit uint32) (*sharddv1.WhyResponse, error) {
	return c.why(ctx, fmt.Sprintf("why s%d", shard),
		&sharddv1.WhyRequest{Subject: &sharddv1.WhyRequest_ShardId{ShardId: shard}, Limit: limit})
}

// WhyNode is WhyShard for a node.
func (c *Client) WhyNode(ctx context.Context, node uint64, limit uint32) (*sharddv1.WhyResponse, error) {
	return c.why(ctx, fmt.Sprintf("why n%d", node),
		&sharddv1.WhyRequest{Subject: &sharddv1.WhyRequest_NodeId{NodeId: node}, Limit: limit})
}

// WhyOperator is WhyShard for an operator of the driver or a job.
func (c *Client) WhyOperator(ctx context.Context, operator uint64, limit uint32) (*sharddv1.WhyResponse, error) {
	return c.why(ctx, fmt.Sprintf("why j%d", operator),
		&sharddv1.WhyRequest{Subject: &sharddv1.WhyRequest_OperatorId{OperatorId: operator}, Limit: limit})
}

func (c *Client) why(ctx context.Context, name string, req *sharddv1.WhyRequest) (*sharddv1.WhyResponse, error) {
	return ask(ctx, c, name, quick, sharddv1.AdminServiceClient.Why, req)
}

// BalanceStatus says what the placement driver does and what it waits for.
func (c *Client) BalanceStatus(ctx context.Context) (*sharddv1.BalanceStatusResponse, error) {
	return ask(ctx, c, "balance status", quick, sharddv1.AdminServiceClient.BalanceStatus,
		&sharddv1.BalanceStatusRequest{})
}

// SetBalance pauses and resumes parts of the placement driver (see Parts), and sets the limits that are not 0. It returns the
// current settings, so an empty request just reads them.
func (c *Client) SetBalance(ctx context.Context, req *sharddv1.SetBalanceRequest) (*sharddv1.SetBalanceResponse, error) {
	return ask(ctx, c, "set balance", change, sharddv1.AdminServiceClient.SetBalance, req)
}

// Simulate applies a change to a model of the live cluster, and returns what the planner would do. It may run until the deadline
// of the context, or for a minute if the context has no deadline.
func (c *Client) Simulate(ctx context.Context, req *sharddv1.SimulateRequest) (*sharddv1.SimulateResponse, error) {
	return ask(ctx, c, "simulate", slow, sharddv1.AdminServiceClient.Simulate, req)
}

// GetZones returns the placement rules as YAML, and their revision.
func (c *Client) GetZones(ctx context.Context) (*sharddv1.GetZonesResponse, error) {
	return ask(ctx, c, "get zones", quick, sharddv1.AdminServiceClient.GetZones, &sharddv1.GetZonesRequest{})
}

// CheckZones reports what new placement rules would change and which rules the nodes cannot satisfy, without applying them. It
// fails with ErrInvalid if the rules are invalid, and with ErrConflict if the current rules do not have the given revision.
// Revision 0 matches any revision.
func (c *Client) CheckZones(ctx context.Context, yaml string, revision uint64) (*sharddv1.ApplyZonesResponse, error) {
	return ask(ctx, c, "check zones", quick, sharddv1.AdminServiceClient.ApplyZones,
		&sharddv1.ApplyZonesRequest{Yaml: yaml, DryRun: true, Revision: revision})
}

// ApplyZones replaces the placement rules. It fails as CheckZones does. If a call with a revision is repeated after a lost
// response, it fails with ErrConflict and never applies the change twice.
func (c *Client) ApplyZones(ctx context.Context, yaml string, revision uint64) (*sharddv1.ApplyZonesResponse, error) {
	return ask(ctx, c, "apply zones", change, sharddv1.AdminServiceClient.ApplyZones,
		&sharddv1.ApplyZonesRequest{Yaml: yaml, Revision: revision})
}

// ExplainZones says why the replicas of a shard are where they are.
func (c *Client) ExplainZones(ctx context.Context, shard uint64) (*sharddv1.ExplainZonesResponse, error) {
	return ask(ctx, c, fmt.Sprintf("explain zones of s%d", shard), quick, sharddv1.AdminServiceClient.ExplainZones,
		&sharddv1.ExplainZonesRequest{ShardId: shard})
}

// Measures of load for Top, HotMap and splits by load. Only Top and HotMap accept ByCPU, and only Top accepts BySize.
const (
	ByRequests = "requests"
	ByBytes    = "bytes"
	ByCPU      = "cpu"
	BySize     = "size"
	ByLoad     = "load" // only for splits
)

// Top returns the last reported load of the nodes and of the busiest shards, busiest first. The number of shards defaults to 20,
// and the measure defaults to requests.
func (c *Client) Top(ctx context.Context, shards uint32, by string) (*sharddv1.TopResponse, error) {
	return ask(ctx, c, "top", quick, sharddv1.AdminServiceClient.Top, &sharddv1.TopRequest{Shards: shards, By: by})
}

// HotKeys returns the busiest keys of a shard as sampled at its leader, at most limit (0: 20).
func (c *Client) HotKeys(ctx context.Context, shard uint64, limit uint32) (*sharddv1.HotKeysResponse, error) {
	return ask(ctx, c, fmt.Sprintf("hot keys of s%d", shard), quick, sharddv1.AdminServiceClient.HotKeys,
		&sharddv1.HotKeysRequest{ShardId: shard, Limit: limit})
}

// HotMap returns the load of the key space over time.
func (c *Client) HotMap(ctx context.Context, req *sharddv1.HotMapRequest) (*sharddv1.HotMapResponse, error) {
	return ask(ctx, c, "hot map", quick, sharddv1.AdminServiceClient.HotMap, req)
}

// ShardLog returns up to limit events from a shard's event history, oldest first. A limit of 0 means 100.
func (c *Client) ShardLog(ctx context.Context, shard uint64, limit uint32) ([]*sharddv1.ShardEvent, error) {
	resp, err := ask(ctx, c, fmt.Sprintf("log of s%d", shard), quick, sharddv1.AdminServiceClient.ShardLog,
		&sharddv1.ShardLogRequest{ShardId: shard, Limit: limit})
	return resp.GetEvents(), err
}
