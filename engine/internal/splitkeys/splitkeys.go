// Package splitkeys chooses the keys at which a range is split into parts of about equal size. It only reads the database.
// Estimator does a similar job for users, who ask about live rows instead of disk space. A split has these steps:
//
//	Measure  If tables hold most of the range, Pebble estimates the bytes below a key. Otherwise one throttled scan samples the keys.
//	Find     Each boundary is found by bisection between the first and the last key. The candidates are real keys, found by seeks.
//	Place    The boundary is moved so that it cuts no key group, and is then shortened.
//
// Pebble counts a whole block unless it can tell that the block is outside a range. With values in blob files, a block of keys
// stands for about a thousand values, and each level has such a block at the boundary. So the estimates below and above a key add
// up to more than the total. On average, half of this uncertain amount belongs to each side. If it is too large, or a boundary is
// far from its target, the keys are scanned after all.
package splitkeys

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/bits"
	"slices"
	"sort"

	"github.com/cockroachdb/pebble/v2"
	"golang.org/x/time/rate"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// The reasons why a range cannot be split.
var (
	ErrOneGroup   = errors.New("all keys of the range are one group that must stay together")
	ErrTooFewKeys = errors.New("the range has less than two keys")
)

// SplitOptions say how a range is to be divided.
type SplitOptions struct {
	// Parts is the number of parts. If it is 0, TargetBytes decides, and there are at least 2.
	Parts int
	// TargetBytes is the size at which a part would be split again. Parts are at most about three quarters as large.
	TargetBytes uint64
	// MaxKeys bounds the number of split keys; default 64. A range that is far too large is divided in several rounds.
	MaxKeys int
	// SizeBytes is the size of the range including memtables, if the caller knows it, and otherwise 0.
	SizeBytes uint64
	// RequestBytes is the part of SizeBytes that request records take. If they take more than the rows, they decide the keys.
	RequestBytes uint64
	// Groups say which keys must stay together.
	Groups []KeyGroup
	// ScanBytesPerSecond limits a scan of the keys; default 64 MiB. Values in blob files are not read.
	ScanBytesPerSecond int
}

// parts returns the number of parts for a range of the given size.
func (o *SplitOptions) parts(size uint64) int {
	n := o.Parts
	if n == 0 {
		n = 2
		if part := o.TargetBytes / 4 * 3; part > 0 {
			n = int(min((size+part-1)/part, uint64(o.MaxKeys)+1))
		}
	}
	return min(max(n, 2), o.MaxKeys+1)
}

// Division describes the parts of a divided range.
type Division struct {
	Keys    [][]byte // routing keys, ascending and strictly inside the range; key groups may lead to fewer than were wanted
	Bytes   []uint64 // the estimated size of each part; there is one more part than there are keys
	Scanned bool     // the keys were scanned
}

const (
	// bisectBytes is the least that the tables must hold for their estimates to be used. A smaller range is quick to scan.
	bisectBytes = 8 << 20
	// bisectSteps bounds the search for one boundary.
	bisectSteps = 256
)

// Find divides the data in [lo, hi), which must lie in one data family.
func Find(ctx context.Context, db *pebble.DB, lo, hi []byte, o SplitOptions) (Division, error) {
	o.MaxKeys, o.ScanBytesPerSecond = cmp.Or(o.MaxKeys, 64), cmp.Or(o.ScanBytesPerSecond, 64<<20)
	d, err := find(ctx, db, lo, hi, o)
	if err != nil {
		return Division{}, fmt.Errorf("divide [%x, %x): %w", lo, hi, err)
	}
	return d, nil
}

func find(ctx context.Context, db *pebble.DB, lo, hi []byte, o SplitOptions) (Division, error) {
	if !layout.IsDataKey(lo) || string(lo) >= string(hi) || string(hi) > string([]byte{lo[0] + 1}) {
		return Division{}, storeerr.ErrInvalidKey
	}
	for i := range o.Groups {
		if g := &o.Groups[i]; len(g.Delimiter) == 0 || g.Count < 1 {
			return Division{}, errors.New("a key group needs a delimiter and a count of at least 1")
		}
	}
	if o.RequestBytes > o.SizeBytes/2 {
		out, err := byRequests(ctx, db, lo, hi, o)
		if err != nil || out.Keys != nil {
			return out, err
		}
	}
	return divideSpan(ctx, db, lo, hi, o)
}

// divideSpan divides the keys that the database has in [lo, hi).
func divideSpan(ctx context.Context, db *pebble.DB, lo, hi []byte, o SplitOptions) (Division, error) {
	s := &splitter{db: db, lo: lo, hi: hi, o: &o}
	total := lsm.ApproxBytes(db, lo, hi)
	if total >= bisectBytes && total >= o.SizeBytes/2 {
		out, err := s.byTables(ctx, total)
		if err != nil || out.Keys != nil {
			return out, err
		}
	}
	t, err := scanKeys(ctx, db, lo, hi, o.ScanBytesPerSecond)
	if err != nil {
		return Division{}, err
	}
	if t.keys < 2 {
		return Division{}, ErrTooFewKeys
	}
	s.before = t.before
	// Overhead such as old versions is assumed to be spread like the live rows. The caller's size tells how much there is,
	// because the tables overestimate a small range by far.
	out, err := s.divide(ctx, t.total, o.parts(max(o.SizeBytes, t.total)), func(target uint64) ([]byte, error) {
		return t.at(target), nil
	})
	out.Scanned = true
	return out, err
}

// splitter is the state of one call of Find.
type splitter struct {
	db     *pebble.DB
	lo, hi []byte
	o      *SplitOptions
	it     *pebble.Iterator
	before func(key []byte) uint64 // bytes below a key
}

// byTables divides by the estimates of the tables. If they turn out to be too rough, it returns no keys and no error.
func (s *splitter) byTables(ctx context.Context, total uint64) (out Division, err error) {
	uncertain := uint64(0)
	s.before = func(key []byte) uint64 {
		below, above := lsm.ApproxBytes(s.db, s.lo, key), lsm.ApproxBytes(s.db, key, s.hi)
		uncertain = max(below+above, total) - total
		return (below + total - min(above, total)) / 2
	}
	parts := s.o.parts(max(total, s.o.SizeBytes))
	part := total / uint64(parts)
	rough := false
	out, err = s.divide(ctx, total, parts, func(target uint64) ([]byte, error) {
		key, err := s.bisect(ctx, target, part/50)
		if err == nil {
			off := distance(s.before(key), target) // sets uncertain
			rough = rough || off+uncertain/2 > part/4
		}
		return key, err
	})
	if rough && (err == nil || errors.Is(err, ErrOneGroup)) {
		return Division{}, nil
	}
	return out, err
}

// divide finds a key for each boundary and places it.
func (s *splitter) divide(
	ctx context.Context, total uint64, parts int, keyAt func(target uint64) ([]byte, error),
) (out Division, err error) {
	if s.it, err = s.db.NewIter(&pebble.IterOptions{LowerBound: s.lo, UpperBound: s.hi}); err != nil {
		return out, storeerr.FromPebble(err)
	}
	defer func() { err = cmp.Or(err, storeerr.FromPebble(s.it.Close())) }()
	if !s.it.First() {
		return out, errors.Join(ErrTooFewKeys, storeerr.FromPebble(s.it.Error()))
	}
	first := bytes.Clone(s.it.Key())
	if !s.it.Next() {
		return out, errors.Join(ErrTooFewKeys, storeerr.FromPebble(s.it.Error()))
	}
	at := uint64(0)
	for i := 1; i < parts; i++ {
		target := uint64(float64(total) * float64(i) / float64(parts))
		key, err := keyAt(target)
		if err != nil {
			return out, err
		}
		if key, err = s.place(key, first, target); err != nil {
			return out, err
		}
		if key == nil || len(out.Keys) > 0 && bytes.Compare(key, out.Keys[len(out.Keys)-1]) <= 0 {
			continue // a group or a single value is larger than a part
		}
		below := min(s.before(key), total)
		out.Keys = append(out.Keys, key)
		out.Bytes = append(out.Bytes, below-min(at, below))
		at = below
	}
	if len(out.Keys) == 0 {
		return out, ErrOneGroup
	}
	out.Bytes = append(out.Bytes, total-min(at, total))
	return out, ctx.Err()
}

// bisect returns a key of the range that has about target bytes below it. It stops early once it is within the tolerance.
func (s *splitter) bisect(ctx context.Context, target, tolerance uint64) ([]byte, error) {
	if !s.it.First() {
		return nil, errors.Join(ErrTooFewKeys, storeerr.FromPebble(s.it.Error()))
	}
	low := bytes.Clone(s.it.Key())
	if !s.it.Last() {
		return nil, errors.Join(ErrTooFewKeys, storeerr.FromPebble(s.it.Error()))
	}
	high := bytes.Clone(s.it.Key())
	best, off := low, distance(s.before(low), target)
	// try makes a key the lower or upper end of the interval that is left to search.
	try := func(key []byte) {
		key = bytes.Clone(key)
		n := s.before(key)
		if d := distance(n, target); d < off {
			best, off = key, d
		}
		if n < target {
			low = key
		} else {
			high = key
		}
	}
	try(high)
	for range bisectSteps {
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		mid, ok := midpoint(low, high)
		if !ok || off <= tolerance {
			break
		}
		switch {
		case s.it.SeekGE(mid) && bytes.Compare(s.it.Key(), high) < 0:
			try(s.it.Key())
		case s.it.SeekLT(mid) && bytes.Compare(s.it.Key(), low) > 0:
			try(s.it.Key())
		default: // nothing lies between them
			return best, storeerr.FromPebble(s.it.Error())
		}
	}
	return best, storeerr.FromPebble(s.it.Error())
}

func distance(a, b uint64) uint64 { return max(a, b) - min(a, b) }

// midpoint returns a key about half-way between a and b. It considers the sixteen bytes after their common prefix, and returns
// false if no key lies between them in those bytes.
func midpoint(a, b []byte) ([]byte, bool) {
	n := base.CommonPrefix(a, b)
	var x, y [16]byte
	copy(x[:], a[n:])
	copy(y[:], b[n:])
	be := binary.BigEndian
	lo, carry := bits.Add64(be.Uint64(x[8:]), be.Uint64(y[8:]), 0)
	hi, carry := bits.Add64(be.Uint64(x[:]), be.Uint64(y[:]), carry)
	mid := be.AppendUint64(be.AppendUint64(bytes.Clone(a[:n]), carry<<63|hi>>1), hi<<63|lo>>1)
	return mid, bytes.Compare(a, mid) < 0 && bytes.Compare(mid, b) < 0
}

// place returns a short boundary near key: the start of its group or of the next group, whichever is closer to the target. It
// returns nil if there is no such boundary.
func (s *splitter) place(key, first []byte, target uint64) ([]byte, error) {
	var at []byte
	if start := s.groupStart(key); bytes.Compare(start, first) > 0 { // the part below start is not empty
		at = start
	}
	if group := groupOf(key, s.o.Groups); group != nil || at == nil {
		next := lsm.KeyAfter(key)
		if group != nil {
			next = base.PrefixEnd(group)
		}
		// Groups do not overlap, so the next group starts after the end of this group.
		if bytes.Compare(next, s.hi) < 0 && s.it.SeekGE(next) {
			start := s.groupStart(s.it.Key())
			if at == nil || distance(s.before(start), target) < distance(s.before(at), target) {
				at = bytes.Clone(start)
			}
		}
	}
	if at == nil {
		return nil, storeerr.FromPebble(s.it.Error())
	}
	return s.shorten(bytes.Clone(at))
}

func (s *splitter) groupStart(key []byte) []byte {
	start, ok := GroupStart(key, s.o.Groups)
	if !ok {
		return key // of a request record
	}
	return start
}

// shorten returns the shortest key that divides the data in the same way as key, unless that key lies inside a group.
func (s *splitter) shorten(key []byte) ([]byte, error) {
	if !s.it.SeekLT(key) {
		return key, storeerr.FromPebble(s.it.Error())
	}
	short := key[:min(base.CommonPrefix(s.it.Key(), key)+1, len(key))]
	// The key of a request record stays whole, so that a placeholder in it can be recognized.
	if start, isRow := GroupStart(short, s.o.Groups); isRow && bytes.Equal(start, short) {
		return slices.Clip(short), nil
	}
	return key, nil
}

const (
	maxSamples     = 1024
	maxSampleBytes = 4 << 20
	// scanStep is how many bytes are scanned between two calls of the rate limiter.
	scanStep = 64 << 10
	// scanStretch is how many bytes are scanned with one iterator. An iterator pins files and memtables.
	scanStretch = 16 << 20
)

// sampler keeps a bounded number of keys at about even distances in bytes. When it is full, it drops every second key and doubles
// the distance.
type sampler struct {
	samples []sample
	bytes   int    // of the sampled keys
	gap     uint64 // the least distance between two samples
	keys    int    // how many keys were added
	total   uint64 // bytes of all keys and values
}

type sample struct {
	key   []byte
	below uint64
}

func (t *sampler) add(key []byte, size uint64) {
	if n := len(t.samples); n == 0 || t.total-t.samples[n-1].below >= t.gap {
		for n > 1 && (n == maxSamples || t.bytes+len(key) > maxSampleBytes) {
			n = t.thin()
		}
		if n == 0 || t.total-t.samples[n-1].below >= t.gap {
			t.samples = append(t.samples, sample{bytes.Clone(key), t.total})
			t.bytes += len(key)
		}
	}
	t.keys++
	t.total += size
}

// thin drops every second sample and returns how many are left.
func (t *sampler) thin() int {
	n := 0
	t.bytes = 0
	for i := 0; i < len(t.samples); i += 2 {
		t.samples[n] = t.samples[i]
		t.bytes += len(t.samples[n].key)
		n++
	}
	clear(t.samples[n:])
	t.samples = t.samples[:n]
	t.gap = max(2*t.gap, 2*t.total/maxSamples, 1)
	return n
}

// before estimates the bytes below a key.
func (t *sampler) before(key []byte) uint64 {
	i := sort.Search(len(t.samples), func(i int) bool { return bytes.Compare(t.samples[i].key, key) >= 0 })
	if i == len(t.samples) {
		return t.total
	}
	return t.samples[i].below
}

// at returns the sample that has about target bytes below it. There must be at least one sample.
func (t *sampler) at(target uint64) []byte {
	i := sort.Search(len(t.samples), func(i int) bool { return t.samples[i].below >= target })
	if i == len(t.samples) || i > 0 && distance(t.samples[i-1].below, target) < distance(t.samples[i].below, target) {
		i--
	}
	return t.samples[i].key
}

// scanKeys samples the keys of a range, and reads at most perSecond bytes per second.
func scanKeys(ctx context.Context, db *pebble.DB, lo, hi []byte, perSecond int) (*sampler, error) {
	limit := rate.NewLimiter(rate.Limit(perSecond), max(scanStep, perSecond/10))
	t := &sampler{}
	for lo != nil {
		err := lsm.Iterate(db, lo, hi, func(it *pebble.Iterator) (err error) {
			lo, err = t.scan(ctx, it, limit)
			return err
		})
		if err != nil {
			return nil, fmt.Errorf("scan keys: %w", err)
		}
	}
	return t, nil
}

// scan adds up to scanStretch bytes of keys. It returns the key at which to continue, or nil at the end of the range.
func (t *sampler) scan(ctx context.Context, it *pebble.Iterator, limit *rate.Limiter) (next []byte, err error) {
	read, step := 0, 0
	for ok := it.First(); ok; ok = it.Next() {
		if read >= scanStretch {
			return bytes.Clone(it.Key()), nil
		}
		v := it.LazyValue()
		size := len(it.Key()) + v.Len()
		cost := size
		if v.Fetcher != nil {
			cost = len(it.Key()) // the value is in a blob file and is not read
		}
		t.add(it.Key(), uint64(size))
		read += cost
		if step += cost; step >= scanStep {
			if err := limit.WaitN(ctx, min(step, limit.Burst())); err != nil {
				return nil, err
			}
			step = 0
		}
	}
	return nil, ctx.Err()
}

// KeyGroup says which keys stay together. User keys that start with Prefix are in the same group if they are equal up to and
// including the Count-th Delimiter. Delimiters are counted from the start of the key, without overlaps. A key with fewer
// delimiters is in no group. If Prefix reaches beyond that delimiter, all keys with the prefix are one group.
type KeyGroup struct {
	Prefix    []byte // of user keys, without the key space; empty matches all keys
	Delimiter []byte // not empty
	Count     int    // at least 1
}

// maxSplitKey is the length of the longest split key, including the byte of the key space. Placement has the same limit, because
// its index of descriptors must hold the keys.
const maxSplitKey = 1 + base.MaxKeySize - 3

// prefixOf returns the common prefix of the group of a routing key, or false if g does not apply to the key.
func (g *KeyGroup) prefixOf(key []byte) ([]byte, bool) {
	user := key[1:]
	if !bytes.HasPrefix(user, g.Prefix) {
		return nil, false
	}
	end := 0
	for range g.Count {
		at := bytes.Index(user[end:], g.Delimiter)
		if at < 0 {
			return nil, false
		}
		end += at + len(g.Delimiter)
	}
	return key[:1+max(end, len(g.Prefix))], true
}

// groupOf returns the common prefix of the largest group of a routing key, or nil if the key is in no group. Keys that differ
// only beyond the length of the longest split key are a group too.
func groupOf(key []byte, groups []KeyGroup) []byte {
	var out []byte
	for i := range groups {
		if p, ok := groups[i].prefixOf(key); ok && (out == nil || len(p) < len(out)) {
			out = p
		}
	}
	if out == nil && len(key) > maxSplitKey || len(out) > maxSplitKey {
		out = key[:maxSplitKey]
	}
	return out
}

// GroupStart returns the start of the group of a routing key, or the key itself if it is in no group. ok is false if the key is
// not in a data family. The result may share memory with the key.
func GroupStart(key []byte, groups []KeyGroup) (start []byte, ok bool) {
	if !layout.IsDataKey(key) {
		return nil, false
	}
	if p := groupOf(key, groups); p != nil {
		return p, true
	}
	return key, true
}
