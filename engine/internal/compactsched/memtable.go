package compactsched

import "math"

// storePerMemTable is how many times larger than its memtable a store is while the memtable grows.
const storePerMemTable = 128

// MemTableSize is the rule by which the memtable grows with the store, from Least to Most bytes.
//
// Every flush adds files, and with writes all over the key space its blob file overlaps all others. A larger memtable therefore
// keeps the number of files and the blob depth of a large store low. In a small store it would only cost memory, disk space for
// the write-ahead log, and time after a crash.
type MemTableSize struct{ Least, Most int64 }

// For returns the size at which the memtable of a store with so many bytes is flushed.
func (s MemTableSize) For(storeBytes int64) int64 {
	return min(max(storeBytes/storePerMemTable, s.Least), s.Most)
}

// flushes returns how many flushes it takes to load a store with so many bytes. It is the integral of 1/For.
func (s MemTableSize) flushes(storeBytes int64) int64 {
	small, large := storePerMemTable*s.Least, storePerMemTable*s.Most
	growing := storePerMemTable * math.Log(float64(min(max(storeBytes, small), large))/float64(small))
	return min(storeBytes, small)/s.Least + int64(growing) + max(storeBytes-large, 0)/s.Most
}
