package engine

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
)

var salvageSeeds = flag.Uint64("salvage-seeds", 40, "stores that TestSalvageLeavesNoDamagedFile damages")

const layeredShards, layeredRows = 8, 50 // rows of each shard

// layeredStore has overlapping tables with values in them and beside them, deletions, and parts cut out. It returns the value
// of each row, nil for none, and the files of data.
func layeredStore(t *testing.T, o Options, rng *rand.Rand) (rows [][]byte, files []string) {
	t.Helper()
	e := mustOpen(t, o)
	commit(t, e, false, func(b *Batch) {
		for s := range layeredShards {
			lo, hi := userKey(s*layeredRows), userKey((s+1)*layeredRows)
			b.CreateReplica(testDesc(base.ShardID(s+1), string(lo[1:]), string(hi[1:])), 1, 1, nil)
		}
	})
	rows = make([][]byte, layeredShards*layeredRows)
	for range 2 + rng.IntN(2) { // too few for a compaction
		lo := rng.IntN(len(rows) - 1)
		hi := min(lo+1+rng.IntN(100), len(rows))
		clear(rows[lo:hi])
		if rng.IntN(2) == 0 {
			commit(t, e, false, func(b *Batch) { b.DeleteRange(userKey(lo), userKey(hi)) })
		} else if err := e.ingester.Ingest(nil, pebble.KeyRange{Start: userKey(lo), End: userKey(hi)}); err != nil {
			t.Fatal(err)
		}
		commit(t, e, false, func(b *Batch) {
			for i, end := rng.IntN(12), len(rows)-rng.IntN(12); i < end; i += 1 + rng.IntN(12) {
				rows[i] = noise(rng.Int(), []int{20, 20, 20, 300}[rng.IntN(4)])
				b.Put(userKey(i), ValueHeader{Version: 1}, rows[i])
			}
		})
		if err := e.checkpoints.FlushAll(); err != nil {
			t.Fatal(err)
		}
	}
	mustClose(t, e)
	local := localTables(t, o)
	tables := slices.DeleteFunc(filesWith(t, o.FS, ".sst"), func(name string) bool { return slices.Contains(local, name) })
	return rows, append(tables, filesWith(t, o.FS, ".blob")...)
}

// Damage is met late, so several files may have some by then. Each salvage removes the file that it knows of, whatever else
// is damaged, and a replica that is not marked has all its rows.
func TestSalvageLeavesNoDamagedFile(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	for seed := range *salvageSeeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			rng := rand.New(rand.NewPCG(seed, 0))
			o := testOptions(t, NewMemFS())
			o.blockBytes, o.MemTableBytes, o.RowCacheBytes = 512, 1<<20, 1<<20
			rows, files := layeredStore(t, o, rng)
			rng.Shuffle(len(files), func(i, j int) { files[i], files[j] = files[j], files[i] })
			files = files[:1+rng.IntN(len(files))]
			for _, name := range files {
				damageTable(t, o.FS, name, rng.IntN(len(readFile(t, o.FS, name))))
			}
			e := mustOpen(t, o)
			defer mustClose(t, e)
			for _, name := range files {
				if left, _ := tablesOf(e.db, name); len(left) == 0 {
					continue // gone with another one
				}
				if err := storefs.IgnoreMissing(sst.CheckFile(t.Context(), e.dir.FS, e.dir.File(name), nil)); err == nil {
					continue // the byte was padding
				} else if !errors.Is(err, ErrCorrupt) {
					t.Fatal(err)
				}
				e.damage.FoundFile(e.dir.File(name), errors.New("by the test"))
				if _, err := e.Salvage(); err != nil {
					t.Fatal(err)
				}
				if left, err := tablesOf(e.db, name); len(left) > 0 || err != nil {
					t.Fatalf("%s of the damaged %s is still in use: %v", name, files, err)
				}
			}
			states, err := e.LoadReplicas()
			if err != nil || len(states) != layeredShards {
				t.Fatal(len(states), err)
			}
			for i, want := range rows {
				_, got, found, err := e.Get(userKey(i), nil)
				if err != nil || !bytes.Equal(got, want) && (found || states[i/layeredRows].Damage == "") {
					t.Fatalf("row %d is %x, want %x: %v", i, got, want, err)
				}
			}
		})
	}
}

// tablesOf returns the ranges of the tables that use a file.
func tablesOf(db *pebble.DB, name string) ([]lsm.Range, error) {
	inv, err := lsm.Take(db)
	if err != nil {
		return nil, err
	}
	return inv.RangesOf(name), nil
}
