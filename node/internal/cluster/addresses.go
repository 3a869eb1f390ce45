package cluster

import (
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/transport"
)

// AddressBook holds the address and the highest known incarnation of every other node. It writes each change to the
// store's ident record, so the nodes find each other after all of them have restarted. It implements transport.Peers.
//
// The record of a retired node has no address. It gets one again only from that node itself.
type AddressBook struct {
	eng       *engine.Engine
	log       *slog.Logger
	contacted atomic.Bool   // another node has responded or connected since this process started
	changes   atomic.Uint64 // rises after each change

	mu struct {
		sync.Mutex
		peers  map[base.StoreID]engine.PeerRecord
		fenced map[base.StoreID]engine.Fence // see Fences
	}
}

// NewAddressBook loads the addresses and fences from the engine.
func NewAddressBook(eng *engine.Engine, log *slog.Logger) *AddressBook {
	b := &AddressBook{eng: eng, log: log}
	b.mu.peers = make(map[base.StoreID]engine.PeerRecord)
	id, _ := eng.Ident()
	for _, p := range id.Peers {
		b.mu.peers[p.Store] = p
	}
	b.loadFences()
	return b
}

func (b *AddressBook) loadFences() {
	id, _ := b.eng.Ident()
	fenced := make(map[base.StoreID]engine.Fence, len(id.Fences))
	for _, f := range id.Fences {
		fenced[f.Store] = f
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.mu.fenced = fenced
	b.changes.Add(1)
}

// get returns the record of a node, which is zero if the node is unknown.
func (b *AddressBook) get(id base.StoreID) (p engine.PeerRecord, fenced bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	_, fenced = b.mu.fenced[id]
	return b.mu.peers[id], fenced
}

// hasFence reports whether a fence would add nothing.
func (b *AddressBook) hasFence(f engine.Fence) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	have, ok := b.mu.fenced[f.Store]
	return ok && have.Issued >= f.Issued
}

// Addr returns the address of a node. It returns false if the node is unknown, retired or fenced.
func (b *AddressBook) Addr(id base.StoreID) (string, bool) {
	p, fenced := b.get(id)
	return p.Addr, p.Addr != "" && !fenced
}

// LastAddr is like Addr, but it also returns the address of a fenced node.
func (b *AddressBook) LastAddr(id base.StoreID) (string, bool) {
	p, _ := b.get(id)
	return p.Addr, p.Addr != ""
}

// Incarnation returns the latest incarnation of a node that has connected to this one, or 0.
func (b *AddressBook) Incarnation(id base.StoreID) uint64 {
	p, _ := b.get(id)
	return p.Incarnation
}

// IsFenced reports whether a node was removed from the cluster.
func (b *AddressBook) IsFenced(id base.StoreID) bool {
	_, fenced := b.get(id)
	return fenced
}

// IsRetired reports whether the cluster has retired a node, and this node has not met it since.
func (b *AddressBook) IsRetired(id base.StoreID) bool {
	p, fenced := b.get(id)
	return p.Store != 0 && p.Addr == "" && !fenced
}

// All returns the addresses of all nodes that are neither retired nor fenced. The caller owns the map.
func (b *AddressBook) All() map[base.StoreID]string {
	b.mu.Lock()
	defer b.mu.Unlock()
	out := make(map[base.StoreID]string, len(b.mu.peers))
	for id, p := range b.mu.peers {
		if _, fenced := b.mu.fenced[id]; p.Addr != "" && !fenced {
			out[id] = p.Addr
		}
	}
	return out
}

// NoteContact records that another node has responded.
func (b *AddressBook) NoteContact() { b.contacted.Store(true) }

// Hello records a node that connects. It syncs the node's incarnation before the connection is accepted, so an older
// incarnation of that node is never accepted afterwards.
func (b *AddressBook) Hello(id base.StoreID, addr string, incarnation uint64) error {
	if b.IsFenced(id) {
		return fmt.Errorf("%s: %w", id, transport.ErrRemoved)
	}
	if err := b.record(engine.PeerRecord{Store: id, Addr: addr, Incarnation: incarnation}); err != nil {
		return err
	}
	b.NoteContact()
	return nil
}

// learn adds the addresses of unknown nodes from another node's address book. It returns the addresses that contradict
// this book, because it cannot tell which of the two books is stale.
func (b *AddressBook) learn(addrs map[base.StoreID]string) (conflicting []string) {
	for id, addr := range addrs {
		switch p, fenced := b.get(id); {
		case fenced || addr == "" || p.Addr == addr:
		case p.Store != 0:
			conflicting = append(conflicting, addr)
		default:
			b.setAddr(id, addr, p.Incarnation)
		}
	}
	return conflicting
}

// relocate records the new address of a node that responded there. It ignores an incarnation that is older than the
// recorded one. Only Hello records a newer incarnation.
func (b *AddressBook) relocate(id base.StoreID, incarnation uint64, addr string) {
	p, fenced := b.get(id)
	if fenced || p.Addr == addr || incarnation < p.Incarnation {
		return
	}
	b.log.Info("found a node at a new address", "peer", id.String(), "addr", addr, "was", p.Addr)
	b.setAddr(id, addr, p.Incarnation)
}

func (b *AddressBook) setAddr(id base.StoreID, addr string, incarnation uint64) {
	if err := b.record(engine.PeerRecord{Store: id, Addr: addr, Incarnation: incarnation}); err != nil {
		b.log.Warn("cannot record the address of a peer", "peer", id.String(), "addr", addr, "err", err)
	}
}

func (b *AddressBook) record(p engine.PeerRecord) error {
	switch old, _ := b.get(p.Store); {
	case p.Incarnation < old.Incarnation:
		return fmt.Errorf("%s has incarnation %d, but incarnation %d has connected before: %w",
			p.Store, p.Incarnation, old.Incarnation, transport.ErrStale)
	case old == p:
		return nil
	}
	// RecordPeer syncs, so the lock is not held. The engine keeps the highest incarnation of concurrent calls.
	if err := b.eng.RecordPeer(p); err != nil {
		return fmt.Errorf("record %s: %w", p.Store, err)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if p.Incarnation >= b.mu.peers[p.Store].Incarnation {
		b.mu.peers[p.Store] = p
		b.changes.Add(1)
	}
	return nil
}

// AddressMap converts addresses from their form in protobuf messages.
func AddressMap(in map[uint64]string) map[base.StoreID]string {
	out := make(map[base.StoreID]string, len(in))
	for id, a := range in {
		out[base.StoreID(id)] = a
	}
	return out
}
