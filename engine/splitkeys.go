package engine

import (
	"context"

	"github.com/shardd/shardd/engine/internal/splitkeys"
	"github.com/shardd/shardd/internal/wire"
)

type (
	// SplitOptions say how SplitKeys divides a range.
	SplitOptions = splitkeys.SplitOptions
	// Division describes the parts of a divided range.
	Division = splitkeys.Division
	// KeyGroup says which keys must stay in one shard.
	KeyGroup = splitkeys.KeyGroup
)

var (
	// ErrOneGroup is returned by SplitKeys for a range whose keys all belong to one key group.
	ErrOneGroup = splitkeys.ErrOneGroup
	// ErrTooFewKeys is returned by SplitKeys for a range with fewer than two keys.
	ErrTooFewKeys = splitkeys.ErrTooFewKeys
)

// SplitKeys returns keys that divide the data in [lo, hi) into parts of about equal size, without cutting a key group. The range
// must lie in one data family. The call takes milliseconds, unless it has to scan the keys. It fails with ErrTooFewKeys or
// ErrOneGroup if there is no such key, with ErrInvalidKey for bad bounds, or with the error of ctx.
func (e *Engine) SplitKeys(ctx context.Context, lo, hi []byte, o SplitOptions) (Division, error) {
	return splitkeys.Find(ctx, e.db, lo, hi, o)
}

// Estimate returns the approximate sizes of the live rows in [lo, hi), as runs in key order. It walks at most so many samples of a few
// thousand keys. w bounds its walk of the memtables: if last is not nil, the runs end with that key.
func (e *Engine) Estimate(lo, hi []byte, samples int, w Work) (runs []wire.Run, last []byte, err error) {
	return splitkeys.Estimator{DB: e.db, Rows: e.reader}.Estimate(lo, hi, samples, w)
}

// GroupStart returns the key at or before a routing key at which a shard may be split without cutting a key group. ok is false if
// the key is not in a data family. The result may share memory with the key.
func GroupStart(key []byte, groups []KeyGroup) (start []byte, ok bool) {
	return splitkeys.GroupStart(key, groups)
}
