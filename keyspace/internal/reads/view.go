package reads

import (
	"bytes"
	"context"
	"math"
	"slices"

	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/internal/counts"
	"github.com/shardd/shardd/keyspace/internal/versions"
	"github.com/shardd/shardd/keyspace/rows"
)

// Keys is where a RevisionView finds the keys of a keyspace.
type Keys struct {
	Rows     rows.Tables
	Versions *versions.Reader
	Memory   *budget.Account
}

// Group is the writes that a sequencer is evaluating.
type Group interface {
	// Revision and Compacted describe the keyspace with the changes so far. Steps counts those of the present request.
	Revision() int64
	Compacted() int64
	Steps() int
	// EntryOf returns the group's last change of a key up to a revision, or nil. EntriesIn returns those of a range, in key order.
	EntryOf(key []byte, rev int64) *rows.Entry
	EntriesIn(keys rows.KeyRange, rev int64) []*rows.Entry
	// StoredMeta returns the content of a key's current row before the group.
	StoredMeta(ctx context.Context, key []byte) (rows.Meta, error)

	// AdmitPut returns an error unless the keyspace has room for a put, and has its lease.
	AdmitPut(ctx context.Context, lease int64) error
	// Put and Delete add a change. prev is the present version of the key.
	Put(key, value []byte, lease int64, prev rows.Meta)
	Delete(key []byte, prev rows.Meta)
}

// NewRevisionView returns the view of a group that follows a head. The request's results stay in its reservation.
func NewRevisionView(from *Keys, h *rows.Head, g Group, memory *budget.Reservation) *RevisionView {
	return &RevisionView{from: from, head: h, group: g, memory: memory}
}

// RevisionView reads the keys of a keyspace at any revision up to that of its head. A reader's view consists of rows alone. The view of
// the sequencer also has the changes of the group that is being evaluated.
type RevisionView struct {
	from   *Keys
	k      *Reader     // nil for the sequencer
	head   *rows.Head  // that the rows have reached
	group  Group       // nil for a reader
	known  *rows.Entry // a current row that was read after the head, possibly with its value; nil if there is none
	memory *budget.Reservation
	// oldest is the oldest revision at which the view has relied on the absence of a row, or 0. The purge may have deleted that
	// row, so the result holds only if the purge has not passed this revision by the end of the read.
	oldest int64
}

// revision returns the present revision.
func (v *RevisionView) revision() int64 {
	if v.group != nil {
		return v.group.Revision()
	}
	return v.head.Revision
}

// compacted returns the oldest revision that may be read.
func (v *RevisionView) compacted() int64 {
	if v.group != nil {
		return v.group.Compacted()
	}
	return v.head.Compacted
}

func (v *RevisionView) reliesOn(rev int64) {
	if v.oldest == 0 || rev < v.oldest {
		v.oldest = rev
	}
}

// each calls visit in key order with the keys of a range that exist at a revision, until visit returns false. It reads no values.
// If a key has changed since the revision, its entry may describe the later version, and resolve corrects that. The key of an
// entry is valid only during the call of visit. If the caller expects to stop after some keys, it passes their number, and else 0.
func (v *RevisionView) each(ctx context.Context, keys rows.KeyRange, rev int64, expected int, visit func(*rows.Entry) bool) error {
	stored := min(rev, v.head.Revision)
	if keys.Single() {
		e, err := v.One(ctx, keys.Key, rev)
		if err == nil && e.Live() {
			visit(&e)
		}
		return err
	}
	if takesTurns(ctx) {
		v.memory.SetScanning(true)
	}
	v.reliesOn(stored)
	var newer []*rows.Entry
	if v.group != nil {
		newer = v.group.EntriesIn(keys, rev)
	}
	// visitNewer visits the group's entries up to a key, or all of them for nil. It reports whether the key was among them.
	stopped := false
	visitNewer := func(upTo []byte) (found bool) {
		for ; !stopped && len(newer) > 0 && (upTo == nil || bytes.Compare(newer[0].Key, upTo) <= 0); newer = newer[1:] {
			found = bytes.Equal(newer[0].Key, upTo)
			stopped = newer[0].Live() && !visit(newer[0])
		}
		return found
	}
	var e rows.Entry
	for row, err := range v.from.Rows.ScanAbout(ctx, v.from.Rows.CurrentSpan(keys), expected) {
		if err != nil {
			return err
		}
		e = rows.Entry{Key: v.from.Rows.Suffix(row.Key)}
		if replaced := visitNewer(e.Key); stopped {
			return nil
		} else if replaced {
			continue
		}
		if e.Meta, _, err = rows.DecodeMeta(row.Value); err != nil {
			return err
		}
		if exists, err := v.from.Versions.Existed(ctx, &e, stored); err != nil || exists && !visit(&e) {
			return err
		}
	}
	visitNewer(nil)
	return nil
}

// One returns the version of a key at a revision, possibly without its value. The entry is not live if the key did not exist.
func (v *RevisionView) One(ctx context.Context, key []byte, rev int64) (e rows.Entry, err error) {
	if v.group != nil {
		if newer := v.group.EntryOf(key, rev); newer != nil {
			return *newer, nil
		}
	}
	if !rows.KeyFits(key) {
		return rows.Entry{}, nil
	}
	e.Key = key
	switch {
	case v.group != nil:
		e.Meta, err = v.group.StoredMeta(ctx, key)
	case v.known != nil && bytes.Equal(v.known.Key, key):
		e = *v.known
	default:
		e.Meta, err = v.from.Versions.ReadCurrent(ctx, key)
	}
	stored := min(rev, v.head.Revision)
	if err == nil && e.At.Rev > stored {
		v.reliesOn(stored) // the shards may be purged in any order, so an older version may outlast the wanted one
		e, err = v.from.Versions.Seek(ctx, key, stored)
	}
	if !e.Live() {
		v.reliesOn(stored)
	}
	return e, err
}

// collect returns the first keys of a range at a revision, without their values. A limit of 0 means all. If total is set, it
// receives the number of keys in the whole range.
func (v *RevisionView) collect(ctx context.Context, keys rows.KeyRange, rev, limit int64, total *int64) (entries []*rows.Entry, err error) {
	var count int64
	var refusal error
	// The sequencer counts by reading on, because no index has the changes of its group.
	readsOn := total != nil && v.group != nil
	expected := 0
	if !readsOn {
		expected = int(min(limit, math.MaxInt32))
	}
	err = v.each(ctx, keys, rev, expected, func(e *rows.Entry) bool {
		if count++; limit == 0 || count <= limit {
			own := *e
			own.Key = bytes.Clone(e.Key)
			entries = append(entries, &own)
			refusal = v.memory.Take(v.from.Memory, len(e.Key)+budget.ItemOverhead)
		}
		return refusal == nil && (limit == 0 || count < limit || readsOn)
	})
	if err == nil && refusal == nil && total != nil && !readsOn && limit > 0 && count == limit && !keys.Single() {
		count, err = v.countPage(ctx, keys, rev, entries)
	}
	if err != nil {
		return nil, err
	} else if refusal != nil {
		return nil, refusal
	}
	if total != nil {
		*total = count
	}
	return entries, v.from.Versions.Resolve(ctx, entries, min(rev, v.head.Revision))
}

// countPage returns the number of keys in a range whose first keys have been read.
func (v *RevisionView) countPage(ctx context.Context, keys rows.KeyRange, rev int64, first []*rows.Entry) (int64, error) {
	known, remembered := v.k.pages.Before(keys, rev)
	switch next, ok := bytes.CutPrefix(keys.Key, known.Keys.Key); {
	case !remembered:
	case ok && len(next) == 0:
		return known.Count, nil
	case ok && string(next) == "\x00": // the usual start of the next page
		return known.Count - 1, nil
	case rev < v.head.Revision: // the index may not reach back so far
		skipped, err := v.count(ctx, rows.KeyRange{Key: known.Keys.Key, End: keys.Key}, rev)
		return known.Count - skipped, err
	}
	rest, err := v.count(ctx, rows.KeyRange{Key: slices.Concat(first[len(first)-1].Key, []byte{0}), End: keys.End}, rev)
	return int64(len(first)) + rest, err
}

// count returns the number of keys in a range at a revision.
func (v *RevisionView) count(ctx context.Context, keys rows.KeyRange, rev int64) (n int64, err error) {
	each := func(keys rows.KeyRange, limit int, visit func([]byte)) error {
		visited := 0
		return v.each(ctx, keys, rev, limit, func(e *rows.Entry) bool {
			visit(e.Key)
			visited++
			return visited != limit
		})
	}
	if v.group != nil || keys.Single() {
		err = each(keys, 0, func([]byte) { n++ })
		return n, err
	}
	k, cache := v.k, v.k.cfg.Counts
	index, ok := cache.Get(k.cfg.Serial)
	if !ok {
		index = counts.NewIndex(k.cfg.CountBytes)
		cache.Put(k.cfg.Serial, index, 0)
	}
	n, err = index.Count(ctx, counts.Source{Rows: k.cfg.Rows, Head: k.Head, Each: each}, keys, rev)
	cache.Put(k.cfg.Serial, index, index.Bytes())
	return n, err
}

// MaxReplyBytes bounds the response to a write. It leaves room for the other replies in a message between two nodes.
const MaxReplyBytes = rpc.MaxMessageSize - 512<<10

var errTooManyValues = budget.TooLarge("an operation of a write may read at most %d MiB of values: read the "+
	"keys in a separate request, or delete them without prev_kv", MaxReplyBytes>>20)

// load reserves memory for the values of entries, and reads them. The entries must belong to the caller.
func (v *RevisionView) load(ctx context.Context, entries []*rows.Entry) error {
	size := 0
	for _, e := range entries {
		size += int(e.Size)
	}
	if v.group != nil && size > MaxReplyBytes { // all writes would wait while the sequencer reads them
		return errTooManyValues
	}
	if err := v.memory.Take(v.from.Memory, size); err != nil {
		return err
	}
	return v.from.Versions.LoadResponse(ctx, entries)
}
