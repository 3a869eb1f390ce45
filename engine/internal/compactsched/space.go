package compactsched

import (
	"sync"

	"github.com/cockroachdb/pebble/v2"
)

// tablesPerCompaction is one table and the ten that Pebble lets it overlap in the next level. A compaction out of L0 may
// be larger.
const tablesPerCompaction = 11

// CompactionBytes estimates the disk space that one compaction needs, whose inputs are deleted only after it has written all its
// output. It goes by the tables that exist, because their target sizes also count the values in blob files. Those stay in place
// when space is short.
func CompactionBytes(m *pebble.Metrics) uint64 {
	var table, all int64
	for i := range m.Levels {
		if l := &m.Levels[i]; l.TablesCount > 0 {
			table, all = max(table, l.TablesSize/l.TablesCount), all+l.TablesSize
		}
	}
	return uint64(min(tablesPerCompaction*table, all))
}

// KeptBytes returns the size of the replaced tables and blob files that readers still keep. Pebble 2.1 never sets the metric for
// such blob files, so this reads its private counters if it finds them.
func KeptBytes(db *pebble.DB) uint64 {
	mu := field[sync.Mutex](db, "mu", "Mutex")
	tables := field[uint64](db, "mu", "versions", "zombieTables", "totalSize")
	blobs := field[uint64](db, "mu", "versions", "zombieBlobs", "totalSize")
	if mu == nil || tables == nil || blobs == nil {
		m := db.Metrics()
		return m.Table.ZombieSize + m.BlobFiles.ZombieSize
	}
	mu.Lock()
	defer mu.Unlock()
	return *tables + *blobs
}
