package engine

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/damage"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/base"
)

// localTables returns the tables that hold records of replicas, the largest first.
func localTables(t *testing.T, o Options) (names []string) {
	t.Helper()
	e := mustOpen(t, o)
	defer mustClose(t, e)
	levels, err := e.db.SSTables()
	if err != nil {
		t.Fatal(err)
	}
	size := uint64(0)
	for _, level := range levels {
		for _, table := range level {
			if table.Smallest.UserKey[0] == layout.SpaceLocal {
				name := fmt.Sprintf("%s.sst", table.BackingSSTNum)
				if table.Size > size {
					size, names = table.Size, append([]string{name}, names...)
				} else {
					names = append(names, name)
				}
			}
		}
	}
	return names
}

const salvageShards = 60

// logsStore has replicas with logs that fill many blocks of one table, and their marks and descriptors in another one.
func logsStore(t *testing.T, o Options) {
	t.Helper()
	e := mustOpen(t, o)
	if err := e.WriteIdent(testIdent()); err != nil {
		t.Fatal(err)
	}
	for i := 1; i <= salvageShards; i++ {
		commit(t, e, false, func(b *Batch) {
			b.CreateReplica(testDesc(base.ShardID(i), fmt.Sprintf("%08d", i), fmt.Sprintf("%08d", i+1)), 1, 1, nil)
		})
	}
	if err := e.checkpoints.FlushAll(); err != nil {
		t.Fatal(err)
	}
	states, err := e.LoadReplicas()
	if err != nil {
		t.Fatal(err)
	}
	for _, st := range states {
		l := mustLog(t, e, st)
		commit(t, e, false, func(b *Batch) {
			var ents []raftpb.Entry
			for k := range uint64(10) {
				ents = append(ents, raftpb.Entry{Index: InitialIndex + 1 + k, Term: 7, Data: noise(int(st.Shard), 1000)})
			}
			l.Append(b, ents)
			b.SetHardState(st.Shard, raftpb.HardState{Term: 7, Vote: 1, Commit: InitialIndex})
		})
	}
	mustClose(t, e) // the next start writes the logs to tables
}

// TestADamagedTableOfLogsStopsTheReplicasThatWereInItAndNoOthers also starts it twice: what has lost its promises must not
// come back.
func TestADamagedTableOfLogsStopsTheReplicasThatWereInItAndNoOthers(t *testing.T) {
	for where, part := range map[string]float64{"first block": 0.001, "middle": 0.5, "end": 0.9, "index": 0.997} {
		t.Run(where, func(t *testing.T) {
			fs := NewMemFS()
			o := testOptions(t, fs)
			logsStore(t, o)
			name := localTables(t, o)[0]
			b := readFile(t, fs, name)
			b[int(part*float64(len(b)))] ^= 0x10
			writeFile(t, fs, name, b)

			e := mustOpen(t, o)
			lost, err := e.Salvage()
			if err != nil {
				t.Fatal(err)
			}
			if lost == 0 || where != "index" && lost > 10 {
				t.Errorf("%d of %d replicas lost records", lost, salvageShards)
			}
			check := func(e *Engine) {
				t.Helper()
				if _, ok := e.Ident(); !ok {
					t.Error("the ident is gone")
				}
				states, err := e.LoadReplicas()
				if err != nil || len(states) != salvageShards {
					t.Fatal(len(states), err)
				}
				damaged := 0
				for _, st := range states {
					if st.Damage != "" {
						damaged++
						if !strings.Contains(st.Damage, name) {
							t.Errorf("%s: %q does not name %s", st.Shard, st.Damage, name)
						}
						continue
					}
					l := mustLog(t, e, st)
					ents, err := l.Entries(InitialIndex+1, InitialIndex+11, 1<<30)
					if err != nil || len(ents) != 10 || string(ents[9].Data) != string(noise(int(st.Shard), 1000)) ||
						st.Hard.Vote != 1 || st.Desc == nil {
						t.Errorf("%s: %d entries, %v, %+v", st.Shard, len(ents), err, st)
					}
				}
				if damaged != lost {
					t.Errorf("%d replicas are marked as damaged, %d were lost", damaged, lost)
				}
				if again, err := e.Salvage(); again != 0 || err != nil {
					t.Errorf("a second time: %d, %v", again, err)
				}
			}
			check(e)
			mustClose(t, e)
			if files := filesWith(t, fs, name); len(files) > 0 {
				t.Error("the damaged file is still there")
			}
			e = mustOpen(t, o)
			check(e)
			// Removed and created again, it is like any other.
			states, _ := e.LoadReplicas()
			for _, st := range states {
				if st.Damage != "" {
					commit(t, e, true, func(b *Batch) {
						b.RemoveReplica(Removal{Shard: st.Shard, IDs: IDRecord{NextReplicaID: 9}, Desc: st.Desc})
					})
					commit(t, e, true, func(b *Batch) { b.CreateUninitialised(st.Shard, 9, raftpb.HardState{Term: 8}) })
				}
			}
			if states, err = e.LoadReplicas(); err != nil {
				t.Fatal(err)
			}
			for _, st := range states {
				if st.Damage != "" {
					t.Errorf("%s is still damaged", st.Shard)
				}
			}
			mustClose(t, e)
		})
	}
}

func TestADamagedRecordOfTheStoreItselfIsRefusedAndNamesItsFile(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	e := mustOpen(t, o)
	if err := e.WriteIdent(testIdent()); err != nil {
		t.Fatal(err)
	}
	mustClose(t, e)
	name := localTables(t, o)[0]
	damageTable(t, fs, name, 20)
	for range 2 {
		_, err := Open(o)
		if ExitCode(err) != ExitCorrupt || !strings.Contains(err.Error(), name) || !errors.Is(err, ErrCorrupt) {
			t.Fatalf("%v does not name %s", err, name)
		}
	}
}

func TestInspectNamesDamagedFilesAndReplicas(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	logsStore(t, o)
	name := localTables(t, o)[0]
	damageTable(t, fs, name, 50_000)
	writeFile(t, fs, damage.ListName, []byte(name+"\n"))
	in, err := Inspect(o)
	if err != nil || len(in.Damaged) != 1 || in.Damaged[0] != name {
		t.Fatal(in, err)
	}
	e := mustOpen(t, o)
	lost, err := e.Salvage()
	if err != nil || lost == 0 {
		t.Fatal(lost, err)
	}
	mustClose(t, e)
	if in, err = Inspect(o); err != nil || len(in.Damaged) != 0 || len(in.Problems) != lost {
		t.Fatalf("%d problems, %d lost, %v: %+v", len(in.Problems), lost, err, in.Problems)
	}
	n := 0
	for _, r := range in.Replicas {
		if r.Damage != "" {
			n++
		}
	}
	if n != lost {
		t.Errorf("%d replicas are shown as damaged, %d are", n, lost)
	}
}

// A disk that goes bad damages more than one block: what lies whole between two of them stays.
func TestSeveralDamagedBlocksCostOnlyTheReplicasInThem(t *testing.T) {
	for _, second := range []float64{0.3, 0.45, 0.5, 0.55, 0.6, 0.75} {
		fs := NewMemFS()
		o := testOptions(t, fs)
		logsStore(t, o)
		name := localTables(t, o)[0]
		b := readFile(t, fs, name)
		for _, part := range []float64{0.05, second} {
			b[int(part*float64(len(b)))] ^= 0x10
		}
		writeFile(t, fs, name, b)
		e := mustOpen(t, o)
		lost, err := e.Salvage()
		if err != nil {
			t.Fatal(err)
		}
		if lost < 2 || lost > 12 {
			t.Errorf("%d of %d replicas lost records to two damaged blocks, the second one at %.2f", lost, salvageShards, second)
		}
		mustClose(t, e)
	}
}

// filterOf returns where the filter of a table begins.
func filterOf(t *testing.T, fs *FS, name string) int {
	t.Helper()
	r, err := sstable.NewMemReader(readFile(t, fs, name), sstable.ReaderOptions{Comparer: pebble.DefaultComparer})
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	l, err := r.Layout()
	if err != nil || len(l.Filter) != 1 {
		t.Fatal(l, err)
	}
	return int(l.Filter[0].Offset)
}

// A filter says which keys a table may hold. Scans do not read it, reads of single keys do.
func TestADamagedFilterCostsNothing(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	t.Run("local", func(t *testing.T) {
		fs := NewMemFS()
		o := testOptions(t, fs)
		logsStore(t, o)
		name := localTables(t, o)[0]
		damageTable(t, fs, name, filterOf(t, fs, name)+1)
		e := mustOpen(t, o)
		defer mustClose(t, e)
		if _, err := e.LoadReplicas(); !errors.Is(err, ErrCorrupt) {
			t.Fatalf("the damage is not met: %v", err)
		}
		if lost, err := e.Salvage(); lost != 0 || err != nil {
			t.Fatal(lost, err)
		}
		states, err := e.LoadReplicas()
		if err != nil || len(states) != salvageShards {
			t.Fatal(len(states), err)
		}
		for _, st := range states {
			if st.Damage != "" || st.Hard.Vote != 1 {
				t.Errorf("%s: %+v", st.Shard, st)
			}
		}
	})
	t.Run("data", func(t *testing.T) {
		fs := NewMemFS()
		o := testOptions(t, fs)
		flipStore(t, o)
		name, _, _ := dataTable(t, o)
		damageTable(t, fs, name, filterOf(t, fs, name)+1)
		e := mustOpen(t, o)
		defer mustClose(t, e)
		read := func() (err error) {
			for s := 1; s <= flipShards; s++ {
				for i := range flipRows {
					k, v := flipRow(s, i)
					_, got, ok, gerr := e.Get(k, nil)
					if gerr == nil && (!ok || !bytes.Equal(got, v)) {
						t.Fatalf("%s: %t, %d bytes", k, ok, len(got))
					}
					err = errors.Join(err, gerr)
				}
			}
			return err
		}
		if err := read(); !errors.Is(err, ErrCorrupt) {
			t.Fatalf("the damage is not met: %v", err)
		}
		if lost, err := e.Salvage(); lost != 0 || err != nil {
			t.Fatal(lost, err)
		}
		if err := read(); err != nil {
			t.Error(err)
		}
	})
}

// The largest key of a table may be the end of a deletion, behind which the table has nothing.
func TestADamagedTableThatEndsWithADeletionIsRewritten(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	e := mustOpen(t, o)
	rng, _ := seeded(t)
	value := make([]byte, 100) // random, and kept with its key: the table must have several blocks
	commit(t, e, true, func(b *Batch) {
		for i := range 2000 {
			for j := range value {
				value[j] = byte(rng.Uint32())
			}
			b.Put(userKey(i), ValueHeader{Version: 1}, value)
		}
		b.DeleteRange(userKey(1500), base.UserEnd())
	})
	if err := e.checkpoints.FlushAll(); err != nil {
		t.Fatal(err)
	}
	mustClose(t, e)
	name, _, _ := dataTable(t, o)
	damageTable(t, fs, name, 50)

	e = mustOpen(t, o)
	defer mustClose(t, e)
	if _, _, _, err := e.Get(userKey(0), nil); !errors.Is(err, ErrCorrupt) {
		t.Fatalf("the damage is not met: %v", err)
	}
	waitFor(t, "a note of the damage", func() bool { return len(e.DamagedFiles()) > 0 })
	if lost, err := e.Salvage(); lost != 0 || err != nil { // no replica is here
		t.Fatal(lost, err)
	}
	if files := e.DamagedFiles(); len(files) > 0 {
		t.Errorf("%s is still damaged", files)
	}
	if _, _, ok, err := e.Get(userKey(1499), nil); !ok || err != nil {
		t.Errorf("a row behind the damage: %t, %v", ok, err)
	}
	if _, _, ok, err := e.Get(userKey(1500), nil); ok || err != nil {
		t.Errorf("a deleted row: %t, %v", ok, err)
	}
}
