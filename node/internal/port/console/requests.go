package console

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/node/internal/traffic"
)

// askTimeout bounds the call for the list of nodes, and then the calls to those nodes.
const askTimeout = readTimeout / 3

// requestsView is the view of the client requests in the last hour. Each list has a value for each interval, oldest first.
type requestsView struct {
	IntervalMS int64  `json:"interval_ms"`
	EndMS      int64  `json:"end_unix_ms"`
	Reads      series `json:"reads"`
	Writes     series `json:"writes"`
	// Partial marks the intervals whose values lack some node. Missing says which nodes, and why.
	Partial []bool        `json:"partial"`
	Missing []missingNode `json:"missing"`
}

// series has null where no node has counts, and as the latency of an interval without requests.
type series struct {
	PerSecond []*float64 `json:"per_second"`
	Median    []*float64 `json:"p50_ms"`
	P99       []*float64 `json:"p99_ms"`
}

func (s *series) add(sum *traffic.Sum, known bool) {
	var rate *float64
	if known {
		rate = new(float64(sum.Requests) / traffic.Interval.Seconds())
	}
	quantile := func(q float64) *float64 {
		if d, ok := sum.Quantile(q); ok {
			return new(float64(d.Round(time.Microsecond)) / float64(time.Millisecond))
		}
		return nil
	}
	s.PerSecond, s.Median, s.P99 = append(s.PerSecond, rate), append(s.Median, quantile(0.5)), append(s.P99, quantile(0.99))
}

type missingNode struct {
	// ID is 0 for all other nodes, if they cannot be listed.
	ID     uint64 `json:"node_id"`
	Reason string `json:"reason"`
}

// requests asks every node for its history and adds them up.
func (r reader) requests(ctx context.Context) (any, int, error) {
	own, err := r.Client.RequestHistory(ctx, &pb.RequestHistoryRequest{})
	if err != nil {
		return nil, 0, err
	}
	histories := []traffic.History{{RequestHistoryResponse: own, Received: time.Now()}}
	missing := map[uint64]string{}
	var lacksUntil time.Time // nodes without a history may have served requests until then

	ask, cancel := context.WithTimeout(ctx, askTimeout)
	list, err := r.Client.ListNodes(ask, &pb.ListNodesRequest{})
	cancel()
	if denied(err) {
		return nil, 0, err
	}
	if err != nil {
		missing[0], lacksUntil = "no response from the meta leader", time.Now().Add(time.Hour)
	}
	ask, cancel = context.WithTimeout(ctx, askTimeout)
	defer cancel()
	var mu sync.Mutex
	var wg sync.WaitGroup
	for _, n := range list.GetNodes() {
		if n.NodeId == own.NodeId {
			continue
		}
		wg.Go(func() {
			h, reason, until := r.historyOf(ask, n, own.ClusterId)
			mu.Lock()
			defer mu.Unlock()
			if h != nil {
				histories = append(histories, traffic.History{RequestHistoryResponse: h, Received: until})
			} else if reason != "" {
				missing[n.NodeId] = reason
				if until.After(lacksUntil) {
					lacksUntil = until
				}
			}
		})
	}
	wg.Wait()

	columns, end := traffic.Merge(histories)
	view := requestsView{IntervalMS: traffic.Interval.Milliseconds(), EndMS: end.UnixMilli(), Missing: []missingNode{}}
	for i := range columns {
		c, start := &columns[i], end.Add(time.Duration(i-len(columns))*traffic.Interval)
		view.Reads.add(&c.Reads, c.Known)
		view.Writes.add(&c.Writes, c.Known)
		view.Partial = append(view.Partial, c.Known && (len(c.Lacking) > 0 || start.Before(lacksUntil)))
		for _, id := range c.Lacking {
			missing[id] = "restarted or suspended"
		}
	}
	for _, id := range slices.Sorted(maps.Keys(missing)) {
		view.Missing = append(view.Missing, missingNode{id, missing[id]})
	}
	return view, max(5, len(histories)/3), nil
}

// historyOf returns the history of another node and the time of its arrival. Otherwise it returns why there is none, and the time
// until which the node may have served requests. The reason is empty for a node that left the cluster before the last hour.
func (r reader) historyOf(ctx context.Context, n *pb.NodeInfo, cluster string) (_ *pb.RequestHistoryResponse, reason string, _ time.Time) {
	if silent := time.Duration(n.LastSeenMs) * time.Millisecond; !n.Alive {
		switch {
		case n.Commission != "removed" && n.Commission != "decommissioned":
			return nil, "down", time.Now() // if it is only cut off, it may still serve stale reads
		case silent == 0 || silent > time.Hour:
			return nil, "", time.Time{}
		}
		return nil, "left the cluster", time.Now().Add(-silent)
	}
	peer, err := r.backend.Peer(n.Address)
	var h *pb.RequestHistoryResponse
	if err == nil {
		h, err = peer.RequestHistory(ctx, &pb.RequestHistoryRequest{})
	}
	if err != nil || h.NodeId != n.NodeId || h.ClusterId != cluster {
		return nil, "no response", time.Now()
	}
	return h, "", time.Now()
}
