//go:build unix

package client_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"syscall"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
)

// BenchmarkManyRows reports the CPU time of the client and three nodes together.
func BenchmarkManyRows(b *testing.B) {
	const shards, rows = 8, 1000
	key := func(shard, row int) []byte { return fmt.Appendf(nil, "%d/%04d", shard, row) }
	var splits [][]byte
	for shard := 1; shard < shards; shard++ {
		splits = append(splits, key(shard, 0))
	}
	db := clienttest.Start(b, clienttest.WithSplits(splits...)).Client(b)
	for shard := range shards {
		batch := client.NewBatch()
		for row := range rows {
			batch.Put(key(shard, row), make([]byte, 100))
		}
		if _, err := db.All().Batch(b.Context(), batch); err != nil {
			b.Fatal(err)
		}
	}
	multiGet := func(over int) func(context.Context) error {
		return func(ctx context.Context) error {
			keys := make([][]byte, 16)
			for i := range keys {
				keys[i] = key(i%over, rand.IntN(rows))
			}
			_, err := db.All().MultiGet(ctx, keys)
			return err
		}
	}
	scan := func(opts ...client.ScanOption) func(context.Context) error {
		return func(ctx context.Context) error {
			for _, err := range db.All().Scan(ctx, opts...) {
				if err != nil {
					return err
				}
			}
			return nil
		}
	}
	cpu := func() time.Duration {
		var u syscall.Rusage
		_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u) // its arguments are valid
		return time.Duration(u.Utime.Nano() + u.Stime.Nano())
	}
	measure := func(name string, read func(context.Context) error) {
		b.Run(name, func(b *testing.B) {
			before := cpu()
			b.SetParallelism(8)
			b.RunParallel(func(pb *testing.PB) {
				for pb.Next() {
					if err := read(b.Context()); err != nil {
						b.Error(err)
					}
				}
			})
			b.ReportMetric(float64((cpu()-before).Microseconds())/float64(b.N), "cpu-us/op")
		})
	}
	measure("get-16-in-one-shard", multiGet(1))
	measure("get-16-in-eight-shards", multiGet(shards))
	measure("scan-50-in-one-shard", scan(client.Limit(50)))
	measure("scan-8000-in-eight-shards", scan())
	for shard := range shards {
		rest, _ := db.Range(key(shard, 10), key(shard, rows)) // it is not empty
		if err := rest.DeleteAll(b.Context()); err != nil {
			b.Fatal(err)
		}
	}
	measure("scan-80-in-eight-shards", scan())
}
