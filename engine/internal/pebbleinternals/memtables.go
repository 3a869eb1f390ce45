package pebbleinternals

import "github.com/cockroachdb/pebble/v2"

// WithoutTables returns the filters with which an iterator sees only the rows in memtables. Pebble has no option for that. But it writes
// a certain block property into every table, and skips a table if a filter on that property rejects it.
//
// If Pebble renames the property, the iterator sees all rows. An estimate is then still right, but reads every key of its range.
// TestAnEstimateReadsFewKeys in package engine tests this.
func WithoutTables() []pebble.BlockPropertyFilter { return []pebble.BlockPropertyFilter{noTable{}} }

type noTable struct{}

func (noTable) Name() string                                        { return "obsolete-key" }
func (noTable) Intersects([]byte) (bool, error)                     { return false, nil }
func (noTable) SyntheticSuffixIntersects(_, _ []byte) (bool, error) { return false, nil }
