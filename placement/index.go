package placement

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"sync"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// The descriptor index is only a copy: the descriptors in the shards are authoritative (L3). The leader of the meta
// shard reads the index once (Epochs), compares it with the reports of the stores, and updates what is out of date
// (PutDescriptors).

// Epochs reads the whole index and returns the recorded epoch of each shard.
func (d *Directory) Epochs(ctx context.Context) (map[base.ShardID]base.Epoch, error) {
	lo, _ := tagSpan(tagIndex)
	out := make(map[base.ShardID]base.Epoch)
	for r, err := range d.indexRows(ctx, lo, 1024) {
		if err != nil {
			return nil, err
		}
		if e, ok := out[r.shard.Desc.Shard]; !ok || r.shard.Desc.Epoch.Newer(e) {
			out[r.shard.Desc.Shard] = r.shard.Desc.Epoch
		}
	}
	return out, nil
}

// indexRows iterates over the index from the key lo on, and reads page rows at a time. An error ends the iteration.
func (d *Directory) indexRows(ctx context.Context, lo []byte, page int) iter.Seq2[indexRow, error] {
	return func(yield func(indexRow, error) bool) {
		for _, hi := tagSpan(tagIndex); ; {
			rows, err := d.kv.Scan(ctx, lo, hi, page, false)
			if err != nil {
				yield(indexRow{}, fmt.Errorf("read the shard index: %w", err))
				return
			}
			for _, r := range rows {
				s, err := decodeShard(r.Value)
				if !yield(indexRow{r, s}, err) || err != nil {
					return
				}
			}
			if len(rows) < page {
				return
			}
			lo = append(bytes.Clone(rows[len(rows)-1].Key), 0)
		}
	}
}

// putAtOnce is the number of descriptors that are recorded at the same time. The meta shard can then put several into
// one log entry.
const putAtOnce = 16

// PutDescriptors records several descriptors at a time as PutDescriptor does. It calls done for each descriptor that
// the index now holds, or for which it holds a newer one. The error joins the errors of all others. done is called
// from any goroutine, one call at a time.
func (d *Directory) PutDescriptors(ctx context.Context, descs []*base.Descriptor, done func(*base.Descriptor)) error {
	var mu sync.Mutex
	var errs []error
	var wg sync.WaitGroup
	slots := make(chan struct{}, putAtOnce)
	for _, desc := range descs {
		slots <- struct{}{}
		wg.Go(func() {
			err := d.PutDescriptor(ctx, desc)
			mu.Lock()
			defer mu.Unlock()
			if err == nil || errors.Is(err, ErrStale) {
				done(desc)
			} else {
				errs = append(errs, err)
			}
			<-slots
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// Lookup returns up to limit index records. It begins at the shard that holds key and goes upwards. In reverse it
// begins at the shard that holds the largest key below key and goes downwards. The index may be out of date, so
// callers must check the result.
func (d *Directory) Lookup(ctx context.Context, key []byte, limit int, reverse bool) ([]Shard, error) {
	lo, hi := tagSpan(tagIndex)
	if limit < 1 {
		return nil, fmt.Errorf("look up key %.64x: the limit %d is not positive: %w", key, limit, ErrInvalid)
	}
	if !reverse {
		rows, err := d.kv.Scan(ctx, indexAbove(key), hi, limit, false)
		if err != nil {
			return nil, fmt.Errorf("look up key %.64x: %w", key, err)
		}
		return decodeRows(rows, decodeShard)
	}
	rows, err := d.kv.Scan(ctx, indexFrom(key), hi, 1, false)
	if err != nil {
		return nil, fmt.Errorf("look up key %.64x: %w", key, err)
	}
	top := hi
	if len(rows) > 0 {
		top = rows[0].Key
	}
	if limit > len(rows) {
		more, err := d.kv.Scan(ctx, lo, top, limit-len(rows), true)
		if err != nil {
			return nil, fmt.Errorf("look up key %.64x: %w", key, err)
		}
		rows = append(rows, more...)
	}
	return decodeRows(rows, decodeShard)
}

// ListShards returns a page of index records: first the meta shard, then the user shards in key order. after is the
// start key of the last shard on the previous page, or empty for the first page. next is the value of after for the
// following page, or nil at the end.
func (d *Directory) ListShards(ctx context.Context, after []byte, limit int) (page []Shard, next []byte, err error) {
	if limit < 1 {
		return nil, nil, fmt.Errorf("list shards: the limit %d is not positive: %w", limit, ErrInvalid)
	}
	if len(after) == 0 {
		meta, err := d.Lookup(ctx, base.SystemStart(), 1, false)
		if err != nil {
			return nil, nil, err
		}
		page = meta
		if len(page) == limit {
			return page, page[len(page)-1].Desc.Start, nil
		}
	}
	from := base.UserStart()
	if bytes.Compare(after, base.UserStart()) >= 0 && bytes.Compare(after, base.UserEnd()) < 0 {
		from = after
	}
	// Lookup also returns the shard that starts at after, which is left out, and one more shard shows whether another
	// page follows.
	rows, err := d.Lookup(ctx, from, limit-len(page)+2, false)
	if err != nil {
		return nil, nil, err
	}
	more := false
	for _, s := range rows {
		if bytes.Compare(s.Desc.Start, base.UserEnd()) >= 0 {
			break
		}
		if len(after) > 0 && bytes.Equal(from, after) && bytes.Compare(s.Desc.Start, after) <= 0 {
			continue
		}
		if len(page) == limit {
			more = true
			break
		}
		page = append(page, s)
	}
	if more {
		next = page[len(page)-1].Desc.Start
	}
	return page, next, nil
}

// Creating returns up to limit shards, in key order, that Init has not yet created on all their nodes.
func (d *Directory) Creating(ctx context.Context, limit int) (out []Shard, _ error) {
	lo, _ := tagSpan(tagIndex)
	for r, err := range d.indexRows(ctx, lo, 1024) {
		if err != nil {
			return nil, err
		}
		if len(out) >= limit {
			break
		}
		if r.shard.Creating {
			out = append(out, r.shard)
		}
	}
	return out, nil
}

// MarkCreated clears the creating flag of at most 512 shards. It leaves out shards that have changed since, and
// unknown ones.
func (d *Directory) MarkCreated(ctx context.Context, shards []*base.Descriptor) error {
	if len(shards) > 512 {
		return fmt.Errorf("cannot mark %d shards as created at once; the limit is 512: %w", len(shards), ErrInvalid)
	}
	return d.retry(ctx, "mark shards created", func() ([]wire.Sub, error) {
		var steps []wire.Sub
		for _, desc := range shards {
			key := indexKey(desc.End)
			s, ver, err := getRecord(ctx, d.kv, key, decodeShard)
			if err != nil {
				return nil, err
			}
			if ver == 0 || s.Desc.Shard != desc.Shard || !s.Creating {
				continue
			}
			s.Creating = false
			steps = append(steps, checkVersion(key, ver), wire.Sub{Code: wire.OpPut, Key: key, Value: s.appendTo(nil)})
		}
		return steps, nil
	})
}

// PutDescriptor records a descriptor if it is newer than all records whose ranges it overlaps, and removes those
// records. ErrStale means that one of them is not older and differs. Recording the same descriptor again changes
// nothing.
func (d *Directory) PutDescriptor(ctx context.Context, desc *base.Descriptor) error {
	if err := desc.Validate(); err != nil {
		return fmt.Errorf("record descriptor: %w: %w", err, ErrInvalid)
	}
	if len(desc.End) > maxIndexEnd {
		return fmt.Errorf("record descriptor %s: the end key has %d bytes, but the limit is %d: %w",
			desc.Shard, len(desc.End), maxIndexEnd, ErrInvalid)
	}
	return d.retry(ctx, "record descriptor "+desc.Shard.String(), func() ([]wire.Sub, error) {
		touched, same, err := d.overlapping(ctx, desc)
		if err != nil || same {
			return nil, err
		}
		var steps []wire.Sub
		put := wire.Sub{Code: wire.OpPut, Key: indexKey(desc.End)}
		creating, replaced := false, false
		for _, t := range touched {
			steps = append(steps, checkVersion(t.row.Key, t.row.Version))
			creating = creating || t.shard.Creating && t.shard.Desc.Shard == desc.Shard
			if bytes.Equal(t.row.Key, put.Key) {
				replaced = true
			} else {
				steps = append(steps, wire.Sub{Code: wire.OpDelete, Key: t.row.Key})
			}
		}
		if !replaced {
			steps = append(steps, checkVersion(put.Key, 0))
		}
		put.Value = (&Shard{Desc: desc, Creating: creating}).appendTo(nil)
		return append(steps, put), nil
	})
}

type indexRow struct {
	row   Row
	shard Shard
}

// overlapping returns the records whose ranges overlap that of desc. same means that desc itself is already recorded.
func (d *Directory) overlapping(ctx context.Context, desc *base.Descriptor) (out []indexRow, same bool, err error) {
	for r, err := range d.indexRows(ctx, indexAbove(desc.Start), 16) {
		switch s := r.shard; {
		case err != nil:
			return nil, false, err
		case !s.Desc.Overlaps(desc):
			return out, false, nil
		case bytes.Equal(s.Desc.Append(nil), desc.Append(nil)):
			return nil, true, nil
		case s.Desc.Shard == desc.Shard && !desc.Epoch.Newer(s.Desc.Epoch),
			s.Desc.Shard != desc.Shard && desc.Epoch.Version <= s.Desc.Epoch.Version:
			return nil, false, fmt.Errorf("epoch %s is older than that of the indexed shard %s: %w", desc.Epoch, s.Desc, ErrStale)
		}
		out = append(out, r)
	}
	return out, false, nil
}
