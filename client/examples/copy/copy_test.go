package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/bbolt"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

func storedRows(t *testing.T, store *bbolt.DB) map[string]string {
	rows := map[string]string{}
	testutil.Must(t, store.View(func(tx *bbolt.Tx) error {
		if b := tx.Bucket([]byte(rowsBucket)); b != nil {
			return b.ForEach(func(key, value []byte) error {
				rows[string(key)] = string(value)
				return nil
			})
		}
		return nil
	}))
	return rows
}

// Each batch spans both shards, and stores its number. So the test knows the only rows that the copy may have with that number.
func TestTheCopyIsAStateOfTheClusterWheneverTheProgramStops(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		dir, rng := t.TempDir(), rand.New(rand.NewPCG(1, 1))
		c := clienttest.Start(t, clienttest.WithSplits([]byte("k/5")), clienttest.WithNodeConfig(func(_ int, cfg *node.Config) {
			cfg.Settings.Backup.Dir, cfg.Settings.ArchiveInterval = dir, time.Second
		}))
		r := c.Client(t).Prefix([]byte("k/"))
		archiveAt := func(url string) {
			schedule := &sharddv1.BackupSchedule{Name: "all", Cron: "@daily", Keep: 2, Continuous: true, Spec: &sharddv1.BackupSpec{Url: url}}
			testutil.Result(c.Admin().SetBackupSchedule(t.Context(), schedule))(t)
		}
		live, states := map[string]string{}, map[string]map[string]string{"": {}}
		write := func() {
			number, gone := fmt.Sprint(len(states)), fmt.Sprint("k/", rng.IntN(10))
			b := new(client.Batch).DeleteRange([]byte(gone), []byte(gone+"~"))
			maps.DeleteFunc(live, func(key, _ string) bool { return key[:3] == gone })
			for _, key := range []string{"k/number", fmt.Sprint("k/", rng.IntN(5), "/", number), fmt.Sprint("k/", 5+rng.IntN(5), "/", number)} {
				live[key] = number
				b.Put([]byte(key), []byte(number))
			}
			testutil.Result(r.Batch(t.Context(), b))(t)
			states[number] = maps.Clone(live)
		}
		// runFor starts the program, and stops it while the writes go on.
		runFor := func(writes int, rest time.Duration) map[string]string {
			store := testutil.Result(bbolt.Open(filepath.Join(dir, "copy.db"), 0o600, nil))(t)
			defer store.Close()
			ctx, stop := context.WithCancel(t.Context())
			defer stop()
			ended := make(chan error, 1)
			go func() { ended <- keepCopy(ctx, r, store) }()
			for range writes {
				write()
				time.Sleep(200 * time.Millisecond)
			}
			synctest.Sleep(rest)
			stop()
			if err := <-ended; !errors.Is(err, context.Canceled) {
				t.Fatal(err)
			}
			rows := storedRows(t, store)
			if want := states[rows["k/number"]]; !maps.Equal(rows, want) {
				t.Fatalf("the copy has %v, want %v", rows, want)
			}
			return rows
		}

		write()
		archiveAt("first")
		for _, url := range []string{"", "second"} {
			if url != "" { // a new timeline, whose feed cannot know of the deletions in between
				archiveAt(url)
			}
			for range 5 {
				runFor(1+rng.IntN(15), 0)
				write()
			}
			if rows := runFor(1, 20*time.Second); !maps.Equal(rows, live) {
				t.Errorf("the copy has stayed at batch %s of %s", rows["k/number"], live["k/number"])
			}
		}
	})
}
