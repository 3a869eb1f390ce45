package reads

import (
	"context"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/rows"
)

// A get reads the head, a current row and a version, one after the other. The gets that share a read of the head form a round and
// share the other two steps as well, so that each of them waits only once. The first get of a round reads the rows for all.
//
// Seeking a key's last version would save the current row, but would return an older value if the newest version row were lost.
//
// A round only reads ahead. If it fails, each get reads its rows itself.

const (
	// roundKeys bounds the keys of a round.
	roundKeys = 256
	// roundValueBytes bounds the values that a round reads. Each get reads a larger value itself.
	roundValueBytes = 16 << 10
	// roundTimeout bounds how long a shard without a leader delays the gets of other shards.
	roundTimeout = 250 * time.Millisecond
	// After a round of at least busyRound keys, the next read of the head waits until that round is done, but at most for
	// roundOverlap. Under load the rounds are then larger, and cost fewer messages and system calls for each get.
	busyRound    = 4
	roundOverlap = 10 * time.Millisecond
)

type getRound struct {
	// index holds the position of each key in found. Reader.mu guards it until the read of the head is sent.
	index map[string]int
	done  chan struct{}
	found []rows.Entry // set before done is closed; nil if the round has read nothing
}

// keyOfGet returns the key of a request for the present value of one key, or nil.
func keyOfGet(r *etcdpb.RangeRequest) []byte {
	if len(r.RangeEnd) > 0 || r.Revision > 0 || r.KeysOnly || r.CountOnly || !rows.KeyFits(r.Key) {
		return nil
	}
	return r.Key
}

// headAndKey reads the head. If key is not nil, it may also return the key's current row, as it was at some time after that read.
// The caller must modify neither result.
func (k *Reader) headAndKey(ctx context.Context, key []byte) (*rows.Head, *rows.Entry, error) {
	if replica := rows.ReplicaOf(ctx); replica != nil {
		return replica.Head, nil, nil
	}
	if key == nil {
		h, err := k.Head(ctx)
		return h, nil, err
	}
	k.mu.Lock()
	read := k.nextReadLocked()
	first := read.gets == nil || len(read.gets.index) == roundKeys
	if first {
		read.gets = &getRound{index: map[string]int{}, done: make(chan struct{})}
	}
	round := read.gets
	i, ok := round.index[string(key)]
	if !ok {
		i = len(round.index)
		round.index[string(key)] = i
	}
	k.mu.Unlock()

	if first {
		if h, err := k.awaitHead(ctx, read); err == nil {
			round.found = k.readAhead(ctx, h, round.index)
		}
		close(round.done)
	}
	select {
	case <-round.done:
	case <-ctx.Done():
		return nil, nil, ctx.Err()
	}
	if round.found != nil {
		return &read.head, &round.found[i], nil
	}
	h, err := k.awaitHead(ctx, read)
	return h, nil, err
}

// pace waits after a read of the head while its round of gets is likely to keep the node busy.
func (k *Reader) pace(read *headRead) {
	if read.err == nil && read.gets != nil && len(read.gets.index) >= busyRound {
		ctxutil.SleepOrWake(k.cfg.Open, roundOverlap, read.gets.done)
	}
}

// readAhead returns the entries of keys, with the small values that are visible at the head. It returns nil if each get should read
// its rows itself.
func (k *Reader) readAhead(ctx context.Context, h *rows.Head, index map[string]int) []rows.Entry {
	if len(index) == 1 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, roundTimeout)
	defer cancel()
	entries, rowKeys := make([]rows.Entry, len(index)), make([][]byte, len(index))
	for key, i := range index {
		rowKeys[i] = append(k.cfg.Rows.Key(rows.TableCurrent, len(key)), key...)
		entries[i].Key = k.cfg.Rows.Suffix(rowKeys[i])
	}
	found, err := k.cfg.Rows.Get(ctx, rows.AtLeader, rowKeys...)
	if err != nil {
		return nil
	}
	small, size := make([]*rows.Entry, 0, len(entries)), 0
	for i, row := range found {
		if row.Version == 0 {
			continue
		}
		e := &entries[i]
		if e.Meta, _, err = rows.DecodeMeta(row.Value); err != nil {
			return nil
		}
		if e.Live() && e.At.Rev <= h.Revision && e.Size <= roundValueBytes {
			small, size = append(small, e), size+int(e.Size)
		}
	}
	var memory budget.Reservation // each get reserves its own value next
	defer memory.Release()
	if memory.Take(k.cfg.Memory, size) != nil || k.cfg.Versions.LoadScattered(ctx, small) != nil {
		return nil
	}
	return entries
}
