package sequencer

import (
	"context"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/keyspace/rows"
)

// Every term gives a short lease its full TTL. On overloaded machines, terms can be shorter than a TTL for minutes, and no lease would
// end. A sequencer therefore asks its predecessor for the silence of each lease: the time since its last renewal during which the
// keyspace was known to be available. A short lease ends after a silence of twice its TTL, and a long one after its TTL.
//
//	Begin:   The sequencer gives out full TTLs, and serves requests without waiting for its predecessor.
//	Ask:     It asks the node that the head named, which may be its own, about the term that the head named.
//	Respond:  That node responds only after the term has ended, so the response reflects every renewal that it has acknowledged.
//	Inherit: The sequencer shortens the leases that it has not renewed itself.
//
// Nothing is stored. If the predecessor has crashed or does not respond, all silences begin again at 0.

const (
	// handoverTimeout outlasts a predecessor that is waiting for a batch, and then has to notice that it was deposed.
	handoverTimeout = commitTimeout + confirmInterval + 3*time.Second
	// maxSilences bounds a response to about 1.3 MB. It has the leases that expire first.
	maxSilences = 1 << 16
)

// handover is what a node remembers of a term that it has tried to begin.
type handover struct {
	term        uint64
	predecessor base.StoreID // the sequencer of the term before
	ready       chan struct{}
	silences    *pb.LeaseSilencesResponse // valid once ready is closed
}

// newHandover registers the term that follows a head. It comes before the write of the head, whose outcome may stay unknown.
func (k *Host) newHandover(previous *rows.Head) *handover {
	h := &handover{term: previous.Term + 1, predecessor: base.StoreID(previous.Sequencer), ready: make(chan struct{})}
	k.mu.Lock()
	defer k.mu.Unlock()
	if last := k.mu.handovers[0]; last != nil && last.term != h.term {
		k.mu.handovers[1] = last
	}
	k.mu.handovers[0] = h
	return h
}

// startHandover inherits the silences in the background, and prepares those for the successor. It is called after takeOver, even if
// that has failed. The caller must call ended once the sequencer renews no more leases.
func (s *sequencer) startHandover() (ended func()) {
	h, done := s.handover, make(chan struct{})
	if h == nil {
		return func() {}
	}
	served, hasLeases := s.leases.isLoaded(), s.leases.count() > 0
	s.host.Go(func() { // if the service has stopped, nobody waits for h
		defer close(h.ready)
		if !served { // nobody has renewed a lease in this term
			h.silences = s.host.askSilences(h.predecessor, h.term-1)
			return
		}
		if hasLeases {
			s.leases.inherit(s.host.askSilences(h.predecessor, h.term-1))
			ctxutil.Poke(s.wake)
		}
		<-done
		h.silences = s.leases.silences()
	})
	return func() { close(done) }
}

// askSilences returns the silences at the end of a term, as far as its sequencer tells them.
func (k *Host) askSilences(sequencer base.StoreID, term uint64) *pb.LeaseSilencesResponse {
	if sequencer == k.ID {
		return k.awaitSilences(term)
	}
	ctx, cancel := context.WithTimeout(k.Open, handoverTimeout)
	defer cancel()
	resp, err := k.Forward(ctx, sequencer, pb.SequencerCall_KIND_LEASE_SILENCES, &pb.LeaseSilencesRequest{Term: term})
	if err != nil {
		return &pb.LeaseSilencesResponse{}
	}
	return resp.(*pb.LeaseSilencesResponse)
}

// awaitSilences waits for the end of a term of this node, and returns its silences. The caller must not modify them.
func (k *Host) awaitSilences(term uint64) *pb.LeaseSilencesResponse {
	k.mu.Lock()
	handovers := k.mu.handovers
	k.mu.Unlock()
	ctx, cancel := context.WithTimeout(k.Open, handoverTimeout)
	defer cancel()
	for _, h := range handovers {
		if h == nil || h.term != term {
			continue
		}
		select {
		case <-h.ready:
			return h.silences
		case <-ctx.Done():
		}
	}
	return &pb.LeaseSilencesResponse{}
}

func (t *leaseTable) isLoaded() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.term != 0
}

// markAvailable notes that the term was still the latest at a running time.
func (t *leaseTable) markAvailable(at time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.available = at
}

// inherit adds the silences of earlier terms to the leases that were not renewed in this one.
func (t *leaseTable) inherit(from *pb.LeaseSilencesResponse) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, ms := range from.SilenceMs {
		l := t.byID[id]
		if !l.loaded {
			continue
		}
		longest := 2 * l.ttl
		if l.long() {
			longest = l.ttl
		}
		l.heard -= time.Duration(ms) * time.Millisecond
		l.expiry = min(l.expiry, rows.After(l.heard, longest))
		t.setLocked(l)
	}
	t.watchStallsLocked()
}

// silences returns the silences at the end of the term.
func (t *leaseTable) silences() *pb.LeaseSilencesResponse {
	t.mu.Lock()
	defer t.mu.Unlock()
	all := map[int64]int64{}
	t.ordered.Ascend(func(l lease) bool {
		if ms := (t.available - t.byID[l.id].heard).Milliseconds(); ms > 0 {
			all[l.id] = ms
		}
		return len(all) < maxSilences
	})
	return &pb.LeaseSilencesResponse{SilenceMs: all}
}
