package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/client"
)

// Batches over several shards that share a key: repeated by one client, and offered faster than the key can take them.

const (
	accountsPerShard = 10_000
	// overloadFactor is the offered load, as a multiple of the peak.
	overloadFactor = 3
	hotDeadline    = 250 * time.Millisecond
)

// commonKey returns the key of a shard that all batches share. otherKey returns a random other key of the shard.
func commonKey(shard int) []byte { return account(shard * accountsPerShard) }
func otherKey(shard int) []byte {
	return account(shard*accountsPerShard + 1 + rand.IntN(accountsPerShard-1))
}

// addToAll adds 1 to each key in one batch.
func addToAll(ctx context.Context, db *client.DB, keys ...[]byte) error {
	b := client.NewBatch()
	for _, key := range keys {
		b.Add(key, 1)
	}
	_, err := db.All().Batch(ctx, b)
	return err
}

// addToEach adds 1 to each key with concurrent, independent writes.
func addToEach(ctx context.Context, db *client.DB, keys ...[]byte) error {
	var writes errgroup.Group
	for _, key := range keys {
		writes.Go(func() error { return addToAll(ctx, db, key) })
	}
	return writes.Wait()
}

// turns holds one value for each repeat of a measurement.
type turns struct{ rate, p50, cpu []float64 }

// measure runs one turn of a closed loop. It records the rate, the median latency in ms, and the server CPU time per operation
// in ms.
func (t *turns) measure(s *system, clients int, d time.Duration, op func(client int) error) (*samples, error) {
	before, _, err := s.use()
	if err != nil {
		return nil, err
	}
	turn := new(samples)
	rate, err := turn.turn(clients, d, op)
	if err != nil {
		return nil, err
	}
	after, _, err := s.use()
	t.rate, t.p50 = append(t.rate, rate), append(t.p50, 1000*turn.percentile(50).Seconds())
	t.cpu = append(t.cpu, 1000*(after-before).Seconds()/float64(len(turn.latencies)))
	return turn, err
}

// measureRepeat has one client repeat a batch of four keys, of which one is always the same. The same writes without
// atomicity show what consensus in four shards costs on this machine.
func measureRepeat(ctx context.Context, cfg atomicConfig, dir string) error {
	s, err := startAccounts(ctx, cfg.Shardd, dir, atomicShards*accountsPerShard)
	if err != nil {
		return err
	}
	defer s.close()
	oneShard := func() [][]byte { return [][]byte{commonKey(0), otherKey(0), otherKey(0), otherKey(0)} }
	fourShards := func() [][]byte { return [][]byte{commonKey(0), otherKey(1), otherKey(2), otherKey(3)} }
	kinds := []struct {
		name  string
		keys  func() [][]byte
		write func(context.Context, *client.DB, ...[]byte) error
		turns
	}{
		{name: "within one shard", keys: oneShard, write: addToAll},
		{name: "over 4 shards", keys: fourShards, write: addToAll},
		{name: "not atomic: 4 writes at once", keys: fourShards, write: addToEach},
	}
	for range cfg.Repeats {
		for _, i := range rand.Perm(len(kinds)) {
			k := &kinds[i]
			if _, err := k.measure(s, 1, cfg.Turn, func(int) error { return k.write(ctx, s.shardd, k.keys()...) }); err != nil {
				return err
			}
		}
	}
	fmt.Println("\n| repeated batch with a common key | p50, ms | server CPU per batch, ms | p50 / p50 within one shard |\n|---|--:|--:|--:|")
	for _, k := range kinds {
		p50 := median(k.p50)
		fmt.Printf("| %s | %.2f | %.2f | %.2f |\n", k.name, p50, median(k.cpu), p50/median(kinds[0].p50))
	}
	return nil
}

// measureHot compares the goodput of batches on hot keys under overload with their peak rate. The peak is the best rate of
// closed loops with 1, 4 and 16 clients.
func measureHot(ctx context.Context, cfg atomicConfig, dir string) error {
	s, err := startAccounts(ctx, cfg.Shardd, dir, atomicShards*accountsPerShard)
	if err != nil {
		return err
	}
	defer s.close()
	fmt.Printf("\n| hot keys of a batch over 2 shards | peak, batches/s | goodput at %d times the peak | goodput / peak |\n"+
		"|---|--:|--:|--:|\n", overloadFactor)
	for _, shape := range []struct {
		name      string
		low, high func(shard int) []byte
	}{{"both", commonKey, commonKey}, {"the first", commonKey, otherKey}, {"the last", otherKey, commonKey}} {
		batch := func(ctx context.Context) error { return addToAll(ctx, s.shardd, shape.low(0), shape.high(1)) }
		var peaks, goodputs []float64
		for range cfg.Repeats {
			peak := 0.0
			for _, clients := range []int{1, 4, 16} {
				rate, err := new(samples).turn(clients, cfg.Turn/4, func(int) error { return batch(ctx) })
				if err != nil {
					return err
				}
				peak = max(peak, rate)
			}
			peaks, goodputs = append(peaks, peak), append(goodputs, offer(ctx, overloadFactor*peak, cfg.Turn, batch))
		}
		peak, goodput := median(peaks), median(goodputs)
		fmt.Printf("| %s | %.0f | %.0f | %.2f |\n", shape.name, peak, goodput, goodput/peak)
	}
	return nil
}

// offer starts operations at a fixed rate, whether or not earlier ones have ended. It returns how many succeed per second
// during the time d, which begins once the queues have filled.
func offer(ctx context.Context, rate float64, d time.Duration, op func(context.Context) error) float64 {
	const warmUp = 2 * hotDeadline
	var succeeded atomic.Int64
	began := time.Now()
	atRate(ctx, began, rate, warmUp+d, func(time.Time) {
		ctx, cancel := context.WithTimeout(ctx, hotDeadline)
		defer cancel()
		err := op(ctx)
		if at := time.Since(began) - warmUp; err == nil && at >= 0 && at < d {
			succeeded.Add(1)
		}
	})
	return float64(succeeded.Load()) / d.Seconds()
}
