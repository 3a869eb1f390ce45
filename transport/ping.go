package transport

import (
	"encoding/binary"
	"time"

	"google.golang.org/grpc/mem"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

// The body of a ping is:
//
//	 0 u64 count | 8 u64 incarnation   the tally of the sender (engine.Tally); zero if it has none
//	16 u64                      when it was sent, in microseconds on a clock of the sender
//	24 ...                      control lane: the sender's vitals; bulk lane: its lowest difference, and padding (vitals.go)
const (
	tallySize = 16
	pingFixed = tallySize + 8
)

// ping returns a ping for a lane.
func (t *Transport) ping(lane laneKind, to base.StoreID) mem.BufferSlice {
	var count, incarnation uint64
	if t.cfg.Tally != nil {
		count, incarnation = t.cfg.Tally()
	}
	tail := t.gauges.tail(lane, to, silentPings*t.cfg.PingInterval)
	b := binary.BigEndian.AppendUint64(make([]byte, headerSize, headerSize+pingFixed+len(tail)), count)
	b = binary.BigEndian.AppendUint64(b, incarnation)
	b = binary.BigEndian.AppendUint64(b, uint64(t.gauges.now().Microseconds()))
	b = append(b, tail...)
	finishSmall(b, 0, kindPing)
	return mem.BufferSlice{mem.SliceBuffer(b)}
}

// pinged takes a ping of a store.
func (t *Transport) pinged(in *inbound, body []byte) {
	if in.lane == controlLane {
		in.pings.Add(1)
	}
	if len(body) < pingFixed {
		return
	}
	t.gauges.pinged(in, time.Duration(binary.BigEndian.Uint64(body[tallySize:]))*time.Microsecond, body[pingFixed:])
	if t.cfg.Told != nil && binary.BigEndian.Uint64(body) != 0 {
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
