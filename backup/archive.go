package backup

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

// An archive has the changes of a key range, in numbered rounds (docs/design/backup.md). It lies beside the backups:
//
//	archive/TIMELINE/begun                      the lineage (lineage.go); written first, so it also marks the right location
//	archive/TIMELINE/data/GROUP/*.changes       changes, or an image (changes.go)
//	archive/TIMELINE/data/GROUP/*.state         the newest round and the positions that it has reached, for the next coordinator
//	archive/TIMELINE/data/GROUP/ROUND.query     asks the writer, if there still is one, for another round
//	archive/TIMELINE/data/GROUP/ROUND.end       why the timeline has ended with that round
//	archive/TIMELINE/rounds/GROUP/ROUND.json    a round's index; the round exists once this does
//	archive/TIMELINE/bases/ID_START_ROUND_TIME  points to the round that names a backup as a base; it has no content
//	archive/TIMELINE/holes/ROUND or ID          points to a round or a base of which something was missing (audit.go)
//
// No object is written twice. A group has roundsPerGroup rounds, so that no listing is long.

const (
	// archiveFormat is the version of an index and of the files that it names. The next is 3, because envelopeFormat is 2.
	archiveFormat = 1

	archiveDir = "archive"
	dataDir    = "data"
	roundsDir  = "rounds"
	basesDir   = "bases"
	holesDir   = "holes"
	begunName  = "begun"

	roundsPerGroup = 64
	// maxTimeSpans bounds the spans in an index. Beyond it, the oldest two are joined.
	maxTimeSpans = 32
)

// Timeline identifies one unbroken history of a cluster. It is never 0.
type Timeline uint64

func (t Timeline) String() string { return fmt.Sprintf("%016x", uint64(t)) }

// MarshalText implements encoding.TextMarshaler.
func (t Timeline) MarshalText() ([]byte, error) { return []byte(t.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (t *Timeline) UnmarshalText(text []byte) error {
	n, err := strconv.ParseUint(string(text), 16, 64)
	if err != nil || len(text) != 16 {
		return fmt.Errorf("%.32q is not a timeline, which has 16 hexadecimal digits", text)
	}
	*t = Timeline(n)
	return nil
}

func (t Timeline) dir(name string) string { return archiveDir + "/" + t.String() + "/" + name }

func (t Timeline) groupDir(kind string, round uint64) string {
	return t.dir(fmt.Sprintf("%s/%08d", kind, round/roundsPerGroup))
}

func (t Timeline) roundName(round uint64) string {
	return fmt.Sprintf("%s/%010d.json", t.groupDir(roundsDir, round), round)
}

// Round is the index of a round.
type Round struct {
	Format   int      `json:"format"`
	Timeline Timeline `json:"timeline"`
	Number   uint64   `json:"round"`            // from 1
	Parent   string   `json:"parent,omitempty"` // the SHA256 of the round before

	Cluster  string    `json:"cluster"`
	Schedule string    `json:"schedule"`
	Begun    time.Time `json:"begun"`
	Previous Timeline  `json:"previous,omitempty"` // the timeline that this one has replaced
	Span

	// Waves are replayed one after the other. The streams of a wave share no key, so they may be replayed at the same time.
	Waves [][]Stream `json:"waves,omitempty"`
	// Overlay has the writes of the batches that had committed at the round's cut, but were not resolved into rows yet (H1).
	Overlay Stream `json:"overlay,omitempty"`
	// Times has the restore points up to this round, the oldest first. The round is one itself if it is the last of them.
	Times []TimeSpan `json:"times"`
	// Base is the newest backup that this round or an earlier one has named (H7).
	Base Base `json:"base,omitzero"`

	// SHA256 is over the compact encoding of all fields above.
	SHA256 string `json:"sha256,omitempty"`
	// KeyID is the key that the index was read with.
	KeyID string `json:"-"`
}

// Stream is files that are replayed in order.
type Stream []ChangeFile

// Point is a restore point: a round that has reached its cut, and the time at which the cut was taken.
type Point struct {
	Round uint64    `json:"round"`
	Time  time.Time `json:"time"`
}

// TimeSpan is restore points that follow each other without a gap, and whose times do not fall.
type TimeSpan struct {
	First Point `json:"first"`
	Last  Point `json:"last"`
	// Joined says that the span stands for several, whose gaps only the indexes of its own rounds show.
	Joined bool `json:"joined,omitempty"`
}

// Base is a backup from which the restore points from Named on can be reached, by replaying the rounds after Start.
type Base struct {
	ID    string `json:"id"`
	Start uint64 `json:"start"`
	Named Point  `json:"named"`
	KeyID string `json:"key_id,omitempty"` // of the backup; Bases does not know it
}

func (b Base) name() string {
	return fmt.Sprintf("%s_%d_%d_%d", b.ID, b.Start, b.Named.Round, b.Named.Time.UnixMilli())
}

// Point returns the newest restore point up to the round. The first round is always one.
func (r *Round) Point() Point { return r.Times[len(r.Times)-1].Last }

// Next returns the following round, which has no files yet and is no restore point.
func (r *Round) Next() *Round {
	next := *r
	next.Number, next.Parent, next.Waves, next.Overlay, next.Times = r.Number+1, r.SHA256, nil, nil, slices.Clone(r.Times)
	return &next
}

// Close makes the round a restore point. gap says that times since the previous point cannot be restored.
func (r *Round) Close(at time.Time, gap bool) {
	p := Point{r.Number, at}
	if n := len(r.Times); n > 0 && !gap && !at.Before(r.Point().Time) {
		r.Times[n-1].Last = p
		return
	}
	if len(r.Times) == maxTimeSpans {
		if oldest := r.Times[0]; !r.Times[1].First.Time.Before(oldest.Last.Time) {
			r.Times[1].First, r.Times[1].Joined = oldest.First, true
		}
		r.Times = r.Times[1:]
	}
	r.Times = append(r.Times, TimeSpan{First: p, Last: p})
}

// Files returns all files of the round but its overlay, in an order in which they can be replayed.
func (r *Round) Files() Stream { return slices.Concat(slices.Concat(r.Waves...)...) }

// filesFrom returns what the points from firstPoint on need of the round. An earlier overlay is never replayed, and may be deleted.
func (r *Round) filesFrom(firstPoint uint64) Stream {
	if r.Number < firstPoint {
		return r.Files()
	}
	return append(r.Files(), r.Overlay...)
}

func (r Round) checksum() string {
	r.SHA256 = ""
	text, _ := json.Marshal(r) // every field can be encoded
	return fmt.Sprintf("%x", sha256.Sum256(text))
}

// CheckTimeline fails with fs.ErrNotExist unless the location is that of a timeline.
func CheckTimeline(ctx context.Context, s Storage, t Timeline) error {
	if found, err := has(ctx, s, t.dir(begunName)); found || err != nil {
		return err
	}
	if groups, err := s.List(ctx, t.dir(roundsDir)); len(groups) > 0 || err != nil {
		return err
	}
	return fs.ErrNotExist
}

// WriteState seals a round, and stores it under a random name with the positions that it has reached. They must tile its span.
func WriteState(ctx context.Context, s Storage, r *Round, frontier feed.Map[uint64]) (Object, error) {
	r.Format = archiveFormat
	r.SHA256 = r.checksum()
	text, err := json.Marshal(r)
	if err != nil {
		return Object{}, err
	}
	var enc encoder
	for part := range slices.Chunk(text, blockBytes) {
		enc.add(Row{Value: part})
	}
	for _, p := range frontier {
		enc.add(Row{Key: []byte(p.Start[1:]), Version: p.Value, Expiry: 1})
	}
	o := enc.finish(r.Timeline.newDataName(r.Number, ".state"))
	return o, s.Put(ctx, o.Path, enc.out)
}

// ReadState returns what WriteState has stored.
func ReadState(ctx context.Context, s Storage, o Object) (r *Round, frontier feed.Map[uint64], err error) {
	d := openObject(ctx, s, o)
	defer d.close()
	var text []byte
	for ; d.valid; d.next() {
		if d.row.Expiry == 0 {
			text = append(text, d.row.Value...)
			continue
		}
		start := string(base.UserKey(d.row.Key))
		if n := len(frontier); n > 0 {
			frontier[n-1].End = start
		}
		frontier = append(frontier, feed.Piece[uint64]{Start: start, Value: d.row.Version})
	}
	if d.err != nil {
		return nil, nil, d.err
	}
	if r, err = decodeRound(o.Path, text); err == nil && len(frontier) > 0 {
		frontier[len(frontier)-1].End = string(wire.UserSpan(r.Start, r.End).End)
	}
	return r, frontier, err
}

// ErrForked says that another cluster has written a round of the timeline. One of the two is a copy of the other.
var ErrForked = errors.New("a copy of this cluster, or its original, has written to the timeline")

// Publish stores the index of a round that WriteState has sealed. It may be repeated. It fails with ErrForked if another round has
// the number (H10).
func Publish(ctx context.Context, s Storage, r *Round) error {
	text, err := json.Marshal(r)
	if err != nil {
		return err
	}
	stored, err := peekRound(ctx, s, r.Timeline, r.Number)                                       // not every storage has conditional writes
	if stored == nil && (err == nil || errors.Is(err, ErrLocation) && !errors.Is(err, ErrKey)) { // S3 may deny the read of a missing object
		err = s.Put(ctx, r.Timeline.roundName(r.Number), append(text, '\n'))
	}
	if errors.Is(err, fs.ErrExist) {
		stored, err = ReadRound(ctx, unconfirmed(s), r.Timeline, r.Number)
	}
	switch {
	case err != nil && !errors.Is(err, ErrDamaged): // a damaged index is a hole, which must not stop later rounds
		return err
	case stored != nil && stored.SHA256 != r.SHA256:
		return ErrForked
	case r.Base.Named.Round != r.Number:
		return nil
	}
	return putOnce(ctx, s, r.Timeline.dir(basesDir+"/"+r.Base.name()), []byte("\n"))
}

// peekRound is ReadRound for a round that may not exist yet. It then returns nil, at the cost of one read and no listing.
func peekRound(ctx context.Context, s Storage, t Timeline, number uint64) (*Round, error) {
	r, err := ReadRound(ctx, unconfirmed(s), t, number)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return r, err
}

func decodeRound(name string, text []byte) (*Round, error) {
	r := &Round{}
	switch err := json.Unmarshal(bytes.TrimPrefix(text, []byte("\ufeff")), r); {
	case r.Format == envelopeFormat:
		return nil, damaged(name, "its encrypted content is missing")
	case r.Format > archiveFormat:
		return nil, fmt.Errorf("%w: %s has format %d, which needs a newer release", ErrLocation, name, r.Format)
	case err != nil:
		return nil, damaged(name, "%v", err)
	case r.SHA256 != r.checksum() || len(r.Times) == 0:
		return nil, damaged(name, "it does not match its checksum")
	case slices.ContainsFunc(append(r.Files(), r.Overlay...), func(f ChangeFile) bool { return !fs.ValidPath(f.Path) }):
		return nil, damaged(name, "it names a file outside the backup location")
	}
	return r, nil
}

// ReadRound returns the checked index of a round, or fails with fs.ErrNotExist.
func ReadRound(ctx context.Context, s Storage, t Timeline, number uint64) (*Round, error) {
	name := t.roundName(number)
	text, keyID, err := readObject(ctx, s, name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, notFoundError(fmt.Sprintf("%s lacks round %d of timeline %s: retention has deleted it, or it was lost", s.URL(), number, t))
	} else if err != nil {
		return nil, err
	}
	r, err := decodeRound(name, text)
	if err != nil {
		return nil, err
	}
	if r.Timeline != t || r.Number != number {
		return nil, damaged(name, "it is round %d of timeline %s", r.Number, r.Timeline)
	}
	r.KeyID = keyID
	return r, nil
}

// Chain is a place in a timeline, from which the following rounds can be checked.
type Chain struct {
	Timeline  Timeline
	Round     uint64
	SHA256    string // of that round; empty if it is not known
	Encrypted bool   // all later rounds must be, because anybody who can write to the location could make a clear one
}

// Follow passes the rounds up to last to visit, in order. It advances the chain before each call.
func (c *Chain) Follow(ctx context.Context, s Storage, last uint64, visit func(*Round) error) error {
	for c.Round < last {
		for _, read := range readRounds(ctx, s, c.Timeline, c.Round+1, last) {
			if read.err != nil {
				return read.err
			}
			if err := c.advance(read.round); err != nil {
				return err
			}
			if err := visit(read.round); err != nil {
				return err
			}
		}
	}
	return nil
}

func (c *Chain) advance(r *Round) error {
	switch name := c.Timeline.roundName(r.Number); {
	case c.SHA256 != "" && r.Parent != c.SHA256:
		return damaged(name, "it does not continue round %d", c.Round)
	case c.Encrypted && r.KeyID == "":
		return damaged(name, "it is not encrypted, although what comes before it is")
	}
	c.Round, c.SHA256, c.Encrypted = r.Number, r.SHA256, r.KeyID != ""
	return nil
}

type readResult struct {
	round *Round
	err   error
}

// readRounds reads the first requestsAtOnce of some indexes.
func readRounds(ctx context.Context, s Storage, t Timeline, first, last uint64) []readResult {
	results := make([]readResult, min(last+1-first, requestsAtOnce))
	var reads sync.WaitGroup
	for i := range results {
		reads.Go(func() { results[i].round, results[i].err = ReadRound(ctx, s, t, first+uint64(i)) })
	}
	reads.Wait()
	return results
}

// readableUpTo returns the last round from first to last whose index can be read, or nil. lost says why that is not the round last.
// It searches two groups at most.
func readableUpTo(ctx context.Context, s Storage, t Timeline, first, last uint64) (r *Round, lost, err error) {
	for n := last; n >= first && last-n < 2*roundsPerGroup; n-- {
		r, err := ReadRound(ctx, s, t, n)
		if !isLost(err) {
			return r, lost, err
		}
		lost = cmp.Or(lost, err)
	}
	return nil, lost, nil
}

// numbered returns the numbers that name the entries of a folder, in ascending order.
func numbered(ctx context.Context, s Storage, dir string) (numbers []uint64, _ error) {
	entries, err := s.List(ctx, dir)
	for _, e := range entries {
		if n, err := strconv.ParseUint(strings.TrimSuffix(e.Name, ".json"), 10, 64); err == nil {
			numbers = append(numbers, n)
		}
	}
	slices.Sort(numbers)
	return numbers, err
}

// CountRounds returns the number of the last round of a timeline, or 0.
func CountRounds(ctx context.Context, s Storage, t Timeline) (uint64, error) {
	groups, err := numbered(ctx, s, t.dir(roundsDir))
	for i := len(groups) - 1; i >= 0 && err == nil; i-- {
		var rounds []uint64
		if rounds, err = numbered(ctx, s, t.groupDir(roundsDir, groups[i]*roundsPerGroup)); len(rounds) > 0 {
			return rounds[len(rounds)-1], err
		}
	}
	return 0, err
}

// NewestRound returns the last round of a timeline, or fails with fs.ErrNotExist.
func NewestRound(ctx context.Context, s Storage, t Timeline) (*Round, error) {
	last, err := CountRounds(ctx, s, t)
	if err != nil {
		return nil, err
	} else if last == 0 {
		return nil, notFoundError(fmt.Sprintf("%s has no timeline %s: see `shardctl backup list %[1]s`", s.URL(), t))
	}
	return ReadRound(ctx, s, t, last)
}

// Timelines returns the ids that have a folder in the location's archive.
func Timelines(ctx context.Context, s Storage) (all []Timeline, _ error) {
	entries, err := s.List(ctx, archiveDir)
	for _, e := range entries {
		var t Timeline
		if e.IsDir && t.UnmarshalText([]byte(e.Name)) == nil {
			all = append(all, t)
		}
	}
	return all, err
}

// Bases returns the backups that a timeline has named, the oldest first. Some may have been deleted since.
func Bases(ctx context.Context, s Storage, t Timeline) (bases []Base, _ error) {
	entries, err := s.List(ctx, t.dir(basesDir))
	for _, e := range entries {
		var b Base
		var ms int64
		_, malformed := fmt.Sscan(strings.ReplaceAll(e.Name, "_", " "), &b.ID, &b.Start, &b.Named.Round, &ms)
		if b.Named.Time = time.UnixMilli(ms).UTC(); malformed == nil && b.name() == e.Name {
			bases = append(bases, b)
		}
	}
	slices.SortFunc(bases, func(a, b Base) int { return cmp.Compare(a.Named.Round, b.Named.Round) })
	return bases, err
}

// Prune deletes the rounds that none of the backups for which exists is true needs. If keepAfter is not 0, the rounds after it stay
// in any case. Otherwise a timeline without such a backup is deleted as a whole.
func (h *History) Prune(ctx context.Context, s Storage, exists func(id string) bool, keepAfter uint64) error {
	t := h.Timeline
	for _, b := range h.Bases {
		if exists(b.ID) {
			keepAfter = min(cmp.Or(keepAfter, b.Start), b.Start)
		} else if err := s.Delete(ctx, t.dir(basesDir+"/"+b.name())); err != nil {
			return err
		}
	}
	if err := pruneHoles(ctx, s, t, exists, keepAfter); err != nil {
		return err
	}
	for _, kind := range []string{dataDir, roundsDir} { // the newest index goes last, because it names the owner
		groups, err := numbered(ctx, s, t.dir(kind))
		if err != nil {
			return err
		}
		if keepAfter == 0 && kind == roundsDir {
			if err := s.Delete(ctx, t.dir(begunName)); err != nil {
				return err
			}
		}
		for _, group := range groups {
			if keepAfter != 0 && group >= keepAfter/roundsPerGroup {
				break
			}
			if err := deleteFiles(ctx, s, t.groupDir(kind, group*roundsPerGroup)); err != nil {
				return err
			}
		}
	}
	return nil
}

func deleteFiles(ctx context.Context, s Storage, dir string) error {
	entries, err := s.List(ctx, dir)
	if err != nil || len(entries) == 0 {
		return err
	}
	var deletions errgroup.Group
	deletions.SetLimit(requestsAtOnce)
	last := len(entries) - 1
	for _, e := range entries[:last] {
		deletions.Go(func() error { return s.Delete(ctx, dir+"/"+e.Name) })
	}
	if err := deletions.Wait(); err != nil {
		return err
	}
	return s.Delete(ctx, dir+"/"+entries[last].Name)
}
