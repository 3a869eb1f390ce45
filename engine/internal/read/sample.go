package read

import (
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/pebbleinternals"
)

// NewSample is NewPage for a reader that only looks at the sizes of rows. It does not count as a scan, so it causes no flush or repack.
func (r *Reader) NewSample(lo, hi []byte, reverse bool, w Work) (*Iter, error) {
	return r.newSample(lo, hi, reverse, w, false)
}

// NewUnflushed is a forward NewSample of the rows in memtables.
func (r *Reader) NewUnflushed(lo, hi []byte, w Work) (*Iter, error) {
	return r.newSample(lo, hi, false, w, true)
}

func (r *Reader) newSample(lo, hi []byte, reverse bool, w Work, unflushed bool) (*Iter, error) {
	i := r.iters.Get().(*Iter)
	i.reverse, i.err, i.paged = reverse, nil, true
	if unflushed {
		i.opts.PointKeyFilters = pebbleinternals.WithoutTables()
	}
	if err := i.openPage(lo, hi); err != nil {
		r.iters.Put(i)
		return nil, err
	}
	i.work.current = false
	i.allow(w)
	if reverse {
		i.at(i.it.SeekLTWithLimit(hi, i.work.limit[:]))
	} else {
		i.at(i.it.SeekGEWithLimit(lo, i.work.limit[:]))
	}
	return i, nil
}

// Size returns the bytes of the row's user key and value, including its expiry, without fetching the value. read is how many bytes of a
// table or memtable the iterator has passed for the row, which leaves out a value in a blob file.
func (i *Iter) Size() (size, read int) {
	key, value := len(i.it.Key())-1, i.it.LazyValue()
	size = key + max(value.Len()-layout.ValueHeaderLen, 0)
	if value.Fetcher != nil {
		return size, key
	}
	return size, size
}
