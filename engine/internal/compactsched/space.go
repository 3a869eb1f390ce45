package compactsched

import "github.com/cockroachdb/pebble/v2"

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
