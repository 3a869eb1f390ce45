package pebbleinternals

import (
	"reflect"
	"sync"

	"github.com/cockroachdb/pebble/v2"
)

// Pebble has no call that changes its sizes, and Open copies the options. TryResize reaches that copy through private fields.
//
// Without it, Pebble has to open with the largest sizes. Three small stores on a machine with 24 GiB then take 1,259 MiB under updates
// instead of 715 MiB, for the same CPU time. To measure that, let Check fail in one of two builds, and compare them with
// go run -C bench/peers . builds --only uniform-update-c256.
//
// INVARIANT(resize): once it is open, Pebble 2.1 reads MemTableSize, LBaseMaxBytes and TargetFileSizes only under DB.mu, or under
// commitPipeline.mu when it creates a log. A writer that holds both locks therefore races with nothing. With the race detector,
// TestTheMemTableBeginsToGrowWithoutARestart in package engine tests this.
//
// The size from which a batch bypasses the memtable is read without a lock. It stays as it is, which is safe while sizes only rise.

// TryResize raises the sizes of db's memtables, base level and tables to those in to. It does nothing and returns false while a
// commit holds the pipeline, because a write stall can last for any time. It must not be called from one of Pebble's events.
func TryResize(db *pebble.DB, to *pebble.Options) bool {
	if Check() != nil {
		return false
	}
	in, _ := fieldsOf(db)
	if !in.commitMu.TryLock() {
		return false
	}
	defer in.commitMu.Unlock()
	in.mu.Lock()
	defer in.mu.Unlock()
	o := in.opts
	o.MemTableSize, o.LBaseMaxBytes = max(o.MemTableSize, to.MemTableSize), max(o.LBaseMaxBytes, to.LBaseMaxBytes)
	for i, size := range to.TargetFileSizes {
		o.TargetFileSizes[i] = max(o.TargetFileSizes[i], size)
	}
	return true
}

// KeptBytes returns the size of the replaced tables and blob files that readers still keep. Pebble 2.1 never sets the metric for
// such blob files, so this reads its private counters. Without them the result is too low. The account of free space then counts less
// as about to be freed, so it refuses jobs earlier, and pins can keep more than their share.
func KeptBytes(db *pebble.DB) uint64 {
	if Check() != nil {
		m := db.Metrics()
		return m.Table.ZombieSize + m.BlobFiles.ZombieSize
	}
	in, _ := fieldsOf(db)
	in.mu.Lock()
	defer in.mu.Unlock()
	return *in.keptTables + *in.keptBlobs
}

type fields struct {
	commitMu, mu          *sync.Mutex // in lock order
	opts                  *pebble.Options
	keptTables, keptBlobs *uint64
}

func fieldsOf(db *pebble.DB) (in fields, ok bool) {
	in = fields{
		commitMu: field[sync.Mutex](db, "commit", "mu"), mu: field[sync.Mutex](db, "mu", "Mutex"), opts: field[pebble.Options](db, "opts"),
		keptTables: field[uint64](db, "mu", "versions", "zombieTables", "totalSize"),
		keptBlobs:  field[uint64](db, "mu", "versions", "zombieBlobs", "totalSize"),
	}
	return in, in.commitMu != nil && in.mu != nil && in.opts != nil && in.keptTables != nil && in.keptBlobs != nil
}

// field follows a path of field names, and returns nil unless it leads to a T. A nil pointer on the way leads to a new zero value.
func field[T any](db *pebble.DB, path ...string) *T {
	v := reflect.ValueOf(db).Elem()
	for _, name := range path {
		if v.Kind() != reflect.Struct {
			return nil
		}
		v = v.FieldByName(name)
		if v.Kind() == reflect.Pointer && v.IsNil() {
			v = reflect.New(v.Type().Elem())
		}
		v = reflect.Indirect(v)
	}
	if !v.IsValid() || v.Type() != reflect.TypeFor[T]() {
		return nil
	}
	return (*T)(v.Addr().UnsafePointer())
}
