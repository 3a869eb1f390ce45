package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/sysinfo"
)

// What batches over several shards and transactions cost. Each comparison alternates within one run.

type atomicConfig struct {
	Shardd, Etcd string
	Profiles     string
	Repeats      int
	Turn         time.Duration
	Only         []string
}

const (
	atomicShards = 16
	bankAccounts = 1000
	bankClients  = 64
	bankBalance  = 1000
)

func atomicCommand() *cobra.Command {
	cfg := atomicConfig{}
	c := &cobra.Command{Use: "atomic", Short: "Batches over shards, hot keys, and transfers beside etcd's STM", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runAtomic(cmd.Context(), cfg) }}
	f := c.Flags()
	f.StringVar(&cfg.Shardd, "shardd", "", "the binary of shardd")
	f.StringVar(&cfg.Etcd, "etcd", "", "the binary of etcdnode")
	f.StringVar(&cfg.Profiles, "profiles", "", "write the nodes' CPU profiles of the part cost to this folder")
	f.IntVar(&cfg.Repeats, "repeats", 5, "alternating repeats of each part")
	f.DurationVar(&cfg.Turn, "turn", 2*time.Second, "duration of one repeat")
	f.StringArrayVar(&cfg.Only, "only", []string{"repeat", "hot", "bank", "cost", "counter", "readers"}, "run only this part; repeatable")
	return c
}

type atomicPart func(ctx context.Context, cfg atomicConfig, dir string) error

func runAtomic(ctx context.Context, cfg atomicConfig) error {
	parts := map[string]atomicPart{
		"repeat": measureRepeat, "hot": measureHot, "bank": besideEtcd(bankAccounts, measureBank),
		"cost": besideEtcd(uniformAccounts, measureCost), "counter": measureCounter, "readers": measureReaders,
	}
	if cfg.Repeats < 1 || cfg.Turn <= 0 {
		return errors.New("--repeats and --turn must be positive")
	}
	fmt.Println(sysinfo.DescribeMachine())
	for _, name := range cfg.Only {
		if parts[name] == nil {
			return fmt.Errorf("--only %s: want repeat, hot, bank, cost, counter or readers", name)
		}
		if err := inScratch(os.TempDir(), func(dir string) error { return parts[name](ctx, cfg, dir) }); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

func account(i int) []byte { return fmt.Appendf(nil, "account/%06d", i) }

// startAccounts starts a cluster whose shards divide so many accounts evenly.
func startAccounts(ctx context.Context, binary, dir string, accounts int) (*system, error) {
	var splits [][]byte
	for i := 1; i < atomicShards; i++ {
		splits = append(splits, account(i*accounts/atomicShards))
	}
	return sharddCluster{binary: binary, dir: dir, splits: splits, flags: []string{"--balance=false", "--pprof"}}.start(ctx)
}

// samples holds the turns of one side.
type samples struct{ latencies []time.Duration }

// turn calls op from so many goroutines for a time, each at least once, and returns the rate of this turn.
func (t *samples) turn(clients int, d time.Duration, op func(client int) error) (float64, error) {
	began, before := time.Now(), len(t.latencies)
	errs, latencies := make([]error, clients), make([][]time.Duration, clients)
	var wg sync.WaitGroup
	for c := range clients {
		wg.Go(func() {
			for from := time.Now(); (from.Sub(began) < d || latencies[c] == nil) && errs[c] == nil; from = time.Now() {
				errs[c] = op(c)
				latencies[c] = append(latencies[c], time.Since(from))
			}
		})
	}
	wg.Wait()
	took := time.Since(began)
	t.latencies = append(t.latencies, slices.Concat(latencies...)...)
	return float64(len(t.latencies)-before) / took.Seconds(), cmp.Or(errs...)
}

func (t *samples) percentile(p int) time.Duration {
	slices.Sort(t.latencies)
	return t.latencies[len(t.latencies)*p/100].Round(time.Microsecond)
}

// moved returns a balance after a transfer. An account that does not exist has bankBalance.
func moved(balance string, by int) string {
	n, err := strconv.Atoi(balance)
	if err != nil {
		n = bankBalance
	}
	return strconv.Itoa(n + by)
}

// besideEtcd returns a part that runs measure on a cluster for so many accounts, and one of etcd.
func besideEtcd(accounts int, measure func(ctx context.Context, cfg atomicConfig, s, e *system) error) atomicPart {
	return func(ctx context.Context, cfg atomicConfig, dir string) error {
		s, err := startAccounts(ctx, cfg.Shardd, dir, accounts)
		if err != nil {
			return err
		}
		defer s.close()
		e, err := startEtcd(ctx, cfg.Etcd, dir)
		if err != nil {
			return err
		}
		defer e.close()
		return measure(ctx, cfg, s, e)
	}
}

// measureBank moves money between random accounts. Both systems read the two accounts in one round trip.
func measureBank(ctx context.Context, cfg atomicConfig, s, e *system) error {
	transfers := [2]func(c int, from, to []byte, attempts *int64) error{
		func(c int, from, to []byte, attempts *int64) error {
			_, err := concurrency.NewSTM(e.etcd[c%len(e.etcd)], func(stm concurrency.STM) error {
				*attempts++
				stm.Put(string(from), moved(stm.Get(string(from)), -1))
				stm.Put(string(to), moved(stm.Get(string(to)), 1))
				return nil
			}, concurrency.WithAbortContext(ctx), concurrency.WithIsolation(concurrency.Serializable),
				concurrency.WithPrefetch(string(from), string(to)))
			return err
		},
		func(_ int, from, to []byte, attempts *int64) error {
			return s.shardd.Update(ctx, func(tx *client.Txn) error {
				*attempts++
				v, err := tx.MultiGet([][]byte{from, to})
				if err != nil {
					return err
				}
				return errors.Join(tx.Put(from, []byte(moved(string(v[0].Bytes), -1))), tx.Put(to, []byte(moved(string(v[1].Bytes), 1))))
			})
		},
	}
	fmt.Println("\n| accounts | system | transfers/s | of etcd | tries of a transfer | most tries | p50 | p99 | server CPU per transfer, ms |\n" +
		"|--:|---|--:|--:|--:|--:|--:|--:|--:|")
	systems := [2]*system{e, s}
	for _, accounts := range []int{bankAccounts, 10} {
		var attempts [2]atomic.Int64
		var most [2][bankClients]int64
		var sides [2]turns
		var all [2]samples
		for range cfg.Repeats {
			for _, side := range rand.Perm(2) {
				turn, err := sides[side].measure(systems[side], bankClients, cfg.Turn, func(c int) error {
					from, step, n := rand.IntN(accounts), bankAccounts/accounts, int64(0)
					to := (from + 1 + rand.IntN(accounts-1)) % accounts
					err := transfers[side](c, account(from*step), account(to*step), &n)
					attempts[side].Add(n)
					most[side][c] = max(most[side][c], n)
					return err
				})
				if err != nil {
					return err
				}
				all[side].latencies = append(all[side].latencies, turn.latencies...)
			}
		}
		for i, name := range []string{"etcd " + dependency(cfg.Etcd, "go.etcd.io/etcd/server/v3"), "shardd"} {
			t, rate := &all[i], median(sides[i].rate)
			fmt.Printf("| %d | %s | %.0f | %.2f | %.2f | %d | %s | %s | %.2f |\n", accounts, name, rate, rate/median(sides[0].rate),
				float64(attempts[i].Load())/float64(len(t.latencies)), slices.Max(most[i][:]), t.percentile(50), t.percentile(99),
				median(sides[i].cpu))
		}
	}
	return checkBank(ctx, s.shardd)
}

// checkBank fails if money was made or lost.
func checkBank(ctx context.Context, db *client.DB) error {
	off := 0
	for row, err := range db.All().Scan(ctx) {
		n, nerr := strconv.Atoi(string(row.Value))
		if err = errors.Join(err, nerr); err != nil {
			return err
		}
		off += n - bankBalance
	}
	if off != 0 {
		return fmt.Errorf("the sum of all accounts is off by %d", off)
	}
	return nil
}
