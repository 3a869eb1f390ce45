package main

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"math/rand/v2"
	"os"
	"time"

	"go.etcd.io/etcd/client/v3/concurrency"
	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/ctxutil"
)

// What the transactions of applications cost: CPU time beside etcd's STM, a shared counter, and readers of changing rows.

const uniformAccounts = 20_000

// alternate runs turns of some operations in random order. The CPU times include that of this process.
func alternate(cfg atomicConfig, clients int, systems []*system, ops ...func(client int) error) ([]turns, error) {
	sides := make([]turns, len(ops))
	for repeat := range cfg.Repeats {
		for _, i := range rand.Perm(len(ops)) {
			before, _, errBefore := processUse(os.Getpid())
			turn, err := sides[i].measure(systems[i%len(systems)], clients, cfg.Turn, ops[i])
			after, _, errAfter := processUse(os.Getpid())
			if err := errors.Join(err, errBefore, errAfter); err != nil {
				return nil, err
			}
			sides[i].cpu[repeat] += 1000 * (after - before).Seconds() / float64(len(turn.latencies))
		}
	}
	return sides, nil
}

func randomAccounts(n, of int) (keys [][]byte) {
	for range n {
		keys = append(keys, account(rand.IntN(of)))
	}
	return keys
}

// changeFirst reads keys in one round trip, and changes the first n of them.
func changeFirst(ctx context.Context, db *client.DB, keys [][]byte, n int) error {
	return db.Update(ctx, func(tx *client.Txn) error {
		values, err := tx.MultiGet(keys)
		for i := 0; i < n && err == nil; i++ {
			err = tx.Put(keys[i], []byte(moved(string(values[i].Bytes), 1-i%2*2)))
		}
		return err
	})
}

func changeFirstInEtcd(ctx context.Context, e *system, caller int, keys [][]byte, n int) error {
	var names []string
	for _, key := range keys {
		names = append(names, string(key))
	}
	_, err := concurrency.NewSTM(e.etcd[caller%len(e.etcd)], func(stm concurrency.STM) error {
		for i, name := range names {
			if value := stm.Get(name); i < n {
				stm.Put(name, moved(value, 1-i%2*2))
			}
		}
		return nil
	}, concurrency.WithAbortContext(ctx), concurrency.WithIsolation(concurrency.Serializable), concurrency.WithPrefetch(names...))
	return err
}

// fillAccounts calls write for all of n accounts, a hundred at a time.
func fillAccounts(n int, write func(keys [][]byte) error) (err error) {
	for from := 0; from < n && err == nil; from += 100 {
		var keys [][]byte
		for i := from; i < from+100; i++ {
			keys = append(keys, account(i))
		}
		err = write(keys)
	}
	return err
}

func measureCost(ctx context.Context, cfg atomicConfig, s, e *system) error {
	err := fillAccounts(uniformAccounts, func(keys [][]byte) error {
		return errors.Join(changeFirst(ctx, s.shardd, keys, len(keys)), changeFirstInEtcd(ctx, e, 0, keys, len(keys)))
	})
	if err != nil {
		return err
	}
	fmt.Println("\n| keys read | changed | a second | etcd | CPU of servers and client, ms | etcd | of etcd |\n|--:|--:|--:|--:|--:|--:|--:|")
	for _, k := range []struct{ read, changed int }{{2, 2}, {8, 1}} {
		change := func(int) error { return changeFirst(ctx, s.shardd, randomAccounts(k.read, uniformAccounts), k.changed) }
		sides, err := alternate(cfg, bankClients, []*system{s, e}, change, func(c int) error {
			return changeFirstInEtcd(ctx, e, c, randomAccounts(k.read, uniformAccounts), k.changed)
		})
		if err == nil && cfg.Profiles != "" {
			const length = 4 * time.Second
			var profiler errgroup.Group
			profiler.Go(func() error { return s.profile(ctx, cfg.Profiles, fmt.Sprint("read", k.read), length) })
			_, err = new(samples).turn(bankClients, length, change)
			err = errors.Join(err, profiler.Wait())
		}
		if err != nil {
			return err
		}
		ours, theirs := median(sides[0].cpu), median(sides[1].cpu)
		fmt.Printf("| %d | %d | %.0f | %.0f | %.3f | %.3f | %.2f |\n", k.read, k.changed, median(sides[0].rate), median(sides[1].rate),
			ours, theirs, ours/theirs)
	}
	return nil
}

func measureCounter(ctx context.Context, cfg atomicConfig, dir string) error {
	s, err := startAccounts(ctx, cfg.Shardd, dir, uniformAccounts)
	if err != nil {
		return err
	}
	defer s.close()
	insert := func(counters int) func(int) error {
		return func(int) error {
			return s.shardd.Update(ctx, func(tx *client.Txn) error {
				row := fmt.Append(account(rand.IntN(uniformAccounts)), "/", rand.Int())
				return errors.Join(tx.Put(row, nil), tx.Add(fmt.Append(nil, "count/", rand.IntN(counters)), 1))
			})
		}
	}
	sides, err := alternate(cfg, bankClients, []*system{s}, insert(1), insert(100_000))
	if err != nil {
		return err
	}
	one, many := median(sides[0].rate), median(sides[1].rate)
	fmt.Printf("\ninserts a second: %.0f with one counter, %.0f with separate ones, ratio %.2f\n", one, many, one/many)
	return nil
}

// measureReaders lists all accounts of the bank, beside one writer that pauses and beside many that do not.
func measureReaders(ctx context.Context, cfg atomicConfig, dir string) error {
	s, err := startAccounts(ctx, cfg.Shardd, dir, bankAccounts)
	if err != nil {
		return err
	}
	defer s.close()
	if err := fillAccounts(bankAccounts, func(keys [][]byte) error { return changeFirst(ctx, s.shardd, keys, len(keys)) }); err != nil {
		return err
	}
	all := s.shardd.All()
	list := func(rows iter.Seq2[client.Row, error]) (err error) {
		for _, err = range rows {
		}
		return err
	}
	listAll := func(tx *client.Txn) error { return list(tx.Scan(all)) }
	begin := func(int) error {
		t, err := all.Begin(ctx)
		if err != nil {
			return err
		}
		defer t.Rollback()
		return listAll(t.Txn)
	}
	fmt.Println("\n| writers | p50 of a plain scan, ms | Read / scan | Begin / scan | View / scan |\n|--:|--:|--:|--:|--:|")
	for _, load := range []struct {
		writers int
		pause   time.Duration
	}{{1, 5 * time.Millisecond}, {bankClients, 0}} {
		writing, stop := context.WithCancel(ctx)
		var writers errgroup.Group
		for range load.writers {
			writers.Go(func() (err error) {
				for err == nil && writing.Err() == nil {
					err = changeFirst(ctx, s.shardd, randomAccounts(2, bankAccounts), 2)
					ctxutil.Sleep(writing, load.pause)
				}
				return err
			})
		}
		sides, err := alternate(cfg, 1, []*system{s}, func(int) error { return list(all.Scan(ctx)) },
			func(int) error { return all.Read(ctx, listAll) }, begin, func(int) error { return all.View(ctx, listAll) })
		stop()
		if err := errors.Join(err, writers.Wait()); err != nil {
			return err
		}
		plain := median(sides[0].p50)
		fmt.Printf("| %d | %.1f | %.2f | %.2f | %.2f |\n", load.writers, plain,
			median(sides[1].p50)/plain, median(sides[2].p50)/plain, median(sides[3].p50)/plain)
	}
	return nil
}
