package watch

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/feed"
)

// A tailer asks its own node for all keys first. Keys that a node cannot serve try the other replicas of their shard in rounds,
// and the directory is asked between two rounds.

const (
	// retryPause lies between two rounds over the replicas of a shard, and between two calls of a node that is down.
	retryPause = 100 * time.Millisecond
	// stallAfter is how long keys may go without a replica. Then the client is sent to another node: this one may be cut off.
	stallAfter = 5 * time.Second
	// lostAfter is how long keys wait for a silent replica when another one lacks their changes.
	lostAfter = 15 * time.Second
)

// nodeSet is the nodes with replicas of a shard, and zeros behind them. It is an array so that pieces can be compared.
type nodeSet [12]base.StoreID

func setOf(nodes []uint64) (set nodeSet) {
	for i, n := range nodes[:min(len(nodes), len(set))] {
		set[i] = base.StoreID(n)
	}
	return set
}

func nodesOf(d *base.Descriptor) []uint64 {
	nodes := make([]uint64, len(d.Replicas))
	for i, r := range d.Replicas {
		nodes[i] = uint64(r.Store)
	}
	return nodes
}

// piece is what a tailer knows of some keys.
type piece struct {
	feed.Position
	node     base.StoreID // that serves them; 0: the directory is asked first
	linked   bool         // the link to that node has them
	replicas nodeSet
	served   bool    // the node pushes their changes
	search   *search // nil: no node has failed since they were served
}

// search is the state of keys that look for a replica. A value never changes.
type search struct {
	since       time.Time
	tried, gaps []base.StoreID // in this round; in any round
	reason      string
	gapReason   string
}

// afterResponse returns a piece after its node's response.
func (f *tailer) afterResponse(p piece, response *pb.WatchPiece) piece {
	if p.served && (response.Outcome == unavailable || response.Outcome == gap) {
		f.s.failovers.Inc()
	}
	p.Position, p.served = positionOf(response), response.Outcome == served
	// A replica that is not up to date may name nodes that have none any more.
	if len(response.Nodes) > 0 && (response.Outcome != unavailable || p.replicas[0] == 0) {
		p.replicas = setOf(response.Nodes)
	}
	if p.served || response.Outcome == later && p.search == nil {
		p.search = nil
		return p
	}
	next := *cmp.Or(p.search, &search{since: time.Now()})
	p.search = &next
	switch response.Outcome {
	case later:
		next.since = time.Now()
		return p
	case gap:
		next.gaps, next.gapReason = append(slices.Clip(next.gaps), p.node), response.Reason
	default:
		next.reason = fmt.Sprintf("%s: %s", p.node, response.Reason)
	}
	next.tried = append(slices.Clip(next.tried), p.node)
	p.node, p.linked = f.choose(p.replicas, next.tried), false
	return p
}

// choose returns a node that was not tried, this one if possible, or 0.
func (f *tailer) choose(replicas nodeSet, tried []base.StoreID) (chosen base.StoreID) {
	for _, node := range replicas {
		if !slices.Contains(tried, node) && (chosen == 0 || node == f.s.cfg.Node) {
			chosen = node
		}
	}
	return chosen
}

// giveUpLocked ends the searches that have no hope, at the end of their rounds. Its error ends the tailer.
func (f *tailer) giveUpLocked() error {
	var lost feed.Map[string]
	for i := range f.pieces {
		p := &f.pieces[i]
		s := p.Value.search
		if p.Value.node != 0 {
			continue
		}
		waited := time.Since(s.since)
		if len(s.gaps) > 0 && (waited > lostAfter || f.choose(p.Value.replicas, s.gaps) == 0) {
			lost = lost.Add(p.Start, p.End, s.gapReason)
		} else if len(s.gaps) == 0 && waited > stallAfter {
			return status.Errorf(codes.Unavailable, "no replica serves %s; see `shardctl health`: %s", rangeText(p.Start, p.End), s.reason)
		}
	}
	for _, p := range lost {
		f.loseLocked(p.Start, p.End, p.Value)
	}
	return nil
}

// loseLocked tells the watchers that changes of [start, end) are missing. Those that accept a reset then get the rows.
func (f *tailer) loseLocked(start, end, why string) {
	f.pieces.Update(start, end, func(old piece) piece {
		return piece{node: cmp.Or(f.choose(old.replicas, nil), f.s.cfg.Node), replicas: old.replicas}
	})
	f.publishLocked(resetOf(start, end, why))
}

func resetOf(start, end, why string) *batch {
	reset := feed.Event{Kind: feed.Reset, Key: []byte(start), Value: []byte(end)}
	b := &batch{lost: fmt.Sprintf("changes of %s are missing: %s", rangeText(start, end), why)}
	b.events = events{parts: [][]byte{reset.Append(nil)}, count: 1, bytes: reset.Size()}
	b.progress = b.progress.Add(start, end, feed.Position{})
	return b
}

// lookUp asks the directory where keys are, and begins their next round. Without a response it tries the known replicas.
func (f *tailer) lookUp(start, end string, pause time.Duration) {
	ctxutil.Sleep(f.ctx, pause)
	ctx, cancel := context.WithTimeout(f.ctx, linkTimeout)
	defer cancel()
	routes, _ := f.s.cfg.Router.Shards(ctx, []byte(start), []byte(end))
	f.r.mu.Lock()
	defer f.r.mu.Unlock()
	f.lookingUp = false
	for _, r := range routes {
		f.nextRoundLocked(string(r.Desc.Start), string(r.Desc.End), setOf(nodesOf(r.Desc)))
	}
	f.nextRoundLocked(start, end, nodeSet{})
	f.linkLocked()
}

func (f *tailer) nextRoundLocked(start, end string, replicas nodeSet) {
	f.pieces.Update(start, end, func(p piece) piece {
		if p.node == 0 {
			next := *p.search
			next.tried, p.replicas = nil, cmp.Or(replicas, p.replicas)
			p.search, p.node = &next, cmp.Or(f.choose(p.replicas, nil), f.s.cfg.Node)
		}
		return p
	})
}
