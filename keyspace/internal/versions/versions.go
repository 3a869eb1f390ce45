// Package versions reads the keys of a keyspace as they were at a revision, and caches their values. It never reads the head, so the
// caller must check afterwards that the purge has not deleted what it has asked for.
package versions

import (
	"bytes"
	"context"
	"slices"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// versionID identifies a version in the node's cache. A position has one change, so the key is not needed.
type versionID struct {
	keyspace uint64
	at       rows.Position
}

// Cache holds versions of all keyspaces of a node.
type Cache = budget.Cache[versionID, *rows.Entry]

// NewCache returns a cache of so many bytes.
func NewCache(bytes int) *Cache { return budget.NewCache[versionID, *rows.Entry](bytes) }

// Reader reads the versions of one keyspace. It is safe for concurrent use.
type Reader struct {
	rows      rows.Tables
	cache     *Cache
	serial    uint64
	scans     *scanqueue.Queue
	sharing   *semaphore.Weighted // held while LoadShared reads many values
	tentative bool                // see Tentative
}

// NewReader returns a reader. No reader of another keyspace in the cache may ever have the same serial number.
func NewReader(r rows.Tables, c *Cache, serial uint64, scans *scanqueue.Queue) *Reader {
	return &Reader{rows: r, cache: c, serial: serial, scans: scans, sharing: semaphore.NewWeighted(1)}
}

// Tentative returns a reader of rows that may not be committed yet. It adds nothing that it reads to the cache.
func (r *Reader) Tentative(from rows.Tables) *Reader {
	own := NewReader(from, r.cache, r.serial, r.scans)
	own.tentative = true
	return own
}

// maxCachedValue keeps one value from displacing many.
const maxCachedValue = 256 << 10

// Remember caches a version with its value. The entry must never change afterwards.
func (r *Reader) Remember(e *rows.Entry) {
	if e.Live() && len(e.Value) <= maxCachedValue {
		r.cache.Put(versionID{r.serial, e.At}, e, len(e.Key)+len(e.Value))
	}
}

// Cached returns a version from the cache. The caller must not modify it.
func (r *Reader) Cached(at rows.Position) (*rows.Entry, bool) {
	return r.cache.Get(versionID{r.serial, at})
}

// Forget drops a version from the cache.
func (r *Reader) Forget(at rows.Position) { r.cache.Delete(versionID{r.serial, at}) }

// ReadCurrent returns the content of a key's current row, or the zero meta.
func (r *Reader) ReadCurrent(ctx context.Context, key []byte) (m rows.Meta, err error) {
	found, err := r.rows.Get(ctx, rows.AtLeader, r.rows.CurrentKey(key))
	if err == nil && found[0].Version != 0 {
		m, _, err = rows.DecodeMeta(found[0].Value)
	}
	return m, err
}

// Seek returns the newest version of a key at or below a revision. The entry is not live if there is none.
func (r *Reader) Seek(ctx context.Context, key []byte, rev int64) (e rows.Entry, err error) {
	e.Key = key
	from, to := r.rows.VersionKey(key, rows.Position{}), r.rows.VersionKey(key, rows.Position{Rev: rev + 1})
	for row, err := range r.rows.Last(ctx, wire.Span{Start: from, End: to}) {
		if err != nil {
			return e, err
		}
		if e.Meta, _, err = rows.DecodeMeta(row.Value); err != nil {
			return e, err
		}
	}
	return e, nil
}

const (
	// scanVersionsFrom is the number of values in key order from which a scan is tried before single reads.
	scanVersionsFrom = 16
	// concurrentReads bounds the reads of one request that cannot share a frame.
	concurrentReads = 16
)

// LoadValues sets the meta and the value of entries that have a key and a position. The entries must belong to the caller. It
// fails with rows.ErrVersionMissing if the purge has deleted one of the versions.
//
// It caches only a few values. The pages of an export or of a long list would displace the versions that are read often.
func (r *Reader) LoadValues(ctx context.Context, entries []*rows.Entry) error {
	costly, err := r.load(ctx, entries)
	if len(costly) < scanVersionsFrom {
		r.rememberCopies(costly)
	}
	return err
}

// LoadResponse is LoadValues for all values of a response. It caches those that a scan could not read, unless they are too many.
func (r *Reader) LoadResponse(ctx context.Context, entries []*rows.Entry) error {
	costly, err := r.load(ctx, entries)
	size := 0
	for _, e := range costly {
		size += len(e.Key) + len(e.Value)
	}
	if r.cache.IsMinor(len(costly), size) {
		r.rememberCopies(costly)
	}
	return err
}

// load is LoadValues without caching. If it succeeds, it returns the entries that have each taken a read of their own.
func (r *Reader) load(ctx context.Context, entries []*rows.Entry) (costly []*rows.Entry, _ error) {
	var missing []*rows.Entry
	var unscanned scanqueue.Result
	for _, e := range entries {
		if e.Loaded {
			continue
		}
		if hit, ok := r.Cached(e.At); ok {
			*e = *hit
			unscanned.Rows, unscanned.Bytes = unscanned.Rows+1, unscanned.Bytes+int(e.Size)
		} else {
			missing = append(missing, e)
		}
	}
	if len(missing) >= scanVersionsFrom && slices.IsSortedFunc(missing, func(a, b *rows.Entry) int { return bytes.Compare(a.Key, b.Key) }) {
		if err := r.scanVersions(ctx, missing); err != nil {
			return nil, err
		}
	}
	for _, e := range missing {
		if !e.Loaded {
			costly = append(costly, e)
			unscanned.Rows, unscanned.Bytes = unscanned.Rows+1, unscanned.Bytes+int(e.Size)
		}
	}
	if err := r.awaitTurn(ctx, unscanned); err != nil {
		return nil, err
	}
	// A version never changes, so the nearest replica may serve it however far behind it is. The leader has the rest.
	for _, mode := range []router.ReadMode{rows.AnyAge, rows.AtLeader} {
		if err := r.getVersions(ctx, mode, costly); err != nil {
			return nil, err
		}
	}
	for _, e := range missing {
		if !e.Loaded {
			return nil, rows.ErrVersionMissing
		}
		if err := r.loadChunks(ctx, e); err != nil {
			return nil, err
		}
	}
	return costly, nil
}

// LoadScattered is LoadValues for small values of unrelated keys. It caches nothing, and leaves an entry unloaded if the nearest
// replica lacks its value.
func (r *Reader) LoadScattered(ctx context.Context, entries []*rows.Entry) error {
	for _, e := range entries {
		if hit, ok := r.Cached(e.At); ok {
			*e = *hit
		}
	}
	err := r.getVersions(ctx, rows.AnyAge, entries)
	for _, e := range entries {
		e.Loaded = e.Loaded && len(e.Value) == int(e.Size)
	}
	return err
}

func (r *Reader) rememberCopies(entries []*rows.Entry) {
	for _, e := range entries {
		if len(e.Value) <= maxCachedValue && !r.tentative {
			r.Remember(&rows.Entry{Key: bytes.Clone(e.Key), Value: bytes.Clone(e.Value), Meta: e.Meta, Loaded: true})
		}
	}
}

// LoadShared is LoadValues for versions that others are likely to want at about the same time. It caches them however many they are.
// Callers that lack many values take turns, so that only the first of them reads the rows. A caller with low priority takes no turn,
// because the others would have to wait for it.
func (r *Reader) LoadShared(ctx context.Context, entries []*rows.Entry) error {
	if _, low := router.ScanOwner(ctx); !low && len(r.uncached(entries)) >= scanVersionsFrom {
		if err := r.loadInTurn(ctx, entries); err != nil {
			return err
		}
	}
	return r.LoadValues(ctx, entries)
}

// loadInTurn loads and caches those of the entries that are not cached when it is the caller's turn.
func (r *Reader) loadInTurn(ctx context.Context, entries []*rows.Entry) error {
	if err := r.sharing.Acquire(ctx, 1); err != nil {
		return err
	}
	defer r.sharing.Release(1)
	missing := r.uncached(entries)
	if err := r.LoadValues(ctx, missing); err != nil {
		return err
	}
	r.rememberCopies(missing)
	return nil
}

// uncached returns the entries whose values would have to be read from the rows.
func (r *Reader) uncached(entries []*rows.Entry) (missing []*rows.Entry) {
	for _, e := range entries {
		if e.Loaded {
			continue
		}
		if _, ok := r.Cached(e.At); !ok {
			missing = append(missing, e)
		}
	}
	return missing
}

// awaitTurn charges a range read for values that come from the cache or from gets, as if it scanned them. A sorted range would
// otherwise pay only for its keys.
func (r *Reader) awaitTurn(ctx context.Context, values scanqueue.Result) error {
	owner, low := router.ScanOwner(ctx)
	if owner == 0 || values.Rows <= scanqueue.FewRows {
		return nil
	}
	return r.scans.Do(ctx, scanqueue.Page{
		Caller: scanqueue.Caller{Owner: owner, Low: low}, Wide: true, Recoded: true, Read: func(int) scanqueue.Result { return values },
	})
}

func (r *Reader) getVersions(ctx context.Context, mode router.ReadMode, entries []*rows.Entry) error {
	wanted := make([]*rows.Entry, 0, len(entries))
	keys := make([][]byte, 0, len(entries))
	for _, e := range entries {
		if !e.Loaded {
			wanted, keys = append(wanted, e), append(keys, r.rows.VersionKey(e.Key, e.At))
		}
	}
	if len(wanted) == 0 {
		return nil
	}
	found, err := r.rows.Get(ctx, mode, keys...)
	for i := 0; err == nil && i < len(found); i++ {
		if found[i].Version != 0 {
			err = wanted[i].SetVersion(found[i].Value)
		}
	}
	return err
}

// scanVersions reads the version rows from the first entry to the last, which costs far less for each row than single reads do.
// It gives up when most of the bytes are other versions, or when the replica lacks a version, and leaves the remaining entries
// unloaded.
func (r *Reader) scanVersions(ctx context.Context, entries []*rows.Entry) error {
	const allowance = 64 << 10
	last := entries[len(entries)-1]
	wanted := r.rows.VersionKey(entries[0].Key, entries[0].At)
	waste := 0
	for row, err := range r.rows.ScanIn(ctx, rows.AnyAge, wire.Span{Start: wanted, End: r.rows.VersionKey(last.Key, last.At.Next())}, 0) {
		if err != nil {
			return err
		}
		switch order := bytes.Compare(row.Key, wanted); {
		case order > 0:
			return nil
		case order < 0:
			if waste += row.Size(); waste > allowance {
				return nil
			}
			continue
		}
		waste -= row.Size()
		if err := entries[0].SetVersion(row.Value); err != nil {
			return err
		}
		if entries = entries[1:]; len(entries) == 0 {
			return nil
		}
		wanted = r.rows.VersionKey(entries[0].Key, entries[0].At)
	}
	return nil
}

// loadChunks completes a value that takes several rows.
func (r *Reader) loadChunks(ctx context.Context, e *rows.Entry) error {
	for n := 1; n < rows.Chunks(e.Size); n++ {
		found, err := r.rows.Get(ctx, rows.Nearby, r.rows.ChunkKey(e.At, n))
		if err != nil {
			return err
		}
		e.Value = append(slices.Clip(e.Value), found[0].Value...)
	}
	if len(e.Value) != int(e.Size) {
		return rows.ErrVersionMissing
	}
	return nil
}

// inParallel calls f for each entry, a few at a time, and returns the first error.
func inParallel(ctx context.Context, entries []*rows.Entry, f func(context.Context, *rows.Entry) error) error {
	if len(entries) == 0 {
		return nil
	}
	calls, ctx := errgroup.WithContext(ctx)
	calls.SetLimit(concurrentReads)
	for _, e := range entries {
		calls.Go(func() error { return f(ctx, e) })
	}
	return calls.Wait()
}

// Existed reports whether the key of a current row existed at a revision. The row usually tells. Otherwise existed replaces e by
// the version at that revision.
func (r *Reader) Existed(ctx context.Context, e *rows.Entry, rev int64) (exists bool, err error) {
	switch {
	case e.At.Rev <= rev:
		return e.Live(), nil
	case e.Create <= rev:
		return true, nil
	case e.First && rows.ReplicaOf(ctx) == nil: // a local head may not know of the purge that has taken the earlier versions
		return false, nil
	}
	*e, err = r.Seek(ctx, e.Key, rev)
	return e.Live(), err
}

// Resolve replaces the entries that describe a later version than rev.
func (r *Reader) Resolve(ctx context.Context, entries []*rows.Entry, rev int64) error {
	var later []*rows.Entry
	for _, e := range entries {
		if !e.Loaded && e.At.Rev > rev {
			later = append(later, e)
		}
	}
	return inParallel(ctx, later, func(ctx context.Context, e *rows.Entry) (err error) {
		if *e, err = r.Seek(ctx, e.Key, rev); err == nil && !e.Live() {
			return rows.ErrVersionMissing
		}
		return err
	})
}
