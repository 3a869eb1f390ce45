package snapfile

import (
	"bufio"
	"encoding/binary"
	"hash/fnv"
	"slices"
)

// The format of bbolt's pages is described in ../pages.go. A file has two meta pages, an empty free list, and then the nodes of its
// trees. Each node follows its children.

var native = binary.NativeEndian

const (
	pageSize      = 4096
	headerSize    = 16
	elementSize   = 16
	freeListPage  = 2
	firstTreePage = 3

	branchFlag, leafFlag, metaFlag, freeListFlag = 0x01, 0x02, 0x04, 0x10
	bucketElement                                = 1

	// leafBytes is the size of a leaf, unless one element is larger. With several pages, less of the last one is wasted.
	leafBytes = 4 * pageSize
	// fanOut is the number of children of a branch. With etcd's keys, the branch then fits in one page.
	fanOut = 100
)

// file numbers and writes pages. Without out, it only numbers them.
type file struct {
	out  *bufio.Writer
	next uint64 // the number of the next page
	err  error  // of out
}

// write writes one node, and pads it to whole pages.
func (f *file) write(number uint64, flags uint16, count int, parts ...[]byte) {
	size := headerSize
	for _, part := range parts {
		size += len(part)
	}
	pages := pagesFor(size)
	header := native.AppendUint16(native.AppendUint16(native.AppendUint64(nil, number), flags), uint16(count))
	var padding [pageSize]byte
	for _, part := range slices.Concat([][]byte{native.AppendUint32(header, uint32(pages-1))}, parts, [][]byte{padding[:pages*pageSize-size]}) {
		_, f.err = f.out.Write(part) // a bufio.Writer repeats its first error
	}
}

func pagesFor(size int) int { return (size + pageSize - 1) / pageSize }

func (f *file) writeFirstPages(pages uint64) {
	const magic, version = 0xED0CDAED, 2
	for number := range uint64(2) {
		var meta []byte
		for _, n := range []uint32{magic, version, pageSize, 0} {
			meta = native.AppendUint32(meta, n)
		}
		root, transaction := pages-1, number
		for _, n := range []uint64{root, 0, freeListPage, pages, transaction} {
			meta = native.AppendUint64(meta, n)
		}
		sum := fnv.New64a()
		_, _ = sum.Write(meta) // never fails
		f.write(number, metaFlag, 0, native.AppendUint64(meta, sum.Sum64()))
	}
	f.write(freeListPage, freeListFlag, 0)
}

// element is a key and a value in a leaf, or a key and a child in a branch.
type element struct {
	keySize, valueSize int
	child              uint64
}

// node is a leaf or a branch that is not written yet.
type node struct {
	elements []element
	data     []byte // the keys and values; empty if the file only numbers pages
	size     int    // of the elements with their keys and values
}

func (n *node) append(e element) {
	n.elements, n.size = append(n.elements, e), n.size+elementSize+e.keySize+e.valueSize
}

// tree builds a B+ tree from keys in ascending order.
type tree struct {
	file   *file
	flags  uint32  // of the elements of its leaves
	levels []*node // the leaf, and then the branches above it
}

func (t *tree) level(i int) *node {
	if i == len(t.levels) {
		t.levels = append(t.levels, &node{})
	}
	return t.levels[i]
}

// add adds a key and its value.
func (t *tree) add(key, value []byte) {
	if t.reserve(len(key), len(value)); t.file.out != nil {
		t.levels[0].data = append(append(t.levels[0].data, key...), value...)
	}
}

// reserve adds an element to the leaf, without its bytes.
func (t *tree) reserve(keySize, valueSize int) {
	leaf := t.level(0)
	if len(leaf.elements) > 0 && headerSize+leaf.size+elementSize+keySize+valueSize > leafBytes {
		t.flush(0, len(leaf.elements))
	}
	leaf.append(element{keySize: keySize, valueSize: valueSize})
}

// flush writes the first elements of a level as one node, and adds that node to the level above.
func (t *tree) flush(level, count int) {
	n, parent := t.levels[level], t.level(level+1)
	keySize := n.elements[0].keySize
	if t.file.out != nil {
		parent.data = append(parent.data, n.data[:keySize]...)
	}
	parent.append(element{keySize: keySize, child: t.write(level, count)})
	// bbolt requires two children of every branch, so two stay behind for the last branch of the level.
	if len(parent.elements) == fanOut+2 {
		t.flush(level+1, fanOut)
	}
}

// write writes the first elements of a level as one node, removes them, and returns the number of the node's first page.
func (t *tree) write(level, count int) uint64 {
	n, number := t.levels[level], t.file.next
	var list []byte
	dataSize := 0
	for i, e := range n.elements[:count] {
		distance := uint32((count-i)*elementSize + dataSize) // from the element to its key
		if dataSize += e.keySize + e.valueSize; level > 0 {
			list = native.AppendUint64(native.AppendUint32(native.AppendUint32(list, distance), uint32(e.keySize)), e.child)
			continue
		}
		for _, field := range []uint32{t.flags, distance, uint32(e.keySize), uint32(e.valueSize)} {
			list = native.AppendUint32(list, field)
		}
	}
	if t.file.out != nil {
		flags := uint16(branchFlag)
		if level == 0 {
			flags = leafFlag
		}
		t.file.write(number, flags, count, list, n.data[:dataSize])
		n.data = slices.Delete(n.data, 0, dataSize)
	}
	t.file.next += uint64(pagesFor(headerSize + len(list) + dataSize))
	n.elements, n.size = slices.Delete(n.elements, 0, count), n.size-len(list)-dataSize
	return number
}

// finish writes the remaining nodes, and returns the page of the root.
func (t *tree) finish() uint64 {
	t.level(0)
	for level := 0; ; level++ {
		count := len(t.levels[level].elements)
		if level == len(t.levels)-1 {
			return t.write(level, count)
		}
		t.flush(level, count)
	}
}
