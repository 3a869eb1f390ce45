package figures

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/test/testutil"
)

// numberedRows are rows with the keys PREFIX/0000000 and so on. Half of each value compresses well.
type numberedRows struct {
	*client.Range
	t                *testing.T
	prefix           string
	rows, valueBytes int
}

func (n numberedRows) key(i int) []byte { return fmt.Appendf(nil, "%s/%07d", n.prefix, i) }

// each applies a step to the rows with some numbers, in batches.
func (n numberedRows) each(numbers []int, step func(*client.Batch, []byte)) {
	var group errgroup.Group
	group.SetLimit(4)
	for part := range slices.Chunk(numbers, min(2000, mib/n.valueBytes)) {
		group.Go(func() error {
			b := client.NewBatch()
			for _, i := range part {
				step(b, n.key(i))
			}
			_, err := n.Batch(n.t.Context(), b)
			return err
		})
	}
	testutil.Must(n.t, group.Wait())
}

func numbersBetween(from, to int) (numbers []int) {
	for i := from; i < to; i++ {
		numbers = append(numbers, i)
	}
	return numbers
}

func loadRows(t *testing.T, db *client.DB, prefix string, rows, valueBytes int) numberedRows {
	n := numberedRows{db.Prefix([]byte(prefix + "/")), t, prefix, rows, valueBytes}
	n.each(numbersBetween(0, rows), func(b *client.Batch, key []byte) {
		value := make([]byte, valueBytes)
		for i := range valueBytes / 2 {
			value[i] = byte(rand.Uint32())
		}
		b.Put(key, value)
	})
	return n
}

// compareRates counts the rows over gRPC, in turns with a scan in pages of the default and of the largest size.
func (n numberedRows) compareRates(kv pb.KVServiceClient) {
	t, ctx := n.t, n.t.Context()
	start, end := n.Bounds()
	rate := func(page func(start []byte, read *pb.ReadOptions) (rows int, next, token []byte)) float64 {
		began, total, read := time.Now(), 0, &pb.ReadOptions{}
		for from := start; len(from) > 0; {
			var rows int
			rows, from, read.StateToken = page(from, read)
			total += rows
		}
		if total != n.rows {
			t.Errorf("%s: read %d rows, want %d", n.prefix, total, n.rows)
		}
		return float64(total) / time.Since(began).Seconds()
	}
	scan := func(limit uint32) float64 {
		return rate(func(start []byte, read *pb.ReadOptions) (int, []byte, []byte) {
			page := testutil.Result(kv.Scan(ctx, &pb.ScanRequest{Start: start, End: end, Limit: limit, Read: read}))(t)
			return len(page.Rows), page.Next, page.StateToken
		})
	}
	var counts, toDefault, toLargest []float64
	for range sized(1, 5) {
		count := rate(func(start []byte, read *pb.ReadOptions) (int, []byte, []byte) {
			page := testutil.Result(kv.Count(ctx, &pb.CountRequest{Start: start, End: end, Read: read}))(t)
			return int(page.Rows), page.Next, page.StateToken
		})
		counts, toDefault, toLargest = append(counts, count), append(toDefault, count/scan(0)), append(toLargest, count/scan(100_000))
	}
	t.Logf("%s: %d rows counted at %.0f a second: %.1f times a scan in pages of 1,000 rows %.1f, and %.1f times one in pages of 4 MiB %.1f",
		n.prefix, n.rows, median(counts), median(toDefault), toDefault, median(toLargest), toLargest)
}

// checkEstimate compares the estimate and eight parts with exact counts.
func (n numberedRows) checkEstimate(when string) {
	t, ctx := n.t, n.t.Context()
	began := time.Now()
	estimate := testutil.Result(n.Estimate(ctx))(t)
	estimated := time.Now()
	parts := testutil.Result(n.Divide(ctx, 8))(t)
	divided := time.Now()
	var sizes []float64
	var size float64
	for _, part := range parts {
		sizes = append(sizes, float64(testutil.Result(part.Count(ctx))(t).Bytes))
		size += sizes[len(sizes)-1]
	}
	whole, worst := float64(estimate)/size-1, max(slices.Max(sizes)*8/size-1, 1-slices.Min(sizes)*8/size)
	t.Logf("%s, %s: %.0f MiB; the estimate is off by %+.1f %% in %s, and the worst of 8 parts by %.1f %% in %s", n.prefix, when, size/mib,
		100*whole, estimated.Sub(began).Round(time.Millisecond), 100*worst, divided.Sub(estimated).Round(time.Millisecond))
	if math.Abs(whole) > 0.2 || worst > 0.2 || len(parts) != 8 {
		t.Errorf("%s, %s: the error is above 20 %%; the parts have %.0f bytes", n.prefix, when, sizes)
	}
}

// Values of 1,000 bytes lie in blob files. The deletions leave a quarter of the rows, which is at least 64 MiB.
func TestFiguresOfCountsAndEstimates(t *testing.T) {
	begin(t)
	c := newCluster(t, 3)
	c.StartAll()
	c.Init(nil)
	db := c.DB(client.WithTimeout(time.Minute))
	kv := pb.NewKVServiceClient(c.DialEtcd(c.Addrs()[0]))
	for _, valueBytes := range []int{100, 1000} {
		million := loadRows(t, db, fmt.Sprint("million-", valueBytes), sized(2000, 1_000_000), valueBytes)
		million.compareRates(kv)
		million.checkEstimate("after the load")
		testutil.Must(t, million.DeleteAll(t.Context()))

		least := loadRows(t, db, fmt.Sprint("least-", valueBytes), sized(2000, 64*mib/(valueBytes+17)), valueBytes)
		least.checkEstimate("just after the load")
		testutil.Must(t, least.DeleteAll(t.Context()))

		n := loadRows(t, db, fmt.Sprint("values-", valueBytes), sized(2000, 256*mib/(valueBytes+18)), valueBytes)
		n.checkEstimate("just after the load")
		at := n.key(n.rows * 2 / 5)
		c.Do(harness.Split(c.ShardOf(at).GetShardId(), at))
		n.checkEstimate("just after a split")
		middle := testutil.Result(n.Range.Range(n.key(n.rows/4), n.key(n.rows*7/12)))(t)
		testutil.Must(t, middle.DeleteAll(t.Context()))
		n.checkEstimate("just after a range deletion")
		remove := func(b *client.Batch, key []byte) { b.Delete(key) }
		n.each(numbersBetween(0, n.rows/6), remove)
		n.checkEstimate("just after deleting the oldest rows one by one")
		n.each(slices.DeleteFunc(numbersBetween(n.rows/6, n.rows), func(i int) bool {
			return i >= n.rows/4 && i < n.rows*7/12 || rand.IntN(100) >= 49
		}), remove)
		n.checkEstimate("just after deleting half of the rest at random")
		testutil.Must(t, n.DeleteAll(t.Context()))
	}
}
