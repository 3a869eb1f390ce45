package read

import (
	"bytes"
	"fmt"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
)

// Seeker reads many rows from one state of the database, most cheaply in ascending order. It keeps tables and blob files open between
// its calls, and bypasses the row cache. It belongs to one goroutine.
type Seeker struct{ iter *Iter }

// NewSeeker returns a Seeker for keys within [lo, hi). The caller has to Close it.
func (r *Reader) NewSeeker(lo, hi []byte) (Seeker, error) {
	it, err := r.db.NewIter(&pebble.IterOptions{LowerBound: lo, UpperBound: hi})
	if err != nil {
		return Seeker{}, fmt.Errorf("view of [%x, %x): %w", lo, hi, storeerr.FromPebble(err))
	}
	i := r.iters.Get().(*Iter)
	i.it = it
	return Seeker{i}, nil
}

// Get reads one row. The value is valid until the next call. After a failure, all further calls fail too.
func (s Seeker) Get(key []byte) (h layout.ValueHeader, value []byte, found bool, err error) {
	i := s.iter
	if err := i.Err(); err != nil {
		return h, nil, false, err
	}
	i.set(i.it.SeekPrefixGE(key))
	if !i.Valid() || !bytes.Equal(i.Key(), key) {
		return h, nil, false, i.Err()
	}
	i.decode()
	return i.header, i.value, i.err == nil, i.err
}

// Close releases the files, and returns the first failure of a read.
func (s Seeker) Close() error { return s.iter.Close() }
