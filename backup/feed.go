package backup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

// Extent is the part of a timeline that a cluster has written, according to its catalog. The location may have later rounds, from a
// copy of the cluster or from its original.
type Extent struct {
	URL      string
	Timeline Timeline
	Last     uint64 // the last round that is stored; 0 before the first
	Ended    string // why no round follows

	// These are zero once the timeline has ended.
	Span    Span
	HasBase bool
	Overdue error // set if the next restore point should have come long ago
}

// Cursor is the position of a feed of some keys.
//
// A feed must outlast its node, and its consumer may be away for days. So nobody but the consumer stores anything. This works because
// no object of an archive ever changes, and a feed sends the objects in a fixed order, which is that of a restore:
//
//	reset, rows of the base │ round 8 │ round 9, overlay, mark │ round 10 │ round 11, overlay, mark │ ...
//
// The round, the file and the number of events that were sent of that file thus name a position at any node. A feed can resume in
// the middle of a huge round or base, and repeats nothing. Only the files and events of the feed's keys count, so the text of a cursor
// is valid only for those keys.
//
// The base was read at some time between its start round and the round that has named it. Until that later round, the rows are ahead
// of some changes and behind others, so no mark is sent. A restore has the same rule (H7).
//
// An overlay has the committed transactions that were not yet resolved into rows. A mark needs it, or it would have half of a
// transaction (H1). Those changes come again in a later round, which is harmless, because their keys have been locked in between.
type Cursor struct {
	Chain             // the last round that was sent completely
	FirstPoint uint64 // the round that has named the base, or 0 if the feed has begun without rows
	InBase     bool   // File and Events refer to the base, and not to the next round

	File, Events uint64
}

// CursorAfter returns the position of a feed that has sent a restore point.
func CursorAfter(r *Round) Cursor {
	return Cursor{Chain: Chain{Timeline: r.Timeline, Round: r.Number, SHA256: r.SHA256, Encrypted: r.KeyID != ""}}
}

// CursorBefore returns the position of a feed that has yet to send the base of a restore point.
func CursorBefore(s *PointSource) Cursor {
	return Cursor{Chain: s.Chain(), FirstPoint: s.Base.Named.Round, InBase: true}
}

// The flags in the text of a cursor.
const (
	cursorInBase = 1 << iota
	cursorEncrypted
)

// Text encodes the cursor of a feed of some keys. The result needs no escapes in a URL, in JSON or in a shell.
func (c Cursor) Text(keys Span) string {
	flags := 0
	if c.InBase {
		flags |= cursorInBase
	}
	if c.Encrypted {
		flags |= cursorEncrypted
	}
	text := fmt.Sprintf("%s-%d-%d-%d-%d-%d-h%s", c.Timeline, c.Round, c.File, c.Events, c.FirstPoint, flags, c.SHA256)
	return fmt.Sprintf("%s-%08x", text, crc(fmt.Appendf(nil, "%s %x %x", text, []byte(keys.Start), []byte(keys.End))))
}

// ParseCursor reads the result of Text for the same keys.
func ParseCursor(text string, keys Span) (c Cursor, _ error) {
	text = strings.TrimSpace(text)
	var flags int
	_, err := fmt.Sscanf(strings.ReplaceAll(text, "-", " "), "%x %d %d %d %d %d %s",
		(*uint64)(&c.Timeline), &c.Round, &c.File, &c.Events, &c.FirstPoint, &flags, &c.SHA256)
	c.SHA256, c.InBase, c.Encrypted = strings.TrimPrefix(c.SHA256, "h"), flags&cursorInBase != 0, flags&cursorEncrypted != 0
	if err != nil || c.Timeline == 0 || c.Text(keys) != text {
		return Cursor{}, errors.New("the cursor is damaged, or is not that of a feed of this range: pass it unchanged, with its original range")
	}
	return c, nil
}

// Marks reports whether a mark follows a round.
func (c Cursor) Marks(r *Round) bool { return r.Point().Round == r.Number && r.Number >= c.FirstPoint }

// IsExpired reports whether a deletion of backups explains why the feed lacks an object.
func (c Cursor) IsExpired(ctx context.Context, s Storage, lack error) (bool, error) {
	if c.InBase && errors.Is(lack, fs.ErrNotExist) { // the manifest goes first, and missing rows count as damaged
		return true, nil
	}
	bases, err := Bases(ctx, s, c.Timeline)
	return len(bases) > 0 && (c.Round < bases[0].Start || c.InBase && c.FirstPoint < bases[0].Named.Round), err
}

// FeedFile is a file as a feed reads it.
type FeedFile struct {
	// Bytes bounds the size of its encoded events, and Buffers estimates the memory of Read.
	Bytes, Buffers int
	// Read passes the events of the feed's keys to visit, with routing keys. An event is valid during the call. Only a nil result
	// proves that these were the right events.
	Read func(ctx context.Context, s Storage, visit func(*feed.Event)) error
}

// buffersFor estimates the memory of a decoder, which has one block before and after decompression, and one to decrypt.
func buffersFor(bytes int64) int { return 2*int(min(bytes, blockBytes+base.MaxValueSize)) + sealBlock }

// RoundFiles returns those files of the next round that the feed has yet to send.
func (c Cursor) RoundFiles(r *Round, keys Span) (files []FeedFile) {
	all := r.Files()
	if c.Marks(r) {
		all = append(all, r.Overlay...)
	}
	all = slices.DeleteFunc(all, func(f ChangeFile) bool { return !f.Overlaps(keys) })
	for _, f := range all[min(c.File, uint64(len(all))):] {
		files = append(files, f.forFeed(wire.UserSpan(keys.Start, keys.End)))
	}
	return files
}

func (f ChangeFile) forFeed(keys wire.Span) FeedFile {
	isLog, isImage := strings.HasSuffix(f.Path, logSuffix), strings.HasSuffix(f.Path, imageSuffix)
	read := func(ctx context.Context, s Storage, visit func(*feed.Event)) error {
		return ReadChanges(ctx, s, f, func(e *feed.Event) error {
			wanted := keys.Contains(e.Key)
			switch {
			case e.IsRange():
				var span wire.Span
				span, wanted = keys.Within(e.Key, e.Value)
				e.Key, e.Value = span.Start, span.End
				if !isLog { // a file of an older release may be an image, and a reset is also right for a deletion
					e.Kind = feed.Reset
				}
			case isImage:
				e.Kind = feed.Row
			}
			if wanted {
				visit(e)
			}
			return nil
		})
	}
	return FeedFile{int(f.Memory()), buffersFor(f.Memory()), read}
}

// maxBaseFiles bounds the part of a manifest that a feed keeps in memory.
const maxBaseFiles = 1024

// BaseFiles returns the next files of the base, or none at its end. The first of all stands for the reset.
func (c Cursor) BaseFiles(ctx context.Context, s Storage, keys Span) (files []FeedFile, _ error) {
	named, err := ReadRound(ctx, s, c.Timeline, c.FirstPoint) // a cursor comes from a client, so it must not choose the backup
	if err != nil {
		return nil, err
	}
	m, err := ReadListed(ctx, s, named.Base.ID)
	if err != nil {
		return nil, err
	}
	source := &PointSource{Manifest: m, Base: named.Base, Last: named}
	if err := source.checkLink(ctx, s); err != nil {
		return nil, err
	}
	if c.Encrypted && m.KeyID == "" {
		return nil, damaged(m.ID, "it is no longer encrypted")
	}
	if c.File == 0 {
		all := wire.UserSpan(keys.Start, keys.End)
		files = append(files, FeedFile{Read: func(_ context.Context, _ Storage, visit func(*feed.Event)) error {
			visit(&feed.Event{Kind: feed.Reset, Key: all.Start, Value: all.End})
			return nil
		}})
	}
	for f, err := range m.filesAfter(ctx, s, keys, max(c.File, 1)-1) {
		if err != nil {
			return nil, err
		}
		files = append(files, f.forFeed(m.KeyID, keys))
		if len(files) == maxBaseFiles {
			break
		}
	}
	return files, nil
}

func (f File) forFeed(keyID string, keys Span) FeedFile {
	read := func(ctx context.Context, s Storage, visit func(*feed.Event)) error {
		e := &feed.Event{Kind: feed.Row, Key: base.UserKey(nil)}
		return ReadFile(ctx, WithKey(s, keyID), f, func(r Row) error {
			if keys.Contains(r.Key) {
				e.Key, e.Value, e.Version, e.Expiry = append(e.Key[:1], r.Key...), r.Value, r.Version, r.Expiry
				visit(e)
			}
			return nil
		})
	}
	size := f.Bytes + f.Rows*changeOverhead
	if f.Diff.Path == "" {
		return FeedFile{int(size), buffersFor(size), read}
	}
	return FeedFile{int(size), 2 * buffersFor(FileBytes), read} // the totals lack the rows that the diff removes
}

// FindPoint returns the last restore point of the extent up to a time, with its newest base. A nil limit selects the newest point.
func (x Extent) FindPoint(ctx context.Context, s Storage, limit *time.Time) (*PointSource, error) {
	last, err := ReadRound(ctx, s, x.Timeline, x.Last)
	if err != nil {
		return nil, err
	}
	at := At{Timeline: x.Timeline, Round: last.Point().Round}
	if limit != nil && limit.Before(last.Point().Time) {
		at = At{Timeline: x.Timeline, Time: *limit}
	}
	return FindPoint(ctx, s, at, "")
}
