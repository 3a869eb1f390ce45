package views

import (
	"bytes"
	"cmp"
	"container/heap"
	"errors"
	"fmt"
	"hash/maphash"
	"slices"
	"sort"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// census collects the leaders' descriptions of their shards.
//
// The coordinator must notice as soon as it has all shards, because it must not wait for a node that is down. Checking them after
// each response would take the time of nodes times shards. But in a complete census, each bound inside the wanted keys occurs twice,
// as an end and as a start. So the census keeps the XOR of the hashes of those bounds, and a check is worthwhile when that is zero.
// Only the check decides.
type census struct {
	wanted           wire.Spans
	led              map[base.StoreID]tiling
	withParticipants map[*heldShard]struct{}

	seed     maphash.Seed
	unpaired uint64   // the XOR
	unmerged []tiling // not in shards yet
	reshaped bool     // a range is new or has changed since the last check

	// The results of the last check.
	shards tiling
	keys   wire.Spans
	fault  error
}

func newCensus(wanted wire.Spans) census {
	return census{
		wanted: wanted, led: make(map[base.StoreID]tiling), withParticipants: make(map[*heldShard]struct{}), seed: maphash.MakeSeed(),
		fault: errUncovered,
	}
}

// learn takes a leader's descriptions, which replace its earlier ones.
func (c *census) learn(leader base.StoreID, shards tiling) {
	known := c.led[leader]
	fresh := make(tiling, 0, len(shards))
	for _, h := range shards {
		if i, ok := slices.BinarySearchFunc(known, h, byStart); ok { // a shard's start never changes
			old := known[i]
			if !bytes.Equal(old.desc.End, h.desc.End) {
				c.toggle(old.desc.End)
				c.toggle(h.desc.End)
			}
			old.HeldShard, old.desc = h.HeldShard, h.desc
			h = old
		} else {
			c.toggle(h.desc.Start)
			c.toggle(h.desc.End)
			fresh = append(fresh, h)
		}
		if len(h.Parts) > 0 {
			c.withParticipants[h] = struct{}{}
		}
	}
	if len(fresh) > 0 {
		c.led[leader] = merge(known, fresh)
		c.unmerged = append(c.unmerged, fresh)
	}
}

// toggle adds or removes the bound of a shard.
func (c *census) toggle(bound []byte) {
	c.reshaped = true
	i := sort.Search(len(c.wanted), func(i int) bool { return bytes.Compare(c.wanted[i].End, bound) > 0 })
	if i < len(c.wanted) && bytes.Compare(c.wanted[i].Start, bound) < 0 {
		c.unpaired ^= maphash.Bytes(c.seed, bound)
	}
}

// check is tiling.check for all shards so far.
func (c *census) check() error {
	if c.reshaped {
		c.shards = merge(append(c.unmerged, c.shards)...)
		c.keys, c.fault = c.shards.check(c.wanted)
		c.unmerged = nil
		c.reshaped = false
	}
	return c.fault
}

// heldShard is a shard as its leader has described it.
type heldShard struct {
	*pb.HeldShard
	desc     *base.Descriptor
	leader   base.StoreID
	read     bool // it has keys to be read
	position int  // among those shards, in key order
	counted  []*pb.CountedPart
}

// majority returns how many copies the shard needs.
func (h *heldShard) majority() int {
	voters := 0
	for _, rep := range h.desc.Replicas {
		if rep.Role == base.RoleVoter || rep.Role == base.RoleIncoming {
			voters++
		}
	}
	return voters/2 + 1
}

func (h *heldShard) span() wire.Span { return wire.Span{Start: h.desc.Start, End: h.desc.End} }

// tiling is shards in key order.
type tiling []*heldShard

func byStart(a, b *heldShard) int {
	return cmp.Or(bytes.Compare(a.desc.Start, b.desc.Start), cmp.Compare(a.desc.Shard, b.desc.Shard))
}

func decodeShards(leader base.StoreID, described []*pb.HeldShard) (tiling, error) {
	shards, out := make([]heldShard, len(described)), make(tiling, len(described))
	for i, h := range described {
		d, _, err := base.DecodeDescriptor(h.EncodedDescriptor)
		if err != nil {
			return nil, fmt.Errorf("descriptor from %s: %w", leader, err)
		}
		shards[i] = heldShard{HeldShard: h, desc: d, leader: leader}
		out[i] = &shards[i]
	}
	slices.SortFunc(out, byStart)
	return out, nil
}

var errUncovered = errors.New("a shard has no leader, or is splitting, merging or changing its leader: see `shardctl health`")

// check returns the keys of the shards, and an error unless each key of spans lies in exactly one shard (C2). The error names no
// key, since the caller may have no right to know.
func (t tiling) check(spans wire.Spans) (keys wire.Spans, _ error) {
	for i, h := range t {
		order := 1
		if i > 0 {
			order = bytes.Compare(h.desc.Start, t[i-1].desc.End)
		}
		switch {
		case order < 0:
			return nil, fmt.Errorf("%s on %s and %s on %s claim the same keys", t[i-1].desc.Shard, t[i-1].leader, h.desc.Shard, h.leader)
		case order == 0:
			keys[len(keys)-1].End = h.desc.End
		default:
			keys = append(keys, h.span())
		}
	}
	if len(gaps(keys, spans)) > 0 {
		return keys, errUncovered
	}
	return keys, nil
}

// gaps returns the keys of spans that are not in have.
func gaps(have, spans wire.Spans) (out wire.Spans) {
	for _, s := range spans {
		for len(have) > 0 && bytes.Compare(have[0].End, s.Start) <= 0 {
			have = have[1:]
		}
		for i := 0; i < len(have) && bytes.Compare(have[i].Start, s.End) < 0; i++ {
			if bytes.Compare(s.Start, have[i].Start) < 0 {
				out = append(out, wire.Span{Start: s.Start, End: have[i].Start})
			}
			s.Start = have[i].End
		}
		if bytes.Compare(s.Start, s.End) < 0 {
			out = append(out, s)
		}
	}
	return out
}

// refused returns an error if a shard cannot get its majority of copies without the nodes that refuse.
func (t tiling) refused(refusals map[base.StoreID]string) error {
	if len(refusals) == 0 {
		return nil
	}
	for _, h := range t {
		willing := len(h.desc.Replicas)
		for _, rep := range h.desc.Replicas {
			if why, ok := refusals[rep.Store]; ok {
				willing--
				if willing < h.majority() {
					return status.Errorf(codes.ResourceExhausted, "%s: %s", rep.Store, why)
				}
			}
		}
	}
	return nil
}

// merge returns the shards of several tilings as one.
func merge(tilings ...tiling) tiling {
	var heads headHeap
	total := 0
	for _, t := range tilings {
		if len(t) > 0 {
			heads = append(heads, &head{t[0].desc.Start, t})
			total += len(t)
		}
	}
	heap.Init(&heads)
	out := make(tiling, 0, total)
	for len(heads) > 0 {
		first := heads[0]
		out = append(out, first.rest[0])
		first.rest = first.rest[1:]
		if len(first.rest) == 0 {
			heap.Pop(&heads)
			continue
		}
		first.start = first.rest[0].desc.Start
		heap.Fix(&heads, 0)
	}
	return out
}

// head is what is left of a tiling in a merge.
type head struct {
	start []byte
	rest  tiling
}

type headHeap []*head

func (h headHeap) Len() int           { return len(h) }
func (h headHeap) Less(i, j int) bool { return bytes.Compare(h[i].start, h[j].start) < 0 }
func (h headHeap) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *headHeap) Push(x any)        { *h = append(*h, x.(*head)) }

func (h *headHeap) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}
