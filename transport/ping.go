package transport

import (
	"encoding/binary"

	"google.golang.org/grpc/mem"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

// Pings carry the tally of the store that sends them (engine.Tally): u64 count, u64 life. Without one, and from older
// versions, they are empty. Who receives a ping looks at nothing but its kind, unless it wants to know.
const tallySize = 16

// ping returns a ping that tells what the store has to tell.
func (t *Transport) ping() mem.BufferSlice {
	var count, life uint64
	if t.cfg.Tally != nil {
		count, life = t.cfg.Tally()
	}
	if count == 0 {
		return smallFrame(kindPing)
	}
	b := binary.BigEndian.AppendUint64(make([]byte, headerSize, headerSize+tallySize), count)
	b = binary.BigEndian.AppendUint64(b, life)
	finishSmall(b, 0, kindPing)
	return mem.BufferSlice{mem.SliceBuffer(b)}
}

// pinged takes a ping of a store.
func (t *Transport) pinged(in *inbound, body []byte) {
	if in.lane == controlLane {
		in.pings.Add(1)
	}
	if t.cfg.Told != nil && len(body) >= tallySize {
		t.cfg.Told(in.peer.store, binary.BigEndian.Uint64(body), binary.BigEndian.Uint64(body[8:]))
	}
}

// Pings returns how many pings have come on the connection that a store has to this one, and which process sends them; 0 if
// it has none. A process that lives sends one each second.
func (t *Transport) Pings(s base.StoreID) (n, process uint64) {
	r := &t.registry
	r.mu.Lock()
	defer r.mu.Unlock()
	id := r.mu.stores[s]
	if id == nil || id.streams[controlLane] == nil {
		return 0, 0
	}
	return id.streams[controlLane].pings.Load(), id.process
}

// Process tells this process from others of the same store, as its handshakes do.
func (t *Transport) Process() uint64 { return t.process }

// Retry has the lanes to a store dial again now: what kept them from it is over.
func (t *Transport) Retry(s base.StoreID) { t.eachLane(s, func(l *lane) { l.peerAlive(0) }) }

// TellTally has every connected store told the tally now, not with the next ping.
func (t *Transport) TellTally() {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for _, p := range t.mu.peers {
		p[controlLane].pingNow()
	}
}

func (t *Transport) eachLane(s base.StoreID, f func(*lane)) {
	t.mu.RLock()
	p := t.mu.peers[s]
	t.mu.RUnlock()
	if p != nil {
		for _, l := range p {
			f(l)
		}
	}
}

func (l *lane) pingNow() {
	if k := l.link(); k != nil {
		k.pingDue.Store(true)
		ctxutil.Poke(l.wake)
	}
}
