package placement

import (
	"context"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// The history of a shard tells people what happened to it. The meta leader collects events and writes them in batches,
// so the events of the last second before a crash may be missing. A record keeps the first event and the latest ones.

// HistoryKind is what happened to a shard. The numbers are part of the format.
type HistoryKind uint8

// Kinds.
const (
	HistoryCreated    HistoryKind = 1
	HistorySplit      HistoryKind = 2 // Other was split off
	HistorySplitFrom  HistoryKind = 3 // it was split off Other
	HistoryMerged     HistoryKind = 4 // it took Other in
	HistoryMergedInto HistoryKind = 5 // Other took it in
	HistoryReplica    HistoryKind = 6
	HistoryLeader     HistoryKind = 7
	HistoryRecovered  HistoryKind = 8
)

var historyKinds = [...]string{
	HistoryCreated: "created", HistorySplit: "split", HistorySplitFrom: "split-from", HistoryMerged: "merged",
	HistoryMergedInto: "merged-into", HistoryReplica: "replica", HistoryLeader: "leader", HistoryRecovered: "recovered",
}

// String returns the word that the API uses.
func (k HistoryKind) String() string { return word(historyKinds[:], int(k)) }

// HistoryEvent is one event in the history of a shard.
type HistoryEvent struct {
	// UnixMS is the wall time of the meta leader; for people only.
	UnixMS uint64
	Kind   HistoryKind
	Other  base.ShardID // 0: none
	Detail string
}

const (
	// maxHistory is how many events a record keeps.
	maxHistory     = 128
	maxHistoryText = 256
	// historyAtOnce is the number of records that one write changes.
	historyAtOnce = 64
)

// appendHistory encodes: u8 version | u16 events x { u64 unix ms | u8 kind | u64 other | text detail }.
func appendHistory(buf []byte, events []HistoryEvent) []byte {
	buf = binary.BigEndian.AppendUint16(append(buf, recordVersion), uint16(len(events)))
	for _, e := range events {
		buf = append(binary.BigEndian.AppendUint64(buf, e.UnixMS), byte(e.Kind))
		buf = binary.BigEndian.AppendUint64(buf, uint64(e.Other))
		buf = appendText(buf, e.Detail[:min(len(e.Detail), maxHistoryText)])
	}
	return buf
}

func decodeHistory(b []byte) ([]HistoryEvent, error) {
	r := newReader("shard history", b)
	var out []HistoryEvent
	for i := r.u16(); i > 0 && r.Err == nil; i-- {
		e := HistoryEvent{UnixMS: r.u64(), Kind: HistoryKind(r.u8()), Other: base.ShardID(r.u64()), Detail: r.text()}
		if r.Err == nil && e.Kind > HistoryRecovered {
			return nil, fmt.Errorf("shard history has the unknown event kind %d: %w", e.Kind, base.ErrNewer)
		}
		if r.Err == nil && e.Kind < HistoryCreated {
			return nil, fmt.Errorf("shard history has the invalid event kind %d: %w", e.Kind, base.ErrCorrupt)
		}
		out = append(out, e)
	}
	return out, r.end()
}

// History returns the latest events of a shard, at most limit of them, the oldest first.
func (d *Directory) History(ctx context.Context, id base.ShardID, limit int) ([]HistoryEvent, error) {
	events, ver, err := getRecord(ctx, d.kv, historyKey(id), decodeHistory)
	if err != nil || ver == 0 {
		return nil, err
	}
	return events[max(0, len(events)-limit):], nil
}

// AddHistory adds events to the histories of shards, for the driver that holds the token. ErrStale means that another
// driver has taken it.
func (d *Directory) AddHistory(ctx context.Context, f DriverToken, events map[base.ShardID][]HistoryEvent) error {
	return d.addHistory(ctx, &f, events)
}

// AddRecovered adds events of a recovery from lost quorums. It needs no driver.
func (d *Directory) AddRecovered(ctx context.Context, events map[base.ShardID][]HistoryEvent) error {
	return d.addHistory(ctx, nil, events)
}

// addHistory is AddHistory. Without a token it works for any caller.
func (d *Directory) addHistory(ctx context.Context, f *DriverToken, events map[base.ShardID][]HistoryEvent) error {
	for some := range slices.Chunk(slices.Sorted(maps.Keys(events)), historyAtOnce) {
		err := d.retry(ctx, "record shard history", func() ([]wire.Sub, error) {
			checks, err := d.checkToken(ctx, f)
			if err != nil {
				return nil, err
			}
			var puts []wire.Sub
			for _, id := range some {
				key := historyKey(id)
				history, ver, err := getRecord(ctx, d.kv, key, decodeHistory)
				if err != nil {
					return nil, err
				}
				history = trimHistory(append(history, events[id]...))
				checks = append(checks, checkVersion(key, ver))
				puts = append(puts, wire.Sub{Code: wire.OpPut, Key: key, Value: appendHistory(nil, history)})
			}
			return append(checks, puts...), nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// trimHistory keeps the first event, which says where the shard came from, and the latest ones.
func trimHistory(history []HistoryEvent) []HistoryEvent {
	if over := len(history) - maxHistory; over > 0 {
		history = slices.Delete(history, 1, 1+over)
	}
	return history
}

// TrimHistories removes the histories of shards that were merged away before a time, in Unix milliseconds. It looks at a
// part of the histories only, from the shard after the given one. next is the argument for the next call, and 0 after
// the last part.
func (d *Directory) TrimHistories(ctx context.Context, f DriverToken, before uint64, after base.ShardID) (
	next base.ShardID, err error) {
	_, hi := tagSpan(tagHistory)
	rows, err := d.kv.Scan(ctx, historyKey(after+1), hi, 1024, false)
	if err != nil {
		return 0, fmt.Errorf("read shard histories: %w", err)
	}
	checks, err := d.checkToken(ctx, &f)
	if err != nil {
		return 0, err
	}
	var steps []wire.Sub
	for _, r := range rows {
		history, err := decodeHistory(r.Value)
		if err != nil {
			return 0, err
		}
		if n := len(history); n > 0 && history[n-1].Kind == HistoryMergedInto && history[n-1].UnixMS < before {
			checks = append(checks, checkVersion(r.Key, r.Version))
			steps = append(steps, wire.Sub{Code: wire.OpDelete, Key: r.Key})
		}
	}
	if len(steps) > 0 {
		if err := d.kv.Apply(ctx, append(checks, steps...)); err != nil {
			return 0, fmt.Errorf("remove the histories of merged shards: %w", err)
		}
	}
	if len(rows) < 1024 {
		return 0, nil
	}
	last := rows[len(rows)-1].Key
	return base.ShardID(binary.BigEndian.Uint64(last[len(last)-8:])), nil
}
