package views

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// Open batches. A prepared write belongs to a view if its batch has happened: a participant is committed, or all are prepared.
// Held shards tell that by their records. Any other shard could prepare its participant right after it was asked, so it is sealed.

// SealFunc is txn.Coordinator.Seal.
type SealFunc func(ctx context.Context, id wire.TxnID, number int, anchor []byte) (*wire.Participant, error)

const (
	// sealTimeout is short, since the shard may be held for another view that waits for one of ours.
	sealTimeout = 100 * time.Millisecond
	maxSeals    = 256 // at a time
)

// openBatch is an attempt that has records in held shards.
type openBatch struct {
	id           wire.TxnID
	spans        []wire.Span               // of the primary, and of all participants once the primary is known
	participants map[int]*wire.Participant // by number; nil: not prepared at the moment
	version      uint64                    // of the batch, once it is known to have happened
}

func (b *openBatch) learn(number int, p *wire.Participant) {
	b.participants[number] = p
	switch {
	case p == nil:
	case p.State == wire.ParticipantCommitted:
		b.version = p.Version
	case number == 0:
		b.spans = p.Spans
	}
}

// decide sets the version if the batch has happened, or returns the participants that have to be sealed to know.
func (b *openBatch) decide(held wire.Spans) (unknown []int) {
	if b.version != 0 {
		return nil
	}
	var version uint64
	for n, span := range b.spans {
		switch p, sealed := b.participants[n]; {
		case p != nil:
			version = max(version, p.Version)
		case sealed || held.Covers(wire.SpanOf(span.Start)):
			return nil
		default:
			unknown = append(unknown, n)
		}
	}
	if len(unknown) == 0 {
		b.version = version
	}
	return unknown
}

// countParticipants sets the counted participants of the shards that are read. held has at least the held shards that have
// participants, and keys has the keys of all held shards. It runs while the pause lasts. With an error it returns the anchors that could
// not be sealed.
func countParticipants(ctx context.Context, held []*heldShard, keys wire.Spans, seal SealFunc) (unsealed []wire.Span, err error) {
	all, needed := make(map[wire.TxnID]*openBatch), make(map[wire.TxnID]*openBatch)
	writes := make(map[*heldShard][]*pb.CountedPart)
	for _, h := range held {
		for _, record := range h.Parts {
			p, err := wire.DecodeParticipant(record.Record)
			if err != nil {
				return nil, fmt.Errorf("participant in %s: %w", h.desc.Shard, err)
			}
			if all[p.ID] == nil {
				all[p.ID] = &openBatch{id: p.ID, spans: p.Spans[:1], participants: make(map[int]*wire.Participant)}
			}
			if p.State != wire.ParticipantPiece {
				all[p.ID].learn(int(p.Number), &p)
			}
			if record.Writes && h.read {
				name, span := apply.ParticipantName(p.ID, p.Number), p.Span()
				if len(record.Start) > 0 {
					span.Start = record.Start
				}
				needed[p.ID] = all[p.ID]
				writes[h] = append(writes[h], &pb.CountedPart{Name: name[:], Start: slices.Clone(span.Start), End: slices.Clone(span.End)})
			}
		}
	}
	if unsealed = decideAll(ctx, needed, keys, seal); len(unsealed) > 0 {
		return unsealed, errors.New("an unfinished batch involves a shard that does not respond: see `shardctl locks`")
	}
	for h, participants := range writes {
		for _, p := range participants {
			if p.Version = all[wire.TxnID(p.Name)].version; p.Version != 0 { // the name begins with the id
				h.counted = append(h.counted, p)
			}
		}
	}
	return nil, nil
}

// decideAll decides batches in at most two rounds of seals: of primaries, and of the participants that those list.
func decideAll(ctx context.Context, batches map[wire.TxnID]*openBatch, held wire.Spans, seal SealFunc) (unsealed []wire.Span) {
	ctx, cancel := context.WithTimeout(ctx, sealTimeout)
	defer cancel()
	type query struct {
		batch       *openBatch
		number      int
		participant *wire.Participant
		err         error
	}
	slots := make(chan struct{}, maxSeals)
	for {
		var round []*query
		var wg sync.WaitGroup
		for _, b := range batches {
			for _, n := range b.decide(held) {
				q := &query{batch: b, number: n}
				round = append(round, q)
				slots <- struct{}{}
				wg.Go(func() {
					q.participant, q.err = seal(ctx, b.id, n, b.spans[n].Start)
					<-slots
				})
			}
		}
		wg.Wait()
		for _, q := range round {
			if q.err != nil {
				unsealed = append(unsealed, wire.SpanOf(q.batch.spans[q.number].Start))
			} else {
				q.batch.learn(q.number, q.participant)
			}
		}
		if len(round) == 0 || len(unsealed) > 0 {
			return unsealed
		}
	}
}
