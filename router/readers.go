package router

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
)

// How the nodes learn that a reader goes on, and that it has ended (docs/design/reads.md). Failures of these requests
// are ignored. They show when a read needs the old rows.

// KeepersOf returns the nodes to pass to KeepReader for a reader that begins now. It is nil in a small cluster.
func (r *Router) KeepersOf(ctx context.Context, s *State) []base.StoreID {
	if n := len(r.members()); n == 0 || n > fewNodes {
		return r.nodesOf(ctx, wire.Spans{s.Span})
	}
	return nil
}

// KeepReader sends one renewal of a reader, and does not wait for the responses. It is for a reader that has no process of its own to
// renew it, such as the holder of a token. nodes is from KeepersOf, and thus sorted. Nodes that are no members are left out.
func (r *Router) KeepReader(nodes []base.StoreID, renewal wire.Renewal) {
	if all := r.members(); len(nodes) == 0 {
		nodes = all
	} else if len(all) > 0 {
		nodes = slices.DeleteFunc(slices.Clone(all), func(member base.StoreID) bool {
			_, listed := slices.BinarySearch(nodes, member)
			return !listed
		})
	}
	r.sendRenewal(nodes, renewal, func(wire.Response, error) {})
}

// keepers returns the nodes that keep a reader of the given ones. In a small cluster these are all, because a shard may move there.
func (r *Router) keepers(nodes []base.StoreID) []base.StoreID {
	if all := r.members(); len(all) > 0 && len(all) <= fewNodes {
		return all
	}
	return nodes
}

func (r *Router) sendRenewal(nodes []base.StoreID, renewal wire.Renewal, done func(wire.Response, error)) {
	op := renewal.Op()
	for _, node := range nodes {
		r.askTime(context.Background(), node, op, done)
	}
}

// renewer renews one reader. A reader that ends before wire.FirstRenewal sends nothing.
type renewer struct {
	r       *Router
	nodes   []base.StoreID
	version func() uint64 // 0: it has none yet
	stopped atomic.Bool
	ended   chan struct{} // closed once all nodes have responded to its end; nil before its first renewal

	mu struct {
		sync.Mutex // held while sending, so that no renewal follows the end
		timer      *time.Timer
		pauses     ctxutil.Backoff
		last       wire.Renewal // its Reader is 0 before the first
	}
}

// renew starts a renewer; see keepers for the nodes. Only the flags of kind are used.
func (r *Router) renew(nodes []base.StoreID, kind wire.Renewal, version func() uint64) *renewer {
	k := &renewer{r: r, nodes: nodes, version: version}
	k.mu.Lock()
	defer k.mu.Unlock()
	k.mu.last = kind
	k.mu.pauses = ctxutil.Backoff{First: 2 * wire.FirstRenewal, Most: wire.RenewalPause}
	k.mu.timer = time.AfterFunc(wire.FirstRenewal, k.send)
	return k
}

// keepFirstPage has the nodes keep a State that has just been found, until stop is called and for a while after. Its first page may
// wait long in the queue of a busy node, and the caller renews the State only once it has that page.
func (r *Router) keepFirstPage(ctx context.Context, s *State) (stop func()) {
	version := s.Version
	return r.renew(r.KeepersOf(ctx, s), wire.Renewal{BestEffort: true}, func() uint64 { return version }).stop
}

func (k *renewer) send() {
	version := k.version()
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.stopped.Load() {
		k.endLocked()
		return
	}
	if k.mu.last.Reader == 0 && version != 0 {
		k.mu.last.Reader = rand.Uint64() | 1
		k.ended = make(chan struct{})
		k.r.named.Store(k, nil)
	}
	k.mu.last.Version = version
	k.r.sendRenewal(k.r.keepers(k.nodes), k.mu.last, func(_ wire.Response, err error) {
		if errors.Is(err, ErrClosed) {
			k.abandon()
		}
	})
	k.mu.timer.Reset(k.mu.pauses.Next())
}

func (k *renewer) endLocked() {
	if k.mu.last.Reader == 0 || k.mu.last.End {
		return
	}
	k.mu.last.End = true
	nodes := k.r.keepers(k.nodes)
	var pending atomic.Int64
	pending.Store(int64(len(nodes)) + 1)
	done := func(wire.Response, error) {
		if pending.Add(-1) == 0 {
			k.r.named.Delete(k)
			close(k.ended)
		}
	}
	k.r.sendRenewal(nodes, k.mu.last, done)
	done(wire.Response{}, nil)
}

// EndReaders ends all readers, and waits briefly until the nodes know. Call it before the Sender is closed, or the nodes keep the
// rows of those readers for wire.ReaderKeeps.
func (r *Router) EndReaders() {
	var ending []*renewer
	for k := range r.named.Range {
		ending = append(ending, k.(*renewer))
		k.(*renewer).stop()
	}
	timeout := time.After(wire.FirstRenewal)
	for _, k := range ending {
		select {
		case <-k.ended:
		case <-timeout:
			return
		}
	}
}

// abandon is stop for a cleanup, which must not touch a timer in virtual time. The timer then ends the reader.
func (k *renewer) abandon() { k.stopped.Store(true) }

func (k *renewer) stop() {
	k.stopped.Store(true)
	k.mu.Lock()
	defer k.mu.Unlock()
	k.mu.timer.Stop()
	k.endLocked()
}

// historyLost returns the error for the response to a read whose rows no node has.
func historyLost(resp *wire.Response) error {
	return fmt.Errorf("%w: %s", ErrHistoryLost, wire.LossOf(resp).Text())
}

// askFormerReplicas is called when no replica has the rows of a version. If one has received the shard since, the node that has
// given it up may have them. It puts their result into a, or else the most telling cause.
func (r *Router) askFormerReplicas(ctx context.Context, req *request, resp *wire.Response) {
	resp.Arg = uint64(req.loss)
	if !req.moved {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, r.cfg.ReadTimeout)
	defer cancel()
	nodes := r.members()
	responses := make(chan outcome, len(nodes))
	for _, node := range nodes {
		op := req.call.op
		op.Shard, op.Version = 0, 0
		r.cfg.Sender.Send(ctx, node, &op, func(resp wire.Response, err error) { responses <- outcome{resp, err} })
	}
	for range nodes {
		select {
		case <-ctx.Done():
			return
		case res := <-responses:
			switch {
			case res.err != nil || !res.response.Code.IsResult():
			case res.response.Code == wire.ConditionFailed:
				resp.Arg = uint64(max(wire.LossOf(resp), wire.LossOf(&res.response)))
			default:
				*resp = res.response
				return
			}
		}
	}
}
