package rows

import (
	"bytes"
	"context"
	"errors"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// A shard that is too large or on a full disk refuses every put. But all batches of a keyspace put its head, and a deletion puts
// a tombstone and a change row. Without an exception, no lease could end and nothing could be compacted. Upkeep defines that
// exception (K7), and Refusals tells whether the other writes are refused.

// maxHeadBytes bounds an encoded head.
const maxHeadBytes = 256

// Upkeep reports whether the steps of a batch, or of one shard's part of it, add no version of a key and no lease to a keyspace.
// If so, it returns how many bytes their puts may take on disk. A head or a checkpoint that replaces the stored one takes none.
func Upkeep(steps []byte) (size int64, ok bool) {
	var replaced []byte   // a head that the steps require to exist
	var checkpoint []byte // likewise
	for _, s := range wire.Steps(steps) {
		table := tableOf(s.Key)
		switch {
		case s.Code == wire.OpCheckVersion && table == tableHead && s.Arg != 0, s.Code == wire.OpCheckValue && table == tableHead:
			replaced = s.Key
		case s.Code == wire.OpCheckVersion && table == tableBirth && s.Arg != 0 && bytes.HasSuffix(s.Key, []byte(checkpointSuffix)):
			checkpoint = s.Key
		case s.Code == wire.OpCheckAbsent && table == TableLeases: // see RequireNewLease
			return 0, false
		case s.Code == wire.OpPutFor && s.Arg != 0 && len(s.Value) == 0 && base.IsKeyspaceRow(s.Key[1:]): // see refusals
			size += int64(s.Size()) + int64(s.Arg)
		case s.Modifies():
			return 0, false
		case s.Code != wire.OpPut:
		case bytes.Equal(s.Key, replaced) && len(s.Value) <= maxHeadBytes:
		case bytes.Equal(s.Key, checkpoint) && len(s.Value) <= maxCheckpointBytes:
		case table == tableBirth && len(s.Value) > 0 && s.Value[0] == logOfUpkeep:
			size += int64(s.Size())
		case table == tableHead && bytes.Equal(s.Value, (&Head{State: Incomplete}).encode()): // the deletion of a keyspace begins
			size += int64(s.Size())
		case table == TableLeases, table == TableAttachments, table == tableUsers, recordsDeletion(table, s.Value):
			size += int64(s.Size())
		default:
			return 0, false
		}
	}
	return size, true
}

// tableOf returns the letter of the table of a routing key, or 0 if the key is not that of a row of a keyspace.
func tableOf(key []byte) byte {
	const idBytes = len("01234567/")
	prefix := base.KeyspaceOf(key)
	if prefix == nil || len(key) <= len(prefix)+idBytes || key[len(prefix)+idBytes-1] != '/' || !base.IsKeyspaceRow(key[1:]) {
		return 0
	}
	return key[len(prefix)+idBytes]
}

// recordsDeletion reports whether a value belongs to a deletion. The empty value passes too, because a claim on the keys of a
// batch carries no values.
func recordsDeletion(table byte, value []byte) bool {
	if table != TableCurrent && table != TableVersions && table != TableChanges {
		return false
	}
	m, _, err := DecodeMeta(value)
	return len(value) == 0 || err == nil && !m.Live()
}

// RequireNewLease makes a batch fail if a lease has a row. It also tells Upkeep a grant from a renewal.
func (b *Batch) RequireNewLease(id int64) { b.Require(b.Rows.LeaseKey(id), 0) }

const (
	// probeTimeout bounds Refusals. A shard that may still find a leader with room is asked again for that long.
	probeTimeout = 500 * time.Millisecond
	// probeOwner owns the claims of all probes, so that they do not wait for each other.
	probeOwner = 0x70726f6265
)

// Refusals returns how many shards a span of routing keys has, and how many of them refuse new data for lack of disk space. A shard
// that does not respond in time does not count as refusing.
func Refusals(ctx context.Context, r *router.Router, span wire.Span) (refusing, shards int) {
	return refusals(ctx, r, span, 0, router.ErrDiskFull)
}

// refusals asks about so many bytes of upkeep, or with 0 about new data. It counts the shards that respond with an error of a kind.
//
// It asks each leader for a claim on a key. A claim meets the same check as the write that it announces, but it changes no row, and
// an idle shard grants it without a log entry. The announced write is of a kind that keyspaces never make, so its argument is free
// to carry the number of bytes.
func refusals(ctx context.Context, r *router.Router, span wire.Span, upkeep int64, kind error) (refusing, shards int) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	var probes []wire.Op
	for _, key := range probeKeys(ctx, r, span) {
		write := wire.Sub{Code: wire.OpPutFor, Key: key, Arg: uint64(upkeep)}
		probes = append(probes, wire.Op{Code: wire.OpClaim, Key: key, Arg: probeOwner, Value: wire.ClaimValue(0, write.Append(nil))})
	}
	r.DoEach(ctx, probes, func(_ int, _ wire.Response, err error) {
		refusing += int(Flag(errors.Is(err, kind)))
	})
	return refusing, len(probes)
}

// probeKeys returns a key of each shard of a span, as far as the router can locate them.
func probeKeys(ctx context.Context, r *router.Router, span wire.Span) (keys [][]byte) {
	for start := span.Start; bytes.Compare(start, span.End) < 0; {
		keys = append(keys, wire.SpanOf(start).End) // a shard may begin with a row that is written often
		route, err := r.Locate(ctx, start)
		if err != nil {
			break
		}
		start = route.Desc.End
	}
	return keys
}

// ProbeKeys returns a key of each shard of the keyspace.
func (r Tables) ProbeKeys(ctx context.Context) [][]byte {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	return probeKeys(ctx, r.Router, r.span())
}

// DiskIsFull reports whether any shard of the keyspace refuses new data for lack of disk space.
func (r Tables) DiskIsFull(ctx context.Context) bool {
	refusing, _ := refusals(ctx, r.Router, r.span(), 0, router.ErrDiskFull)
	return refusing > 0
}

// IsOversized reports whether any shard of the keyspace refuses new data for its size, or is overloaded.
func (r Tables) IsOversized(ctx context.Context) bool {
	refusing, _ := refusals(ctx, r.Router, r.span(), 0, router.ErrOverloaded)
	return refusing > 0
}

// RefusesGrowth reports whether a batch has had no effect for a reason that may not apply to upkeep: a full disk, or the size of a shard.
func RefusesGrowth(err error) bool {
	return (errors.Is(err, router.ErrDiskFull) || errors.Is(err, router.ErrOverloaded)) && !errors.Is(err, router.ErrAmbiguous)
}

// HasRoomToDelete reports whether every shard of the keyspace would accept all rows of some deletions.
func (r Tables) HasRoomToDelete(ctx context.Context, deletions []*Change) bool {
	const rowsPerDeletion, maxNumberBytes = 3, 64 // the numbers are those in the key and the value of a row
	size := int64(0)
	for _, c := range deletions {
		size += rowsPerDeletion * int64(wire.SubHeaderSize+len(r.Prefix)+len(c.Key)+maxNumberBytes)
	}
	refusing, _ := refusals(ctx, r.Router, r.span(), size, router.ErrDiskFull)
	return refusing == 0
}

func (r Tables) span() wire.Span { return wire.Span{Start: r.Prefix, End: base.PrefixEnd(r.Prefix)} }
