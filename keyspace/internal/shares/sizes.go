package shares

import (
	"bytes"
	"context"
	"slices"

	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/users"
)

// pageRows is how many keys one call of Sizes.CountMore reads.
const pageRows = 4096

// Sizes adds up the live keys of a keyspace for each range in which the same users may write. It reads the keys a page at a time, and
// follows the changes of those that it has read. Until it has read all, its sums are too low.
type Sizes struct {
	starts   [][]byte // of the ranges, in order; the first is empty
	bytes    []int64  // for each range
	total    int64
	next     []byte // the keys below it are counted
	complete bool
}

// NewSizes returns Sizes for the users of a table, and has counted nothing yet.
func NewSizes(t *users.Table) *Sizes {
	starts := append(t.PermissionBounds(), nil)
	slices.SortFunc(starts, bytes.Compare)
	starts = slices.CompactFunc(starts, bytes.Equal)
	return &Sizes{starts: starts, bytes: make([]int64, len(starts))}
}

// CountMore reads the next page of keys. The rows must have exactly the changes that were committed before, and passed to Apply.
func (s *Sizes) CountMore(ctx context.Context, r rows.Tables) error {
	if s.complete {
		return nil
	}
	read := 0
	for row, err := range r.Scan(ctx, r.CurrentSpan(rows.KeyRange{Key: s.next, End: []byte{0}}), pageRows) {
		if err != nil {
			return err
		}
		m, _, err := rows.DecodeMeta(row.Value)
		if err != nil {
			return err
		}
		key := r.Suffix(row.Key)
		if m.Live() {
			s.add(key, rows.StoredSize(key, m.Size))
		}
		s.next = append(append(s.next[:0], key...), 0)
		read++
	}
	s.complete = read < pageRows
	return nil
}

// Apply takes committed changes.
func (s *Sizes) Apply(changes []*rows.Change) {
	for _, c := range changes {
		if s.complete || bytes.Compare(c.Key, s.next) < 0 {
			s.add(c.Key, Growth(c))
		}
	}
}

func (s *Sizes) add(key []byte, n int64) {
	i, found := slices.BinarySearchFunc(s.starts, key, bytes.Compare)
	if !found {
		i--
	}
	s.bytes[i] += n
	s.total += n
}

// Total returns the size of all live keys.
func (s *Sizes) Total() int64 { return s.total }

// Of returns the size of the live keys that a user may write.
func (s *Sizes) Of(u *users.User) (size int64) {
	for i, start := range s.starts {
		if _, permitted := u.Reach(users.Write, start); permitted {
			size += s.bytes[i]
		}
	}
	return size
}

// Growth returns how much changes add to the size of the live keys. It is negative if they free more than they add.
func Growth(changes ...*rows.Change) (n int64) {
	for _, c := range changes {
		if c.Live() {
			n += rows.StoredSize(c.Key, c.Size)
		}
		if c.PrevAt.Rev != 0 {
			n -= rows.StoredSize(c.Key, c.PrevSize)
		}
	}
	return n
}
