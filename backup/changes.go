package backup

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"fmt"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

// A change file has the blocks of a row file, but its rows are changes in the order in which they were applied:
//
//	put             a row with a version
//	deletion        version 0, expiry 0
//	range deletion  version 0, expiry 1; the key and the value are the bounds
//
// An image has the same rows: each page is a range deletion and puts. Only the file's name tells an image from a log of changes.
// In an archive that 0.5.0 or an earlier release has written, both have the same kind of name.

const logSuffix, imageSuffix = ".log.changes", ".image.changes"

// changeOverhead is about the memory that a replay needs for a change, beside its key and value.
const changeOverhead = 128

// ChangeFile is a file of an archive. Its span contains the keys of all its changes.
type ChangeFile struct {
	Object
	Span
	KeyID      string `json:"key_id,omitempty"`
	Changes    int64  `json:"changes"`
	Bytes      int64  `json:"bytes"` // of keys and values
	MaxVersion uint64 `json:"max_version,string"`
	Keyspaces  bool   `json:"keyspaces,omitempty"` // some changes are below base.KeyspaceRoot
}

// Memory estimates what a replay of the file needs. A file ends when that reaches FileBytes.
func (f *ChangeFile) Memory() int64 { return f.Bytes + f.Changes*changeOverhead }

// ChangeWriter stores changes in files of a round. It is not safe for concurrent use, and is useless after an error.
// After a Flush, it may be given other fields, and then reuses its buffers.
type ChangeWriter struct {
	Storage  Storage // from Open
	KeyID    string
	Timeline Timeline
	Round    uint64
	Image    bool // the changes are rows that stand for lost changes

	enc    encoder
	sealed []byte
	file   ChangeFile
	hull   wire.Span
	files  []ChangeFile
}

// Add appends a Put, Delete or DeleteRange of routing keys in the user space.
func (w *ChangeWriter) Add(ctx context.Context, e *feed.Event) error {
	row, last := Row{Key: e.Key[1:]}, e.Key
	switch e.Kind {
	case feed.Put:
		row.Value, row.Version, row.Expiry = e.Value, e.Version, e.Expiry
	case feed.DeleteRange:
		row.Value, row.Expiry, last = e.Value[1:], 1, e.Value
	}
	w.enc.add(row)
	f := &w.file
	if f.Changes == 0 || bytes.Compare(e.Key, w.hull.Start) < 0 {
		w.hull.Start = append(w.hull.Start[:0], e.Key...)
	}
	if f.Changes == 0 || bytes.Compare(last, w.hull.End) > 0 {
		w.hull.End = append(w.hull.End[:0], last...)
	}
	f.Changes, f.Bytes, f.MaxVersion = f.Changes+1, f.Bytes+int64(len(row.Key)+len(row.Value)), max(f.MaxVersion, row.Version)
	f.Keyspaces = f.Keyspaces || bytes.HasPrefix(row.Key, []byte(base.KeyspaceRoot)) ||
		e.IsRange() && wire.Span{Start: e.Key, End: e.Value}.MeetsKeyspaceRoot()
	if f.Memory() < FileBytes {
		return nil
	}
	return w.store(ctx)
}

func (w *ChangeWriter) store(ctx context.Context) error {
	f := w.file
	if f.Changes == 0 {
		return nil
	}
	suffix := logSuffix
	if w.Image {
		suffix = imageSuffix
	}
	f.Object, f.KeyID = w.enc.finish(w.Timeline.newDataName(w.Round, suffix)), w.KeyID
	if f.Start = bytes.Clone(w.hull.Start[1:]); !bytes.Equal(w.hull.End, base.UserEnd()) {
		f.End = wire.SpanOf(w.hull.End[1:]).End
	}
	if err := withKey(w.Storage, w.KeyID).putThrough(ctx, &w.sealed, f.Path, w.enc.out); err != nil {
		w.files = append(w.files, f) // it may have arrived, so Discard must know it
		return err
	}
	w.enc.reset()
	w.file, w.files = ChangeFile{}, append(w.files, f)
	return nil
}

// Flush stores what is left, and returns the files since the last Flush, in order.
func (w *ChangeWriter) Flush(ctx context.Context) ([]ChangeFile, error) {
	if err := w.store(ctx); err != nil {
		return nil, err
	}
	files := w.files
	w.files = nil
	return files, nil
}

// Discard tries to delete the files since the last successful Flush. What is left goes with its round.
func (w *ChangeWriter) Discard(ctx context.Context) {
	for _, f := range w.files {
		if w.Storage.Delete(ctx, f.Path) != nil {
			return
		}
	}
}

// Probe checks that this node can write the files of a round.
func Probe(ctx context.Context, s Storage, t Timeline, round uint64) error {
	name := t.newDataName(round, ".probe")
	err := s.(*encrypted).Storage.Put(ctx, name, make([]byte, 4<<10)) // zeros need no key, and fill several packets
	if err == nil {
		_ = s.Delete(ctx, name) // else it goes with its round
	}
	return err
}

func (t Timeline) newDataName(round uint64, suffix string) string {
	return fmt.Sprintf("%s/%d-%s%s", t.groupDir(dataDir, round), round, rand.Text()[:16], suffix)
}

// ReadChanges passes the changes of a file to visit, with routing keys. An event is valid during the call. s comes from Open. Only
// a nil result proves that these were the right changes, and all of them.
func ReadChanges(ctx context.Context, s Storage, f ChangeFile, visit func(*feed.Event) error) error {
	d := openObject(ctx, WithKey(s, f.KeyID), f.Object)
	defer d.close()
	var e feed.Event
	for key := base.UserKey(nil); d.valid && ctx.Err() == nil; d.next() {
		r := d.row
		key = append(key[:1], r.Key...)
		switch {
		case r.Version != 0:
			e = feed.Event{Kind: feed.Put, Key: key, Value: r.Value, Version: r.Version, Expiry: r.Expiry}
		case r.Expiry == 0:
			e = feed.Event{Kind: feed.Delete, Key: key}
		default:
			e = feed.Event{Kind: feed.DeleteRange, Key: key, Value: wire.UserSpan(nil, r.Value).End}
		}
		if err := visit(&e); err != nil {
			return err
		}
	}
	return cmp.Or(ctx.Err(), d.err)
}

// Bound returns a bound that an operation may carry, and that divides the valid routing keys where key does.
func Bound(key []byte) []byte {
	if len(key) > 1+base.MaxKeySize {
		return base.PrefixEnd(key[:1+base.MaxKeySize])
	}
	return key
}
