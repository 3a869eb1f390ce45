package client_test

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
)

// The counter lies in the third of four shards. All that add to it also write a row of their own in the second, so
// that they go through a coordinator.

func counterKey() []byte { return []byte("p") }

// counterLoad is a cluster whose callers add to the counter.
type counterLoad struct {
	*clienttest.Cluster
	t       *testing.T
	db      *client.DB
	commits atomic.Int64
	rows    atomic.Int64
	holders sync.WaitGroup
}

func startCounterLoad(t *testing.T) *counterLoad {
	c := clienttest.Start(t, splitAt("f", "m", "t"))
	for key, leader := range map[string]int{"a": 2, "g": 0, "p": 1, "z": 2} {
		c.TransferLeader(t, []byte(key), c.Nodes()[leader])
	}
	l := &counterLoad{Cluster: c, t: t, db: c.Client(t)}
	for _, key := range []string{"a", "g", "z"} { // finds the leaders
		succeeds(l.db.All().Batch(t.Context(), client.NewBatch().Add(counterKey(), 0).Delete([]byte(key))))(t)
	}
	time.Sleep(time.Second)
	c.SetPeerLatency(2 * time.Millisecond)
	return l
}

// run has four callers add to the counter for a time, and returns the number of their commits in a second.
func (l *counterLoad) run(lasts time.Duration) float64 {
	before, began := l.commits.Load(), time.Now()
	var wg sync.WaitGroup
	for caller := range 4 {
		wg.Go(func() {
			for ; time.Since(began) < lasts; time.Sleep(10 * time.Millisecond) {
				l.add(putAndAdd, fmt.Appendf(nil, "g%d", caller))
				l.commits.Add(1)
			}
		})
	}
	wg.Wait()
	return float64(l.commits.Load()-before) / time.Since(began).Seconds()
}

// adder is a way to write a key and to add 1 to the counter.
type adder int

const (
	putAndAdd adder = iota
	addTwice        // the key is a counter too
	withVersion
	plainBatch
)

func (l *counterLoad) add(how adder, key []byte) {
	ctx := within(l.t, time.Minute)
	own := fmt.Appendf(nil, "h%d", l.rows.Add(1))
	var err error
	if how == plainBatch {
		_, err = l.db.All().Batch(ctx, client.NewBatch().Put(own, nil).Put(key, nil).Add(counterKey(), 1))
	} else {
		err = l.db.Update(ctx, func(tx *client.Txn) error {
			if how == withVersion {
				tx.ReturnVersion(new(uint64))
			}
			if how == addTwice {
				return errors.Join(tx.Put(own, nil), tx.Add(counterKey(), 1), tx.Add(key, 1))
			}
			return errors.Join(tx.Put(own, nil), tx.Put(key, nil), tx.Add(counterKey(), 1))
		})
	}
	if err != nil {
		l.t.Errorf("write %s and add to the counter: %v", key, err)
	}
}

// The ways to make a key unavailable. A claim or a lock lasts for more than two seconds, and an election for over half a second.

func (l *counterLoad) claim(key []byte) {
	succeeds(unaryClient(l.t, l.Cluster).Claim(l.t.Context(), claimOf(key, 3*time.Second)))(l.t)
}

// lock starts a batch that locks the key, and then waits for a higher one.
func (l *counterLoad) lock(key []byte) {
	higher := []byte("zz")
	l.claim(higher)
	l.holders.Go(func() {
		if _, err := l.db.All().Batch(l.t.Context(), client.NewBatch().Put([]byte("b"), nil).Put(key, nil).Put(higher, nil)); err != nil {
			l.t.Error(err)
		}
	})
	time.Sleep(50 * time.Millisecond)
}

func (l *counterLoad) crashLeader(key []byte) {
	l.Leader(l.t, key).Crash(l.t)
	time.Sleep(10 * time.Millisecond)
}

func TestAWaitingAdditionDoesNotSlowTheOthersOfItsCounter(t *testing.T) {
	const before, beside, after = "a", "q", "z" // where the key lies, seen from the counter's shard
	claimed, locked, leaderless := (*counterLoad).claim, (*counterLoad).lock, (*counterLoad).crashLeader
	for name, tc := range map[string]struct {
		key     string
		block   func(*counterLoad, []byte)
		how     adder
		first   bool // the waiter arrives before the others, and so starts their line
		waiters int
	}{
		"the first of a line, for a lower key":     {before, claimed, putAndAdd, true, 1},
		"the first of a line, in the same shard":   {beside, claimed, putAndAdd, true, 1},
		"the first of a line, for a higher key":    {after, claimed, putAndAdd, true, 1},
		"a member, for a lower key":                {before, claimed, putAndAdd, false, 1},
		"a member, in the same shard":              {beside, claimed, putAndAdd, false, 1},
		"a member, for a higher key":               {after, claimed, putAndAdd, false, 1},
		"with its version, in the same shard":      {beside, claimed, withVersion, false, 1},
		"with its version, for a higher key":       {after, claimed, withVersion, false, 1},
		"a batch, for a lower key":                 {before, claimed, plainBatch, false, 1},
		"a batch, for a higher key":                {after, claimed, plainBatch, false, 1},
		"for a lower counter":                      {before, claimed, addTwice, true, 1},
		"for a higher counter":                     {after, claimed, addTwice, false, 1},
		"for a lock on a lower key":                {before, locked, putAndAdd, true, 1},
		"for a lock in the same shard":             {beside, locked, putAndAdd, false, 1},
		"for a lock on a higher key":               {after, locked, plainBatch, false, 1},
		"a batch, for a lock in the same shard":    {beside, locked, plainBatch, false, 1},
		"for a counter in the same shard":          {beside, claimed, addTwice, false, 1},
		"for the leader of a lower key":            {before, leaderless, putAndAdd, true, 1},
		"for the leader of a higher key":           {after, leaderless, putAndAdd, false, 1},
		"a batch, for the leader of a lower key":   {before, leaderless, plainBatch, false, 1},
		"many transactions, for a lower key":       {before, claimed, putAndAdd, true, 16},
		"many transactions, in the same shard":     {beside, claimed, putAndAdd, false, 16},
		"many with their versions, for a high key": {after, claimed, withVersion, false, 16},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := startCounterLoad(t)
				alone := l.run(200 * time.Millisecond)
				blocked := time.Now()
				tc.block(l, []byte(tc.key))
				var waiters sync.WaitGroup
				for i := range tc.waiters {
					waiters.Go(func() {
						if !tc.first {
							time.Sleep(100 * time.Millisecond)
						}
						time.Sleep(time.Duration(i) * 50 * time.Millisecond)
						l.add(tc.how, []byte(tc.key))
						if took := time.Since(blocked); took < 500*time.Millisecond {
							t.Errorf("the key was unavailable for only %s", took)
						}
					})
				}
				time.Sleep(5 * time.Millisecond)
				during := l.run(2 * time.Second)
				t.Logf("the others commit %.0f times a second alone, and %.0f times beside the waiter", alone, during)
				if during < alone*8/10 {
					t.Error("they have lost more than a fifth of their rate")
				}
				waiters.Wait()
				l.holders.Wait()
				if got, want := numberAt(t, l.db, counterKey()), l.commits.Load()+int64(tc.waiters); got != want {
					t.Errorf("the counter is %d, want %d", got, want)
				}
			})
		})
	}
}

func TestAdditionsThatWaitForDifferentKeysDoNotSlowTheOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := startCounterLoad(t)
		alone := l.run(200 * time.Millisecond)
		var waiters sync.WaitGroup
		keys := []string{"a1", "q1", "z1", "a2", "q2", "z2"}
		for i, key := range keys {
			l.claim([]byte(key))
			waiters.Go(func() {
				time.Sleep(time.Duration(i) * 200 * time.Millisecond)
				l.add(adder(i%4), []byte(key))
			})
		}
		if during := l.run(2 * time.Second); during < alone*8/10 {
			t.Errorf("the others commit %.0f times a second alone, and %.0f times beside the waiters", alone, during)
		}
		waiters.Wait()
		if got, want := numberAt(t, l.db, counterKey()), l.commits.Load()+int64(len(keys)); got != want {
			t.Errorf("the counter is %d, want %d", got, want)
		}
	})
}

func TestAnAdditionIsNotStarvedByASeriesOfSlowTransactions(t *testing.T) {
	const hold = 300 * time.Millisecond
	for name, tc := range map[string]struct {
		key       string
		busyAfter time.Duration // when the others begin to add to the counter
	}{
		"on a lower key":    {"a", 0},
		"in the same shard": {"q", 0},
		"on a higher key":   {"z", 0},
		"on a lower key, and the counter becomes busy meanwhile":  {"a", hold},
		"on a higher key, and the counter becomes busy meanwhile": {"z", hold},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := startCounterLoad(t)
				unary := unaryClient(t, l.Cluster)
				var done atomic.Bool
				var wg sync.WaitGroup
				for range 2 { // so that one always waits for the key
					wg.Go(func() {
						for !done.Load() {
							_, _ = unary.Claim(t.Context(), claimOf([]byte(tc.key), hold))
						}
					})
				}
				wg.Go(func() {
					time.Sleep(tc.busyAfter)
					l.run(6*hold - tc.busyAfter) // for longer than the addition may take
				})
				time.Sleep(100 * time.Millisecond)
				if took := timed(func() { l.add(withVersion, []byte(tc.key)) }); took > 5*hold {
					t.Errorf("the addition took %s", took)
				}
				done.Store(true)
				wg.Wait()
			})
		})
	}
}

func TestMetricsTellWhetherAdditionsShareTheirCommits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := startCounterLoad(t)
		before := clusterSum(t, l.Cluster, "shardd_txn_fallbacks_total")
		l.run(time.Second)
		commits := float64(l.commits.Load())
		l.add(withVersion, []byte("g"))
		if grouped := clusterSum(t, l.Cluster, "shardd_txn_group_commits_total"); grouped < commits/2 || grouped > commits {
			t.Errorf("%v of %v commits count as shared", grouped, commits)
		}
		if n := clusterSum(t, l.Cluster, "shardd_txn_fallbacks_total") - before; n != 1 {
			t.Errorf("%v fallbacks, want 1", n)
		}
	})
}
