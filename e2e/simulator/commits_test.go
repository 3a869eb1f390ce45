package simulator

import (
	"context"
	"maps"
	"strings"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"google.golang.org/grpc"

	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node"
)

const intentPath = "intent"

// commitPaths counts the batches and transactions that have committed on each path, and the reasons why some could not take a cheaper one.
type commitPaths struct {
	mu     sync.Mutex
	byPath map[string]int
}

func (p *commitPaths) add(path string, n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.byPath == nil {
		p.byPath = map[string]int{}
	}
	p.byPath[path] += n
}

// counts lacks the metrics of the nodes that still run.
func (p *commitPaths) counts() map[string]int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return maps.Clone(p.byPath)
}

// countedNode adds a node's metrics to the counts when it ends, because the next process starts from zero.
type countedNode struct {
	*node.Node
	cluster *cluster
}

func (n countedNode) Run(ctx context.Context) error {
	defer n.count()
	return n.Node.Run(ctx)
}

func (n countedNode) count() {
	families, err := n.Metrics().Gather()
	metrics := prometheus.GathererFunc(func() ([]*dto.MetricFamily, error) { return families, err }) // gathers only once
	series := func(name string) map[string]float64 { return testutil.Series(n.cluster.timeline, metrics, name) }
	paths := &n.cluster.commits
	paths.add(intentPath, int(series("shardd_txn_intent_commits_total")[""]))
	paths.add("two-phase commit", int(series("shardd_txn_tries_total")["committed"]))
	if grouped := int(series("shardd_txn_group_commits_total")[""]); grouped > 0 {
		paths.add("member of a group", grouped)
	}
	for labels, count := range series("shardd_txn_fallbacks_total") {
		paths.add("fallback from "+strings.Replace(labels, " ", ": ", 1), int(count))
	}
}

// intercept counts the commits in one shard on the streams of a client. They need no coordinator, so no metric has them.
func (p *commitPaths) intercept(
	ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	s, err := open(ctx, desc, cc, method, opts...)
	if err != nil || !strings.Contains(method, rpc.OpsService) {
		return s, err
	}
	return &countedStream{ClientStream: s, paths: p}, nil
}

type countedStream struct {
	grpc.ClientStream
	paths   *commitPaths
	batches sync.Map // the request ids of those in flight
}

func (s *countedStream) SendMsg(m any) error {
	if frame, ok := m.(*rpc.OutFrame); ok {
		var op wire.Op
		for rest := frame.Buffers.Materialize(); len(rest) > 0; {
			if _, rest, _ = wire.DecodeOp(rest, &op); op.Code == wire.OpBatch { // the client has encoded it
				s.batches.Store(op.Req, true)
			}
		}
	}
	return s.ClientStream.SendMsg(m)
}

func (s *countedStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if frame, ok := m.(*rpc.InFrame); ok && err == nil {
		var resp wire.Response
		for rest := frame.Bytes; len(rest) > 0; {
			rest, _ = wire.DecodeResponse(rest, &resp) // the client reports a malformed frame
			if _, batch := s.batches.LoadAndDelete(resp.Req); batch && resp.Code == wire.OK {
				s.paths.add("one shard", 1)
			}
		}
	}
	return err
}
