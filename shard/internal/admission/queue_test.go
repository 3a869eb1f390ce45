package admission

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
)

func shardOn(id base.ShardID, stores ...base.StoreID) *base.Descriptor {
	d := &base.Descriptor{Shard: id}
	for _, s := range stores {
		d.Replicas = append(d.Replicas, base.ReplicaDesc{Store: s})
	}
	return d
}

// offer does with a write what a leader does, and reports whether it waits.
func offer(q *Queue[int], d *base.Descriptor, write int, size int64, now time.Duration) bool {
	turn, _, wait := q.Turn(d, nil, now)
	q.Charge(d, nil, size, now)
	if wait {
		q.Add(Waiting[int]{Write: write, Shard: d.Shard, Size: size, Since: now, Turn: turn})
	}
	return wait
}

func TestEachStoreGetsItsRateAndEachShardKeepsItsOrder(t *testing.T) {
	var q Queue[int]
	rates := map[base.StoreID]float64{1: 2 * mib, 2: mib}
	for store, rate := range rates {
		q.SetLimit(store, rate, time.Hour)
	}
	shards := map[base.ShardID]*base.Descriptor{7: shardOn(7, 1, 3), 8: shardOn(8, 2, 3), 9: shardOn(9, 1, 2)}
	rng := rand.New(rand.NewPCG(1, 2))
	got, open, last, next := map[base.StoreID]float64{}, map[base.ShardID]int{}, map[base.ShardID]int{}, 0
	pass := func(shard base.ShardID, write int, size int64) {
		if write <= last[shard] {
			t.Fatalf("%s: write %d after %d", shard, write, last[shard])
		}
		last[shard] = write
		for _, r := range shards[shard].Replicas {
			got[r.Store] += float64(size)
		}
	}
	const length = 20 * time.Second
	for now := time.Second; now < time.Second+length; now += time.Millisecond {
		due := q.Take(now)
		for id := base.ShardID(7); id <= 9; id++ { // eight clients each; they write while others are being handed on
			for open[id] < 8 {
				next++
				if size := 1 + rng.Int64N(8<<10); offer(&q, shards[id], next, size, now) {
					open[id]++
				} else {
					pass(id, next, size)
				}
			}
		}
		for _, w := range due {
			if open[w.Shard]--; now-w.Since > 200*time.Millisecond {
				t.Fatalf("a write to %s has waited for %s", w.Shard, now-w.Since)
			}
			pass(w.Shard, w.Write, w.Size)
		}
		q.Done(due)
	}
	for store, rate := range rates {
		if share := got[store] / length.Seconds() / rate; share < 0.98 || share > 1.02 {
			t.Errorf("%s got %.3f of its rate", store, share)
		}
	}
}

func TestAWriteWaitsOnlyForItsOwnStoresAndShard(t *testing.T) {
	var q Queue[int]
	now, slow, other := time.Minute, shardOn(7, 1, 2), shardOn(8, 1, 3)
	q.SetLimit(2, mib, now+time.Second)
	if offer(&q, slow, 1, 4*mib, now) {
		t.Error("a write waits for its own size")
	}
	if turn, store, _ := q.Turn(slow, nil, now); turn != now+4*time.Second-burst || store != 2 || !offer(&q, slow, 2, 10, now) {
		t.Errorf("the next one has its turn after %s, for %s", turn-now, store)
	}
	if offer(&q, other, 3, 10, now) {
		t.Error("a write waits for a store that it does not go to")
	}

	now += time.Second
	q.Expire(now)
	if len(q.Limits()) != 0 || !offer(&q, slow, 4, 10, now) {
		t.Errorf("limits %v; a write overtakes one of its shard once the limit has lapsed", q.Limits())
	}
	due := q.Take(now + 3*time.Second)
	if q.Done(due); len(due) != 2 || due[0].Write != 2 || due[1].Write != 4 || !q.Idle() || q.Bytes() != 0 {
		t.Errorf("took %+v; idle: %v, %d bytes", due, q.Idle(), q.Bytes())
	}
}
