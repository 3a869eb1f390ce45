package keyspace

import (
	"bytes"
	"context"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/keyspace/budget"
	"github.com/shardd/shardd/node/internal/keyspace/rows"
)

// A get reads the head, a current row and a version, one after the other. The gets that share a read of the head form a round and
// share the other two steps as well, so that each of them waits only once. The first get of a round reads the rows for all.
//
// If a replica on this node has all rows of the keyspace, and has applied the revision of that head, the round reads from it and sends
// no further request. Such a replica has every version up to the revision, and each current row as it was then or later.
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
	// A round reads its keys from the local replica one after the other. Once at least slowKeys of them, and more than half, have each
	// taken over slowKey, it is probably waiting for the disk. It then leaves the rest to the router, which reads them concurrently.
	slowKeys, slowKey = 4, 200 * time.Microsecond
)

type getRound struct {
	// index holds the position of each key in found. Keyspace.mu guards it until the read of the head is sent.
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
func (k *Keyspace) headAndKey(ctx context.Context, key []byte) (*rows.Head, *rows.Entry, error) {
	if key == nil || rows.ReplicaOf(ctx) != nil {
		h, err := k.head(ctx)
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
func (k *Keyspace) pace(read *headRead) {
	if read.err == nil && read.gets != nil && len(read.gets.index) >= busyRound {
		ctxutil.SleepOrWake(k.ctx, roundOverlap, read.gets.done)
	}
}

// readAhead returns the entries of keys, with the small values that are visible at the head. It returns nil if each get should read
// its rows itself.
func (k *Keyspace) readAhead(ctx context.Context, h *rows.Head, index map[string]int) []rows.Entry {
	entries, sorted := make([]rows.Entry, len(index)), make([]*rows.Entry, len(index))
	for key, i := range index {
		entries[i].Key, sorted[i] = []byte(key), &entries[i]
	}
	slices.SortFunc(sorted, func(a, b *rows.Entry) int { return bytes.Compare(a.Key, b.Key) }) // so that each table is opened once

	var memory budget.Reservation // each get reserves its own value next
	defer memory.Release()
	rest := k.readAtReplica(ctx, h, sorted, &memory)
	if len(rest) > 0 && (len(entries) == 1 || k.readThroughRouter(ctx, h, rest, &memory) != nil) {
		return nil
	}
	return entries
}

// readsValue reports whether a round reads the value of a current row.
func readsValue(e *rows.Entry, h *rows.Head) bool {
	return e.Live() && e.At.Rev <= h.Revision && e.Size <= roundValueBytes
}

// readAtReplica fills in the first entries from the local replica, if that has reached a head. It returns the others.
func (k *Keyspace) readAtReplica(ctx context.Context, h *rows.Head, entries []*rows.Entry, memory *budget.Reservation) (rest []*rows.Entry) {
	local, applied := k.atLocalReplica(ctx)
	if applied == nil || applied.Revision < h.Revision {
		return entries
	}
	replica, done := rows.ReplicaOf(local), 0
	scan := wire.Op{
		Code: wire.OpScan, Shard: replica.Shard, Version: replica.Epoch.Version,
		Key: k.rows.Key(rows.TableCurrent, 0), Value: k.rows.Key(rows.TableVersions+1, 0),
	}
	k.service.cfg.SeekReplica(&scan, func(seek SeekFunc) { // one table after the other, so that the view only moves forward
		done = whileQuick(entries, func(e *rows.Entry) error { return k.seekCurrent(seek, e) })
		done = whileQuick(entries[:done], func(e *rows.Entry) error { return k.seekValue(seek, h, e, memory) })
	})
	return entries[done:]
}

// whileQuick calls read for each entry until it fails or seems to wait for the disk. It returns the number of successful calls.
func whileQuick(entries []*rows.Entry, read func(*rows.Entry) error) (done int) {
	for slow := 0; done < len(entries) && (slow < slowKeys || 2*slow <= done); done++ {
		began := time.Now()
		if read(entries[done]) != nil {
			break
		}
		if time.Since(began) > slowKey {
			slow++
		}
	}
	return done
}

// seekCurrent sets the meta of an entry from its current row, if it has one.
func (k *Keyspace) seekCurrent(seek SeekFunc, e *rows.Entry) (err error) {
	row, ok := seek(k.rows.CurrentKey(e.Key))
	if !ok {
		return rows.ErrNotLocal
	}
	if row.Version != 0 {
		e.Meta, _, err = rows.DecodeMeta(row.Value)
	}
	return err
}

// seekValue loads the version that an entry's current row names, if the round reads that value.
func (k *Keyspace) seekValue(seek SeekFunc, h *rows.Head, e *rows.Entry, memory *budget.Reservation) error {
	if !readsValue(e, h) {
		return nil
	}
	if err := memory.Take(k.memory, int(e.Size)); err != nil {
		return err
	}
	if cached, ok := k.versions.Cached(e.At); ok {
		*e = *cached
		return nil
	}
	row, ok := seek(k.rows.VersionKey(e.Key, e.At))
	if !ok || row.Version == 0 {
		return rows.ErrNotLocal
	}
	size := int(e.Size)
	err := e.SetVersion(bytes.Clone(row.Value))
	e.Loaded = e.Loaded && len(e.Value) == size // otherwise the get reads the row again, and reports the damage
	return err
}

// readThroughRouter fills in entries with two rounds of concurrent reads.
func (k *Keyspace) readThroughRouter(ctx context.Context, h *rows.Head, entries []*rows.Entry, memory *budget.Reservation) error {
	ctx, cancel := context.WithTimeout(ctx, roundTimeout)
	defer cancel()
	rowKeys := make([][]byte, len(entries))
	for i := range entries {
		rowKeys[i] = k.rows.CurrentKey(entries[i].Key)
	}
	found, err := k.rows.Get(ctx, rows.AtLeader, rowKeys...)
	if err != nil {
		return err
	}
	small, size := make([]*rows.Entry, 0, len(entries)), 0
	for i, row := range found {
		if row.Version == 0 {
			continue
		}
		e := entries[i]
		if e.Meta, _, err = rows.DecodeMeta(row.Value); err != nil {
			return err
		}
		if readsValue(e, h) {
			small, size = append(small, e), size+int(e.Size)
		}
	}
	if err := memory.Take(k.memory, size); err != nil {
		return err
	}
	return k.versions.LoadValues(ctx, small)
}
