package backup

import (
	"cmp"
	"context"
	"errors"
	"path"
	"slices"
)

// Inventory checks that objects are present with their sizes, and that their keys are in the key file. It reads only listings.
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
)

// NewInventory returns the Inventory of a location that Open has returned.
func NewInventory(s Storage) *Inventory {
	return &Inventory{storage: s, sizes: make(map[string]map[string]int64), certain: make(map[string]bool)}
}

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

// CheckRows checks what a restore reads of some files of a backup.
func (v *Inventory) CheckRows(ctx context.Context, files []File, keyID string) error {
	return v.checkFiles(ctx, files, keyID, false)
}

func (v *Inventory) checkFiles(ctx context.Context, files []File, keyID string, withSums bool) error {
	var objects []Object
	for _, f := range files {
		objects = append(objects, slices.DeleteFunc(f.objects(), func(o Object) bool { return o == f.Sums && !withSums })...)
	}
	slices.SortFunc(objects, func(a, b Object) int { return cmp.Compare(a.Path, b.Path) })
	for _, o := range objects {
		if err := v.check(ctx, o, keyID); err != nil {
			return err
		}
	}
	return nil
}

// Present returns those of the shards whose objects are all there. s comes from Open or WithKey.
func Present(ctx context.Context, s Storage, shards []Shard) (present []Shard, _ error) {
	v := NewInventory(WithKey(s, "")) // it needs the stored sizes
	for _, sh := range shards {
		if err := v.checkFiles(ctx, sh.Files, s.(*encrypted).keyID, true); err == nil {
			present = append(present, sh)
		} else if !errors.Is(err, ErrDamaged) {
			return nil, err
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
