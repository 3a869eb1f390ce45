package traffic

import (
	"math"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

// History is the history of one node, placed on the clock of the node that merges. The clocks of the two need not agree.
type History struct {
	*pb.RequestHistoryResponse
	// Received is when the response arrived.
	Received time.Time
}

// end returns the end of the last interval, as a multiple of Interval.
func (h History) end() time.Time {
	return h.Received.Add(-time.Duration(h.AgeMs) * time.Millisecond).Round(Interval)
}

// Sum has the requests of one kind, on all nodes, in one interval.
type Sum struct {
	Requests uint64
	buckets  [buckets]uint64
}

func (s *Sum) add(c *pb.RequestCounts) {
	s.Requests += c.GetRequests()
	for i, n := range c.GetBuckets() {
		s.buckets[min(uint64(c.FirstBucket)+uint64(i), buckets-1)] += n
	}
}

// Quantile returns the latency that a share q of the requests did not exceed, and false if no request was timed. The result lies
// in the right bucket, and a bucket's upper bound is 19 % above its lower bound.
func (s *Sum) Quantile(q float64) (time.Duration, bool) {
	var total uint64
	for _, n := range s.buckets {
		total += n
	}
	rank := q * float64(total)
	for i, n := range s.buckets {
		if n > 0 && rank <= float64(n) {
			position := float64(i-1) + rank/float64(n)
			return time.Duration(math.Exp2(position/bucketsPerDoubling) * float64(time.Microsecond)), true
		}
		rank -= float64(n)
	}
	return 0, false
}

// Column is one interval of the whole cluster.
type Column struct {
	Reads, Writes Sum
	// Known says that at least one node has counts for the interval.
	Known bool
	// Lacking has the nodes that may have served requests in the interval, but have no counts for it.
	Lacking []uint64
}

// Merge adds up the histories of nodes. It returns Intervals columns, oldest first, and the end of the last column. It adds the
// histograms, because the percentiles of a cluster cannot be computed from the percentiles of its nodes.
func Merge(histories []History) (columns []Column, end time.Time) {
	for i, h := range histories { // the last interval that every node has closed
		if i == 0 || h.end().Before(end) {
			end = h.end()
		}
	}
	columns = make([]Column, Intervals)
	for _, h := range histories {
		shift := len(h.Intervals) - Intervals - int(h.end().Sub(end)/Interval)
		for i := range columns {
			c := &columns[i]
			switch at := i + shift; {
			case at < 0 && h.Incarnation <= 1: // the node had not joined yet
			case at < 0 || h.Intervals[at].Unknown:
				c.Lacking = append(c.Lacking, h.NodeId)
			default:
				c.Known = true
				c.Reads.add(h.Intervals[at].Reads)
				c.Writes.add(h.Intervals[at].Writes)
			}
		}
	}
	return columns, end
}
