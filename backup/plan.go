package backup

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"path"
	"slices"
	"time"
)

// Inventory checks that objects are present with their sizes, and that their keys are in the key file. It reads no rows.
// The objects must have been written before its first use.
type Inventory struct {
	storage Storage
	sizes   map[string]map[string]int64 // by folder and name
	certain map[string]bool             // the folders whose listings are confirmed
	names   int                         // in sizes
	pages   int                         // of all listings so far
}

const (
	// maxNames bounds the memory of an Inventory to about 10 MB and one listing. Callers visit the objects of a folder together.
	maxNames = 100_000
	// pageNames is how many names S3 lists for one request.
	pageNames = 1000
	// briefCheck is well below the time for which a client waits for the first report of a restore.
	briefCheck = 10 * time.Second
)

// NewInventory returns the Inventory of a location that Open has returned.
func NewInventory(s Storage) *Inventory {
	return &Inventory{storage: s, sizes: make(map[string]map[string]int64), certain: make(map[string]bool)}
}

// Listings returns about how many requests the checks so far have made.
func (v *Inventory) Listings() int { return v.pages }

func (v *Inventory) list(ctx context.Context, s Storage, dir string) error {
	entries, err := s.List(ctx, dir)
	if v.names > maxNames {
		v.names = 0
		clear(v.sizes)
		clear(v.certain)
	}
	v.names, v.pages = v.names+len(entries), v.pages+1+len(entries)/pageNames
	v.sizes[dir], v.certain[dir] = make(map[string]int64, len(entries)), s == v.storage && err == nil
	for _, e := range entries {
		v.sizes[dir][e.Name] = e.Size
	}
	return err
}

func (v *Inventory) check(ctx context.Context, o Object, keyID string) error {
	if keyID != "" {
		if _, err := findKey(v.storage.(*encrypted).ring, keyID, o.Path); err != nil {
			return err
		}
	}
	dir := path.Dir(o.Path)
	present := func() bool {
		size, found := v.sizes[dir][path.Base(o.Path)]
		if keyID != "" {
			size = contentSize(size)
		}
		return found && size == o.Size
	}
	if present() {
		return nil
	}
	for _, s := range []Storage{unconfirmed(v.storage), v.storage} { // B5
		if v.certain[dir] {
			break
		}
		if err := v.list(ctx, s, dir); err != nil || present() {
			return err
		}
	}
	return damaged(o.Path, "it is missing, or does not have %d bytes", o.Size)
}

// CheckRows checks what a restore of a span reads of a backup.
func (v *Inventory) CheckRows(ctx context.Context, m *Manifest, span Span) error {
	wanted := func(f File, o Object) bool { return f.Overlaps(span) && o != f.Sums }
	return v.checkShards(ctx, m.ShardsIn(ctx, v.storage, span), m.KeyID, wanted, func(_ int, err error) error { return err })
}

// checkRowsBriefly is CheckRows for all keys, for a caller that somebody waits for. It gives up a large backup with errTimeIsUp.
func checkRowsBriefly(ctx context.Context, s Storage, m *Manifest) error {
	if m.IsIndexed() {
		var cancel func()
		ctx, cancel = context.WithTimeoutCause(ctx, briefCheck, errTimeIsUp)
		defer cancel()
	}
	err := NewInventory(s).CheckRows(ctx, m, Span{})
	if err != nil && ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

// checkShards checks the wanted objects of some shards. It passes each error to failed with the position of the shard, and ends if
// that returns an error.
//
// The folders of single shards are listed several at a time, and then forgotten. The objects outside them come last and in the order
// of their names, so that each of their folders is listed once.
func (v *Inventory) checkShards(
	ctx context.Context, shards iter.Seq2[Shard, error], keyID string, wanted func(File, Object) bool, failed func(shard int, _ error) error,
) error {
	type result struct {
		outside []Object
		pages   int
		err     error
	}
	checkShard := func(sh Shard) (r result, _ error) {
		own := NewInventory(v.storage)
		files, err := sh.readFiles(ctx, v.storage, keyID)
		for _, f := range files {
			for _, o := range f.objects() {
				switch {
				case !wanted(f, o):
				case !o.inShardFolder():
					r.outside = append(r.outside, o)
				case err == nil:
					err = own.check(ctx, o, keyID)
				}
			}
		}
		r.pages, r.err = own.pages+len(sh.Lists), err
		return r, nil
	}
	type objectOf struct {
		Object
		shard int
	}
	var outside []objectOf
	position := -1
	err := readInBatches(ctx, requestsAtOnce, shards, checkShard, func(_ Shard, r result) error {
		position++
		v.pages += r.pages
		if r.err != nil {
			return failed(position, r.err)
		}
		for _, o := range r.outside {
			outside = append(outside, objectOf{o, position})
		}
		return nil
	})
	if err != nil {
		return err
	}
	slices.SortFunc(outside, func(a, b objectOf) int { return cmp.Compare(a.Path, b.Path) })
	return each(outside, func(o objectOf) error {
		if err := v.check(ctx, o.Object, keyID); err != nil {
			return failed(o.shard, err)
		}
		return nil
	})
}

// Present returns those of the shards whose objects are all there. s comes from Open or WithKey.
func Present(ctx context.Context, s Storage, shards []Shard) (present []Shard, _ error) {
	lost := make(map[int]bool)
	v := NewInventory(WithKey(s, "")) // it needs the stored sizes
	err := v.checkShards(ctx, listed(shards), s.(*encrypted).keyID, func(File, Object) bool { return true }, func(shard int, err error) error {
		if !errors.Is(err, ErrDamaged) {
			return err
		}
		lost[shard] = true
		return nil
	})
	if err != nil {
		return nil, err
	}
	for i, sh := range shards {
		if !lost[i] {
			present = append(present, sh)
		}
	}
	return present, nil
}

// CheckChanges checks files of an archive.
func (v *Inventory) CheckChanges(ctx context.Context, files ...ChangeFile) error {
	for _, f := range files {
		if err := v.check(ctx, f.Object, f.KeyID); err != nil {
			return err
		}
	}
	return nil
}

// EachFile passes to visit exactly the files that a restore replays, in order. It checks that their indexes lead to the point. They
// are not kept, because there may be millions, but the point's hash fixes all of them.
func (s *PointSource) EachFile(ctx context.Context, storage Storage, visit func(ChangeFile) error) error {
	chain := s.Chain()
	err := chain.Follow(ctx, storage, s.Last.Number, func(r *Round) error {
		for _, f := range r.filesFrom(s.Last.Number) {
			if err := visit(f); err != nil {
				return err
			}
		}
		return nil
	})
	return cmp.Or(err, chain.EndsWith(s.Last))
}

// EndsWith fails unless the chain has reached exactly this round.
func (c *Chain) EndsWith(r *Round) error {
	if c.SHA256 != r.SHA256 {
		return damaged(r.Timeline.roundName(r.Number), "the rounds before it do not lead to it")
	}
	return nil
}
