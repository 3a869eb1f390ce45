// Package members spreads the list of a cluster's nodes by sending only its changes.
//
// A list is named by its digest, which is the sum of the hashes of its members. A receiver sends the digest of its copy, and gets the
// members that have changed since the sender's list had that digest, or else the whole list. The digest depends only on the contents.
// So a receiver may ask any node, a new meta leader has nothing to resend, and a copy that a late response has spoilt is corrected by
// the next response.
package members

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"sync"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

// List is a list of nodes with its recent changes. The zero value is empty. It is safe for concurrent use.
type List struct {
	mu      sync.Mutex
	byID    map[uint64]*pb.Member // replaced, never modified
	digest  uint64
	history []step // oldest first
	changes int    // the ids in history; beyond len(byID), the whole list is the shorter message
}

// step names the members that changed when the list had a digest.
type step struct {
	from uint64
	ids  []uint64
}

// All returns the members by id. The caller must not modify them.
func (l *List) All() map[uint64]*pb.Member {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.byID
}

// Digest names the present contents.
func (l *List) Digest() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.digest
}

// Set replaces the contents of a sender's list. It takes ownership of byID.
func (l *List) Set(byID map[uint64]*pb.Member) {
	l.mu.Lock()
	defer l.mu.Unlock()
	var changed []uint64
	for id, m := range byID {
		if old := l.byID[id]; old != nil && equal(old, m) {
			byID[id] = old
			continue
		}
		m.NodeId = id
		m.Hash = hash(m)
		changed = append(changed, id)
	}
	for id := range l.byID {
		if byID[id] == nil {
			changed = append(changed, id)
		}
	}
	if len(changed) == 0 {
		return
	}
	l.history = append(l.history, step{l.digest, changed})
	l.changes += len(changed)
	for l.changes > len(byID) {
		l.changes -= len(l.history[0].ids)
		l.history = slices.Delete(l.history, 0, 1)
	}
	l.replaceLocked(byID)
}

func equal(a, b *pb.Member) bool {
	return a.Address == b.Address && a.Flaws == b.Flaws && a.Removed == b.Removed && a.Down == b.Down && a.IssuedS == b.IssuedS &&
		maps.Equal(a.Labels, b.Labels) && bytes.Equal(a.EtcdPort, b.EtcdPort)
}

func hash(m *pb.Member) uint64 {
	text := fmt.Appendf(nil, "%d %q %d %t %q %q", m.NodeId, m.Address, m.Flaws, m.Removed, m.Labels, m.EtcdPort)
	if m.Down {
		text = append(text, " down"...)
	}
	if m.IssuedS != 0 {
		text = fmt.Appendf(text, " issued %d", m.IssuedS)
	}
	sum := sha256.Sum256(text)
	return binary.BigEndian.Uint64(sum[:])
}

func (l *List) replaceLocked(byID map[uint64]*pb.Member) {
	l.byID = byID
	l.digest = 0
	for _, m := range byID {
		l.digest += m.Hash
	}
}

// Since returns what a receiver lacks whose copy has the digest known.
func (l *List) Since(known uint64) *pb.MemberChanges {
	l.mu.Lock()
	defer l.mu.Unlock()
	out := &pb.MemberChanges{}
	var ids []uint64
	for at, i := l.digest, len(l.history)-1; at != known; i-- {
		if i < 0 {
			return &pb.MemberChanges{Whole: true, Changed: slices.Collect(maps.Values(l.byID))}
		}
		at = l.history[i].from
		ids = append(ids, l.history[i].ids...)
	}
	slices.Sort(ids)
	for _, id := range slices.Compact(ids) {
		if m := l.byID[id]; m != nil {
			out.Changed = append(out.Changed, m)
		} else {
			out.Gone = append(out.Gone, id)
		}
	}
	return out
}

// Apply brings a receiver's list up to date.
func (l *List) Apply(c *pb.MemberChanges) {
	if len(c.GetChanged())+len(c.GetGone()) == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	byID := make(map[uint64]*pb.Member, len(l.byID))
	if !c.Whole {
		maps.Copy(byID, l.byID)
	}
	for _, m := range c.Changed {
		byID[m.NodeId] = m
	}
	for _, id := range c.Gone {
		delete(byID, id)
	}
	l.replaceLocked(byID)
}
