package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/client/v3/concurrency"
	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/sysinfo"
)

// The CPU time of transactions across shards, compared with etcd's STM. It includes the time of the client, which is this process.
// `make pgo` profiles the same load.

type atomicConfig struct {
	Shardd, Etcd string
	Old          string
	Profiles     string
	Repeats      int
	Turn         time.Duration
}

const (
	atomicShards = 16
	bankAccounts = 20_000
	bankClients  = 64
	bankBalance  = 1000
)

func atomicCommand() *cobra.Command {
	cfg := atomicConfig{}
	c := &cobra.Command{Use: "atomic", Short: "CPU time of transactions across shards, beside etcd's STM", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return inScratch(os.TempDir(), func(dir string) error { return runAtomic(cmd.Context(), cfg, dir) })
		}}
	f := c.Flags()
	f.StringVar(&cfg.Shardd, "shardd", "", "the binary of shardd")
	f.StringVar(&cfg.Etcd, "etcd", "", "the binary of etcdnode")
	f.StringVar(&cfg.Old, "old", "", "another binary of shardd, which takes the place of etcd")
	f.StringVar(&cfg.Profiles, "profiles", "", "directory for CPU profiles of the Shardd nodes, taken in one further turn of each load")
	f.IntVar(&cfg.Repeats, "repeats", 5, "alternating repeats of each load")
	f.DurationVar(&cfg.Turn, "turn", 2*time.Second, "duration of one repeat")
	return c
}

func runAtomic(ctx context.Context, cfg atomicConfig, dir string) error {
	if cfg.Repeats < 1 || cfg.Turn <= 0 {
		return errors.New("--repeats and --turn must be positive")
	}
	var splits [][]byte
	for i := 1; i < atomicShards; i++ {
		splits = append(splits, account(i*bankAccounts/atomicShards))
	}
	start := func(binary, name string) (*system, error) {
		return sharddCluster{binary: binary, dir: filepath.Join(dir, name), splits: splits, flags: []string{"--balance=false", "--pprof"}}.start(ctx)
	}
	s, err := start(cfg.Shardd, "new")
	if err != nil {
		return err
	}
	defer s.close()
	var e *system
	if cfg.Old != "" {
		e, err = start(cfg.Old, "old")
	} else {
		e, err = startEtcd(ctx, cfg.Etcd, dir)
	}
	if err != nil {
		return err
	}
	defer e.close()
	var accounts [][]byte
	for i := range bankAccounts {
		accounts = append(accounts, account(i))
	}
	for keys := range slices.Chunk(accounts, 100) {
		if err := errors.Join(changeFirst(ctx, s.shardd, keys, len(keys)), changeFirstIn(ctx, e, 0, keys, len(keys))); err != nil {
			return fmt.Errorf("load: %w", err)
		}
	}
	fmt.Println(sysinfo.DescribeMachine())
	fmt.Printf("\n| keys read | changed | a second | %s | CPU of servers and client, ms | %[1]s | of %[1]s |\n|--:|--:|--:|--:|--:|--:|--:|\n",
		cmp.Or(cfg.Old, "etcd"))
	if err := compareTransactions(ctx, cfg, s, e, 2, 2); err != nil {
		return err
	}
	return compareTransactions(ctx, cfg, s, e, 8, 1)
}

// compareTransactions prints the row for transactions that read so many random accounts, and change some of them.
func compareTransactions(ctx context.Context, cfg atomicConfig, s, e *system, read, changed int) error {
	ours := &atomicSide{system: s, op: func(int) error { return changeFirst(ctx, s.shardd, randomAccounts(read), changed) }}
	theirs := &atomicSide{system: e, op: func(c int) error { return changeFirstIn(ctx, e, c, randomAccounts(read), changed) }}
	sides := []*atomicSide{ours, theirs}
	for range cfg.Repeats {
		for _, i := range rand.Perm(len(sides)) {
			if err := sides[i].turn(cfg.Turn); err != nil {
				return err
			}
		}
	}
	fmt.Printf("| %d | %d | %.0f | %.0f | %.3f | %.3f | %.3f |\n", read, changed, median(ours.rate), median(theirs.rate),
		median(ours.cpu), median(theirs.cpu), median(ours.cpu)/median(theirs.cpu))
	if cfg.Profiles == "" {
		return nil
	}
	const length = 4 * time.Second
	var profiler errgroup.Group
	profiler.Go(func() error { return s.profile(ctx, cfg.Profiles, fmt.Sprint("read", read), length) })
	_, err := new(samples).turn(bankClients, length, ours.op)
	return errors.Join(err, profiler.Wait())
}

// atomicSide is one system under one load.
type atomicSide struct {
	*system
	op        operation
	rate, cpu []float64 // of each turn; cpu is in milliseconds per transaction
}

func (s *atomicSide) turn(d time.Duration) error {
	before, _, err := s.use()
	if err != nil {
		return err
	}
	before += ownCPU()
	var ops samples
	rate, err := ops.turn(bankClients, d, s.op)
	if err != nil {
		return err
	}
	after, _, err := s.use()
	s.rate = append(s.rate, rate)
	s.cpu = append(s.cpu, milliseconds(after+ownCPU()-before)/float64(len(ops.latencies)))
	return err
}

func account(i int) []byte { return fmt.Appendf(nil, "account/%06d", i) }

func randomAccounts(n int) (keys [][]byte) {
	for range n {
		keys = append(keys, account(rand.IntN(bankAccounts)))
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

// changeFirstIn is changeFirst in the baseline.
func changeFirstIn(ctx context.Context, e *system, caller int, keys [][]byte, n int) error {
	if e.shardd != nil {
		return changeFirst(ctx, e.shardd, keys, n)
	}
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

// moved returns a balance after a transfer. An account that does not exist has bankBalance.
func moved(balance string, by int) string {
	n, err := strconv.Atoi(balance)
	if err != nil {
		n = bankBalance
	}
	return strconv.Itoa(n + by)
}
