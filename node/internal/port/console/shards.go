package console

import (
	"cmp"
	"context"
	"encoding/hex"
	"encoding/json"
	"hash/maphash"
	"slices"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

const (
	// A page of shards ends with the call that reaches either bound.
	pageShards = 20_000
	pageBytes  = 4 << 20
	// callShards keeps a response with the longest keys below 4 MiB.
	callShards = 250
	// busiestShards is the most that Top returns.
	busiestShards = 1000
)

// shardRow is a shard on the map. It leaves out what changes in an idle shard, so that such a shard is sent once.
type shardRow struct {
	ID       uint64   `json:"shard_id"`
	Start    string   `json:"start"`
	End      string   `json:"end"`
	Leader   uint64   `json:"leader"`
	Nodes    []uint64 `json:"nodes"`
	Learners []uint64 `json:"learners,omitempty"` // those of Nodes that do not vote
	// During a membership change, those of Nodes that vote only in the new configuration, and only in the old one.
	Incoming []uint64 `json:"incoming,omitempty"`
	Outgoing []uint64 `json:"outgoing,omitempty"`
	Size     uint64   `json:"size_bytes"`
	Requests float64  `json:"requests"` // per second
}

// shardPage is the view of the shards. In an event, Shards holds only what has changed, and Order is null unless it has.
type shardPage struct {
	Shards []json.RawMessage `json:"shards"`
	Order  []uint64          `json:"order"`
	Next   string            `json:"next,omitempty"`
	// Busiest says that these are the busiest shards by their ids, and not all shards by their keys.
	Busiest bool `json:"busiest,omitempty"`

	bytes int
}

func (p *shardPage) add(shards []*pb.ShardInfo) error {
	for _, s := range shards {
		row := shardRow{
			ID: s.ShardId, Start: keyText(s.Start), End: keyText(s.End),
			Leader: s.Leader, Nodes: []uint64{}, Size: s.SizeBytes, Requests: s.GetLoad().GetReads() + s.GetLoad().GetWrites(),
		}
		for _, r := range s.Replicas {
			row.Nodes = append(row.Nodes, r.NodeId)
			switch r.Role {
			case base.RoleLearner.String():
				row.Learners = append(row.Learners, r.NodeId)
			case base.RoleIncoming.String():
				row.Incoming = append(row.Incoming, r.NodeId)
			case base.RoleOutgoing.String():
				row.Outgoing = append(row.Outgoing, r.NodeId)
			}
		}
		text, err := json.Marshal(row)
		if err != nil {
			return err
		}
		p.Shards, p.Order, p.bytes = append(p.Shards, text), append(p.Order, s.ShardId), p.bytes+len(text)
	}
	return nil
}

func (r reader) shards(ctx context.Context) (any, int, error) {
	page := &shardPage{Shards: []json.RawMessage{}, Order: []uint64{}, Busiest: !r.Admin}
	if page.Busiest { // only admins may list shards
		top, err := r.Client.Top(ctx, &pb.TopRequest{Shards: busiestShards})
		if err != nil {
			return nil, 0, err
		}
		slices.SortFunc(top.Shards, func(a, b *pb.ShardInfo) int { return cmp.Compare(a.ShardId, b.ShardId) })
		return page, shardIntervals(int(top.ShardCount)), page.add(top.Shards)
	}
	for after := []byte(r.after); ; {
		list, err := r.Client.ListShards(ctx, &pb.ListShardsRequest{After: after, Limit: callShards})
		if err == nil {
			err = page.add(list.Shards)
		}
		if err != nil {
			return nil, 0, err
		}
		if after = list.Next; len(after) == 0 || len(page.Order) >= pageShards || page.bytes >= pageBytes {
			page.Next = hex.EncodeToString(after)
			return page, shardIntervals(len(page.Order)), nil
		}
	}
}

// sentShards remembers which shards a stream has sent.
type sentShards struct {
	seed  maphash.Seed
	rows  map[uint64]uint64 // hashes by id
	order []uint64
}

// diff returns the event that brings the viewer from the last page to this one.
func (s *sentShards) diff(page *shardPage) ([]byte, error) {
	event := shardPage{Shards: []json.RawMessage{}, Next: page.Next, Busiest: page.Busiest}
	if s.rows == nil || !slices.Equal(s.order, page.Order) {
		event.Order = page.Order
	}
	rows := make(map[uint64]uint64, len(page.Order))
	for i, id := range page.Order {
		if rows[id] = maphash.Bytes(s.seed, page.Shards[i]); rows[id] != s.rows[id] {
			event.Shards = append(event.Shards, page.Shards[i])
		}
	}
	s.rows, s.order = rows, page.Order
	return json.Marshal(event)
}
