package etcd

import (
	"bytes"
	"context"
	"encoding/binary"
	"hash/fnv"
	"io"
	"math/bits"
	"slices"
)

// bbolt has checksums for its two meta pages only, and falls back to the older one without a word. It trusts all other pages: a
// wrong count hides keys, and a wrong page number can make a cursor descend for ever. Its own Tx.Check panics on a goroutine
// that nobody can guard, and misses wrong counts. So the pages are checked here before bbolt sees them.
//
// Numbers are in the byte order of the machine.
//
//	page     u64 number | u16 type | u16 elements | u32 pages that follow | elements | their keys and values | zeros
//	meta     u32 magic | u32 version | u32 page size | u32 | bucket | u64 free list | u64 pages | u64 transaction | u64 FNV-1a
//	branch   u32 distance to the key | u32 its length | u64 page that begins with this key
//	leaf     u32 1 for a bucket | u32 distance to the key | u32 its length | u32 length of the value
//	bucket   u64 root page | u64 sequence | the page itself, if the root is 0

const (
	pageHeaderSize = 16
	elementSize    = 16
	bucketSize     = 16
	metaSumAt      = pageHeaderSize + 56

	branchPage = 1
	leafPage   = 2

	// maxDepth bounds the recursion. Branches have two children or more.
	maxDepth = 64
)

func u16(b []byte) uint64 { return uint64(binary.NativeEndian.Uint16(b)) }
func u32(b []byte) uint64 { return uint64(binary.NativeEndian.Uint32(b)) }
func u64(b []byte) uint64 { return binary.NativeEndian.Uint64(b) }

// pages checks the structure of a bbolt file. It holds one page of each level in memory, and a bit for every other. On its way,
// it collects the records of users and roles, so that they can be read from a file that bbolt cannot map.
type pages struct {
	s           *Snapshot
	file        io.ReaderAt
	size, count uint64 // bytes of a page; pages of the database
	used        []byte
}

// tree is the state of the walk through one bucket.
type tree struct {
	name      string // empty for the root, which lists the buckets
	last      []byte // key
	leafDepth int    // 0: no leaf was met yet
}

// checkPages fails unless both meta pages are intact, and all buckets are B+ trees as bbolt writes them.
func (s *Snapshot) checkPages(ctx context.Context, file io.ReaderAt, size int64) (*pages, error) {
	p := &pages{s: s, file: file}
	var newest []byte
	for n := range uint64(2) {
		page := make([]byte, metaSumAt+8)
		if _, err := file.ReadAt(page, int64(n*p.size)); err != nil {
			return nil, err
		}
		sum, meta := fnv.New64a(), page[pageHeaderSize:]
		_, _ = sum.Write(page[pageHeaderSize:metaSumAt]) // never fails
		if p.size = u32(meta[8:]); sum.Sum64() != u64(page[metaSumAt:]) || p.size < sectorSize || bits.OnesCount64(p.size) != 1 {
			return nil, s.damaged("meta page %d does not match its checksum", n)
		}
		if newest == nil || u64(meta[48:]) > u64(newest[48:]) {
			newest = meta
		}
	}
	if p.count = u64(newest[40:]); uint64(size)/p.size < p.count {
		return nil, s.refuse(saveAgain, "is truncated: it has %d bytes of at least %d", size, p.count*p.size)
	}
	p.used = make([]byte, p.count/8+1)
	return p, p.walk(ctx, new(tree), u64(newest[16:]), nil, 1)
}

func (p *pages) isUsed(n uint64) bool { return p.used[n/8]&(1<<(n%8)) != 0 }

// read returns a page with those that continue it, and marks them as used.
func (p *pages) read(n uint64) ([]byte, error) {
	if n < 2 || n >= p.count {
		return nil, p.s.damaged("it refers to page %d of %d", n, p.count)
	}
	page := make([]byte, p.size)
	if _, err := p.file.ReadAt(page, int64(n*p.size)); err != nil {
		return nil, err
	}
	more := u32(page[12:])
	if u64(page) != n || more >= p.count-n {
		return nil, p.s.damaged("page %d has no valid header", n)
	}
	for i := n; i <= n+more; i++ {
		if p.isUsed(i) {
			return nil, p.s.damaged("page %d is used twice", i)
		}
		p.used[i/8] |= 1 << (i % 8)
	}
	// Not more than its elements need: a wrong number must not decide how much memory is taken.
	for {
		need := max(contentSize(page), uint64(len(page)))
		if (more+1)*p.size < need || need == uint64(len(page)) && more*p.size > need {
			return nil, p.s.damaged("the elements of page %d do not match its length", n)
		} else if need == uint64(len(page)) {
			return page, nil
		}
		have := len(page)
		page = append(page, make([]byte, (need+p.size-1)/p.size*p.size-uint64(have))...)
		if _, err := p.file.ReadAt(page[have:], int64(n*p.size)+int64(have)); err != nil {
			return nil, err
		}
	}
}

// element says where the parts of an element lie in its page.
type element struct {
	key, value, end uint64
	flags, child    uint64
}

func elementOf(page []byte, i uint64) element {
	at := pageHeaderSize + i*elementSize
	b := page[at:]
	if u16(page[8:]) == branchPage {
		key := at + u32(b)
		return element{key: key, value: key + u32(b[4:]), end: key + u32(b[4:]), child: u64(b[8:])}
	}
	key := at + u32(b[4:])
	return element{key: key, value: key + u32(b[8:]), end: key + u32(b[8:]) + u32(b[12:]), flags: u32(b)}
}

// contentSize returns where the last element of a page ends, or where the list of elements does if the page is cut off in it.
func contentSize(page []byte) uint64 {
	count := u16(page[10:])
	if list := pageHeaderSize + count*elementSize; count == 0 || list > uint64(len(page)) {
		return list
	}
	return elementOf(page, count-1).end
}

// walk checks a page and all below it. first is the key that its parent has for it, and nil for a root.
func (p *pages) walk(ctx context.Context, t *tree, n uint64, first []byte, depth int) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	page, err := p.read(n)
	if err != nil {
		return err
	}
	return p.check(ctx, t, n, page, first, depth)
}

// check is walk for a page that was read, or that lies within page n.
func (p *pages) check(ctx context.Context, t *tree, n uint64, page, first []byte, depth int) error {
	kind, count, end := u16(page[8:]), u16(page[10:]), contentSize(page)
	if kind == leafPage && t.leafDepth == 0 {
		t.leafDepth = depth
	}
	switch {
	case kind != branchPage && kind != leafPage:
		return p.s.damaged("page %d has the type %#x", n, kind)
	case depth > maxDepth || kind == leafPage && depth != t.leafDepth:
		return p.s.damaged("page %d is at the wrong depth", n)
	case count == 0 && (kind == branchPage || first != nil):
		return p.s.damaged("page %d is empty", n)
	case end > uint64(len(page)) || slices.ContainsFunc(page[end:], func(b byte) bool { return b != 0 }):
		return p.s.damaged("the elements of page %d do not match its length", n)
	}
	at := pageHeaderSize + count*elementSize
	for i := range count {
		e := elementOf(page, i)
		if e.key != at || e.value == e.key || e.end > end || e.flags > 1 {
			return p.s.damaged("element %d of page %d is out of place", i, n)
		}
		at = e.end
		key := page[e.key:e.value]
		if i == 0 && first != nil && !bytes.Equal(key, first) || bytes.Compare(key, t.last) <= 0 {
			return p.s.damaged("key %d of page %d is out of order", i, n)
		}
		if kind == leafPage {
			t.last = key
		}
		var err error
		switch {
		case kind == branchPage:
			err = p.walk(ctx, t, e.child, key, depth+1)
		case e.flags == 1:
			err = p.bucket(ctx, &tree{name: string(key)}, n, page[e.value:e.end], depth+1)
		default:
			p.s.auth.collect(t.name, key, page[e.value:e.end])
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// bucket checks a bucket that page n names.
func (p *pages) bucket(ctx context.Context, t *tree, n uint64, value []byte, depth int) error {
	switch {
	case len(value) == bucketSize:
		return p.walk(ctx, t, u64(value), nil, depth)
	case len(value) < bucketSize+pageHeaderSize || u64(value) != 0 || u16(value[bucketSize+8:]) != leafPage:
		return p.s.damaged("a bucket in page %d has no valid root", n)
	}
	return p.check(ctx, t, n, value[bucketSize:], nil, depth)
}

// checkUnused fails if a page outside the tree has a record above a revision. bbolt leaves older copies of its pages behind. A
// wrong page number that leads to one gives a sound tree, which only lacks the last writes.
func (p *pages) checkUnused(ctx context.Context, revision int64) error {
	page := make([]byte, p.size)
	for n := uint64(2); n < p.count && ctx.Err() == nil; n++ {
		if p.isUsed(n) {
			continue
		}
		if _, err := p.file.ReadAt(page, int64(n*p.size)); err != nil {
			return err
		}
		count := u16(page[10:])
		if u64(page) != n || u16(page[8:]) != leafPage || count == 0 || pageHeaderSize+count*elementSize > p.size {
			continue
		}
		e := elementOf(page, count-1)
		if e.value-e.key > recordNameSize+1 || n*p.size+e.value > p.count*p.size {
			continue
		}
		name := make([]byte, e.value-e.key)
		if _, err := p.file.ReadAt(name, int64(n*p.size+e.key)); err != nil {
			return err
		}
		if isRecordName(name) && revisionOf(name) > revision {
			return p.s.refuse(saveAgain, "is damaged, or was copied during a write: it ends at revision %d, but the unused page "+
				"%d has revision %d", revision, n, revisionOf(name))
		}
	}
	return ctx.Err()
}
