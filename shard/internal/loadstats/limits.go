package loadstats

import (
	"cmp"

	"github.com/shardd/shardd/internal/defaults"
)

// Limits say when a shard should be split. In each field, 0 selects the default and a negative value disables the limit.
type Limits struct {
	// Bytes is the size on disk at which a shard splits, 256 MiB. At twice that its leader refuses writes that add
	// bytes. Smaller shards move and recover faster and cost more groups.
	Bytes int64
	// Requests is the number of reads and writes per second at which a shard splits by load, 2500: at the 45 to 90 us of
	// the servers' CPU that an operation of a mixed workload was measured to take, between a tenth and a quarter of a
	// core, so that a handful of such shards fills a small machine and there is something to spread.
	Requests float64
	// RequestBytes is the number of bytes read and written per second at which a shard splits by load, 32 MiB: what
	// a node moves for snapshots by default, so that a shard can be moved faster than it is written.
	RequestBytes float64
	// CPUMicros is the estimate of CPU at which a shard splits by load, 500,000 us per second: half of a core. Scans, and
	// writes with large values, come to it before they come to the others.
	CPUMicros float64
}

// WithDefaults returns the limits with the default where a field is zero.
func (l Limits) WithDefaults() Limits {
	l.Bytes = cmp.Or(l.Bytes, defaults.SplitBytes)
	l.Requests = cmp.Or(l.Requests, defaults.SplitLoadRequests)
	l.RequestBytes = cmp.Or(l.RequestBytes, defaults.SplitLoadBytes)
	l.CPUMicros = cmp.Or(l.CPUMicros, defaults.SplitCPUMicros)
	return l
}

// Busy reports whether a load calls for a split.
func (l *Limits) Busy(rate Load) bool {
	return l.Requests > 0 && rate.Requests() >= l.Requests || l.RequestBytes > 0 && rate.Bytes() >= l.RequestBytes ||
		l.CPUMicros > 0 && rate.CPUMicros >= l.CPUMicros
}

// From these rates on requests are sampled. The samples of a shard take some 25 KiB.
const (
	watchedRequests = 100
	watchedBytes    = 4 << 20
	watchedMicros   = 20_000
)

// watched reports whether the requests of a shard are to be sampled. over is the factor by which the load may be below
// the limits.
func (l *Limits) watched(rate Load, over float64) bool {
	requests, size := float64(watchedRequests), float64(watchedBytes)
	if l.Requests > 0 {
		requests = min(requests, l.Requests/4)
	}
	if l.RequestBytes > 0 {
		size = min(size, l.RequestBytes/4)
	}
	return rate.Requests()*over >= requests || rate.Bytes()*over >= size || rate.CPUMicros*over >= watchedMicros
}
