package keyspace

import (
	"bytes"
	"context"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// versionID identifies a version in the node's cache. A position has one change, so the key is not needed.
type versionID struct {
	keyspace uint64
	at       position
}

// versionCache holds versions of all keyspaces of a node.
type versionCache = cache[versionID, *entry]

func newVersionCache(bytes int) *versionCache { return newCache[versionID, *entry](bytes) }

// versionReader reads the versions of one keyspace. It is safe for concurrent use.
type versionReader struct {
	rows   rows
	cache  *versionCache
	serial uint64
}

// newVersionReader returns a reader. No other reader of the cache may ever have the same serial number.
func newVersionReader(r rows, c *versionCache, serial uint64) *versionReader {
	return &versionReader{r, c, serial}
}

// maxCachedValue keeps one value from displacing many.
const maxCachedValue = 256 << 10

// cacheVersion caches a version with its value. The entry must never change afterwards.
func (r *versionReader) cacheVersion(e *entry) {
	if e.live() && len(e.value) <= maxCachedValue {
		r.cache.put(versionID{r.serial, e.at}, e, len(e.key)+len(e.value))
	}
}

// cached returns a version from the cache. The caller must not modify it.
func (r *versionReader) cached(at position) (*entry, bool) {
	return r.cache.get(versionID{r.serial, at})
}

// forgetVersion drops a version from the cache.
func (r *versionReader) forgetVersion(at position) { r.cache.delete(versionID{r.serial, at}) }

// readCurrent returns the content of a key's current row, or the zero meta.
func (r *versionReader) readCurrent(ctx context.Context, key []byte) (m meta, err error) {
	found, err := r.rows.get(ctx, atLeader, r.rows.currentKey(key))
	if err == nil && found[0].Version != 0 {
		m, _, err = decodeMeta(found[0].Value)
	}
	return m, err
}

// seek returns the newest version of a key at or below a revision. The entry is not live if there is none.
func (r *versionReader) seek(ctx context.Context, key []byte, rev int64) (e entry, err error) {
	e.key = key
	from, to := r.rows.versionKey(key, position{}), r.rows.versionKey(key, position{rev: rev + 1})
	for row, err := range r.rows.router.Scan(ctx, from, to, router.ScanOptions{Reverse: true, Limit: 1, ReadMode: nearby}) {
		if err != nil {
			return e, err
		}
		if e.meta, _, err = decodeMeta(row.Value); err != nil {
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

// loadValues sets the meta and the value of entries that have a key and a position. The entries must belong to the caller. It
// fails with errVersionMissing if the sweep has deleted one of the versions.
func (r *versionReader) loadValues(ctx context.Context, entries []*entry) error {
	var missing []*entry
	for _, e := range entries {
		if e.loaded {
			continue
		}
		if hit, ok := r.cached(e.at); ok {
			*e = *hit
		} else {
			missing = append(missing, e)
		}
	}
	many := len(missing) >= scanVersionsFrom
	if many && slices.IsSortedFunc(missing, func(a, b *entry) int { return bytes.Compare(a.key, b.key) }) {
		if err := r.scanVersions(ctx, missing); err != nil {
			return err
		}
	}
	// A version never changes, so the nearest replica may serve it however far behind it is. The leader has the rest.
	for _, mode := range []router.ReadMode{anyAge, atLeader} {
		if err := r.getVersions(ctx, mode, missing); err != nil {
			return err
		}
	}
	for _, e := range missing {
		if !e.loaded {
			return errVersionMissing
		}
		if err := r.loadChunks(ctx, e); err != nil {
			return err
		}
		if !many { // a list would displace the versions that are read often
			r.cacheVersion(&entry{key: bytes.Clone(e.key), value: bytes.Clone(e.value), meta: e.meta, loaded: true})
		}
	}
	return nil
}

func (r *versionReader) getVersions(ctx context.Context, mode router.ReadMode, entries []*entry) error {
	var wanted []*entry
	var keys [][]byte
	for _, e := range entries {
		if !e.loaded {
			wanted, keys = append(wanted, e), append(keys, r.rows.versionKey(e.key, e.at))
		}
	}
	if len(wanted) == 0 {
		return nil
	}
	found, err := r.rows.get(ctx, mode, keys...)
	for i := 0; err == nil && i < len(found); i++ {
		if found[i].Version != 0 {
			err = wanted[i].setVersion(found[i].Value)
		}
	}
	return err
}

// scanVersions reads the version rows from the first entry to the last, which costs far less for each row than single reads do.
// It gives up when most of the bytes are other versions, or when the replica lacks a version, and leaves the remaining entries
// unloaded.
func (r *versionReader) scanVersions(ctx context.Context, entries []*entry) error {
	const allowance = 64 << 10
	last := entries[len(entries)-1]
	wanted := r.rows.versionKey(entries[0].key, entries[0].at)
	waste := 0
	for row, err := range r.rows.scanIn(ctx, anyAge, wire.Span{Start: wanted, End: r.rows.versionKey(last.key, last.at.next())}, 0) {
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
		if err := entries[0].setVersion(row.Value); err != nil {
			return err
		}
		if entries = entries[1:]; len(entries) == 0 {
			return nil
		}
		wanted = r.rows.versionKey(entries[0].key, entries[0].at)
	}
	return nil
}

// loadChunks completes a value that takes several rows.
func (r *versionReader) loadChunks(ctx context.Context, e *entry) error {
	for n := 1; n < chunks(e.size); n++ {
		found, err := r.rows.get(ctx, nearby, r.rows.chunkKey(e.at, n))
		if err != nil {
			return err
		}
		e.value = append(slices.Clip(e.value), found[0].Value...)
	}
	if len(e.value) != int(e.size) {
		return errVersionMissing
	}
	return nil
}

// inParallel calls f for each entry, a few at a time, and returns the first error.
func inParallel(ctx context.Context, entries []*entry, f func(context.Context, *entry) error) error {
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

// existed reports whether the key of a current row existed at a revision. The row usually tells. Otherwise existed replaces e by
// the version at that revision.
func (r *versionReader) existed(ctx context.Context, e *entry, rev int64) (exists bool, err error) {
	switch {
	case e.at.rev <= rev:
		return e.live(), nil
	case e.create <= rev:
		return true, nil
	case e.first:
		return false, nil
	}
	*e, err = r.seek(ctx, e.key, rev)
	return e.live(), err
}

// resolve replaces the entries that describe a later version than rev.
func (r *versionReader) resolve(ctx context.Context, entries []*entry, rev int64) error {
	var later []*entry
	for _, e := range entries {
		if !e.loaded && e.at.rev > rev {
			later = append(later, e)
		}
	}
	return inParallel(ctx, later, func(ctx context.Context, e *entry) (err error) {
		if *e, err = r.seek(ctx, e.key, rev); err == nil && !e.live() {
			return errVersionMissing
		}
		return err
	})
}
