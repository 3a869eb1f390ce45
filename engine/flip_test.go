package engine

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/damage"
	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/base"
)

const flipShards = 12

// flipRow returns a row of a shard: some values are inline, some in files of their own.
func flipRow(shard, i int) (key, value []byte) {
	size := 40
	if i%4 == 0 {
		size = 2000
	}
	return fmt.Appendf([]byte{base.SpaceUser}, "%08d/%03d", shard, i), noise(shard*1000+i, size)
}

func flipEntry(shard int, index uint64) raftpb.Entry {
	return raftpb.Entry{Index: index, Term: 7, Data: noise(shard*31+int(index), 300)}
}

const (
	flipRows    = 60
	flipEntries = 20
)

// flipStore has replicas with rows and logs, in tables that hold several of them, in files of values, and in the log.
func flipStore(t *testing.T, o Options) {
	t.Helper()
	e := mustOpen(t, o)
	if err := e.WriteIdent(testIdent()); err != nil {
		t.Fatal(err)
	}
	logs := make(map[int]*Log)
	for s := 1; s <= flipShards; s++ {
		id := base.ShardID(s)
		commit(t, e, false, func(b *Batch) {
			b.CreateReplica(testDesc(id, fmt.Sprintf("%08d", s), fmt.Sprintf("%08d", s+1)), 1, 1, nil)
			b.SetHardState(id, raftpb.HardState{Term: 7, Vote: 2, Commit: InitialIndex})
		})
		logs[s] = mustLog(t, e, loadReplica(t, e, id))
	}
	for part := range 3 {
		for s := 1; s <= flipShards; s++ {
			commit(t, e, true, func(b *Batch) {
				for i := part; i < flipRows; i += 3 {
					k, v := flipRow(s, i)
					b.Put(k, ValueHeader{Version: uint64(i)}, v)
				}
				first, last := InitialIndex+1+uint64(part)*flipEntries/3, InitialIndex+uint64(part+1)*flipEntries/3
				var ents []raftpb.Entry
				for i := first; i <= last; i++ {
					ents = append(ents, flipEntry(s, i))
				}
				logs[s].Append(b, ents)
			})
		}
		if part == 0 {
			if err := e.checkpoints.FlushAll(); err != nil {
				t.Fatal(err)
			}
			if err := e.db.Compact(t.Context(), []byte{layout.SpaceLocal}, []byte{layout.DataEnd}, false); err != nil {
				t.Fatal(err)
			}
		}
		if part == 1 {
			if err := e.checkpoints.FlushAll(); err != nil {
				t.Fatal(err)
			}
		}
	}
	mustClose(t, e)
}

// flipRun is one start of a store: which replicas are whole after everything was read. A replica under a damaged file is
// not, as the layer above stops it. Refused: the error of the start.
func flipRun(t *testing.T, o Options, what string) (whole map[base.ShardID]bool, refused error) {
	t.Helper()
	e, err := Open(o)
	if err != nil {
		return nil, err
	}
	defer mustClose(t, e)
	load := func() (states []ReplicaState, err error) {
		if states, err = e.LoadReplicas(); err != nil {
			return nil, err
		}
		for _, st := range states {
			if _, err := e.OpenLog(st); err != nil {
				return nil, err
			}
		}
		return states, nil
	}
	if len(e.DamagedFiles()) > 0 {
		if _, err := e.Salvage(); err != nil {
			return nil, err
		}
	}
	states, err := load()
	if errors.Is(err, ErrCorrupt) {
		if _, err = e.Salvage(); err == nil {
			states, err = load()
		}
	}
	if err != nil {
		return nil, err
	}
	if len(states) != flipShards {
		t.Fatalf("%s: %d replicas", what, len(states))
	}
	whole = make(map[base.ShardID]bool)
	for _, st := range states {
		whole[st.Shard] = st.Damage == "" && flipCheck(t, e, st, what)
	}
	return whole, nil
}

// flipCheck reads all of a replica: right, or an error.
func flipCheck(t *testing.T, e *Engine, st ReplicaState, what string) bool {
	t.Helper()
	s := int(st.Shard)
	it, err := e.NewIter(st.Desc.Start, st.Desc.End, false)
	if err != nil {
		if !errors.Is(err, ErrCorrupt) {
			t.Fatalf("%s: s%d: %v", what, s, err)
		}
		return false
	}
	n := 0
	for ; it.Valid(); it.Next() {
		k, v := flipRow(s, n)
		if got := it.Value(); it.Err() == nil && (!bytes.Equal(it.Key(), k) || !bytes.Equal(got, v)) {
			t.Fatalf("%s: s%d: row %d is %q, want %q, or its value is wrong", what, s, n, it.Key(), k)
		}
		n++
	}
	if err := it.Close(); err != nil {
		if !errors.Is(err, ErrCorrupt) {
			t.Fatalf("%s: s%d: %v", what, s, err)
		}
		return false
	}
	if n != flipRows {
		t.Fatalf("%s: s%d has %d rows and no error", what, s, n)
	}
	l := mustLog(t, e, st)
	ents, err := l.Entries(InitialIndex+1, InitialIndex+1+flipEntries, 1<<30)
	if errors.Is(err, ErrCorrupt) {
		return false
	}
	if err != nil || len(ents) != flipEntries || st.Hard.Vote != 2 {
		t.Fatalf("%s: s%d: %d entries, vote %d, %v", what, s, len(ents), st.Hard.Vote, err)
	}
	for i := range ents {
		if want := flipEntry(s, ents[i].Index); !bytes.Equal(ents[i].Data, want.Data) || ents[i].Term != want.Term {
			t.Fatalf("%s: s%d: entry %d is wrong", what, s, ents[i].Index)
		}
	}
	return true
}

// TestOneFlippedBitAnywhereCostsAtMostTheReplicasThatItIsIn: a start refuses with the name of the file and what to do, or
// serves all that is whole, and a second start does not serve less. Once the others are removed nothing meets the damage.
func TestOneFlippedBitAnywhereCostsAtMostTheReplicasThatItIsIn(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	t.Run("clear", func(t *testing.T) { flipBits(t, "") })
	t.Run("encrypted", func(t *testing.T) { flipBits(t, "1") })
}

func flipBits(t *testing.T, keys string) {
	rng, _ := seeded(t)
	fs := NewMemFS()
	o := withKeys(t, testOptions(t, fs), keys)
	o.blockBytes = 2 << 10
	flipStore(t, o)
	files := filesWith(t, fs, "")
	files = slices.DeleteFunc(files, func(n string) bool {
		return n == "LOCK" || n == layout.ReserveName || strings.HasPrefix(n, "marker.") || n == ingest.StagingDir // empty
	})
	outcomes := make(map[string]int)
	// Most bits of some files are never read, so thirty rounds may all end alike.
	for round := 0; round < 30 || round < 300 && (outcomes["stopped some"] == 0 || outcomes["refused"] == 0); round++ {
		outcomes[flipOnce(t, rng, fs, keys, files[round%len(files)])]++
	}
	t.Logf("%v", outcomes)
	if outcomes["stopped some"] == 0 || outcomes["refused"] == 0 {
		t.Errorf("too little happened: %v", outcomes)
	}
}

func flipOnce(t *testing.T, rng *rand.Rand, from *FS, keys, name string) (outcome string) {
	t.Helper()
	fs := from.CrashClone(100, 1)
	b := readFile(t, fs, name)
	used := len(b)
	if strings.HasSuffix(name, ".log") {
		used = len(bytes.TrimRight(b, "\x00"))
	}
	at := rng.IntN(used)
	b[at] ^= 1 << rng.IntN(8)
	writeFile(t, fs, name, b)
	what := fmt.Sprintf("%s, byte %d of %d", name, at, used)
	o := withKeys(t, testOptions(t, fs), keys)
	o.damageDelay, o.blockBytes = 10*time.Millisecond, 2<<10
	first, err := flipRun(t, o, what)
	if err != nil {
		if ExitCode(err) != ExitCorrupt && ExitCode(err) != ExitNewerFormat || !strings.Contains(err.Error(), name) {
			t.Errorf("%s: refused without the name of the file, or with code %d: %v", what, ExitCode(err), err)
		}
		return "refused"
	}
	second, err := flipRun(t, o, what+", again")
	if err != nil {
		t.Fatalf("%s: started once and not again: %v", what, err)
	}
	lost := 0
	for s, ok := range first {
		if ok && !second[s] {
			t.Errorf("%s: s%d was whole at the first start and is not at the second", what, s)
		}
		if !second[s] {
			lost++
		}
	}
	if lost == 0 {
		return "nothing"
	}
	e := mustOpen(t, o)
	defer mustClose(t, e)
	if _, err := e.Salvage(); err != nil {
		t.Fatalf("%s: %v", what, err)
	}
	commit(t, e, true, func(b *Batch) {
		for s, ok := range second {
			if !ok {
				b.RemoveReplica(Removal{Shard: s, IDs: IDRecord{NextReplicaID: 9},
					Desc: testDesc(s, fmt.Sprintf("%08d", s), fmt.Sprintf("%08d", s+1))})
			}
		}
	})
	if err := e.db.Compact(t.Context(), []byte{layout.SpaceLocal}, []byte{layout.DataEnd}, false); err != nil {
		t.Errorf("%s: the damage is still met: %v", what, err)
	}
	if files := e.DamagedFiles(); len(files) > 0 {
		t.Errorf("%s: still noted: %v", what, files)
	}
	return "stopped some"
}

func TestADamagedValueAtTheEdgeOfAShardCostsItsNeighbourNothing(t *testing.T) {
	for _, row := range []int{0, flipRows - 1} {
		fs := NewMemFS()
		o := testOptions(t, fs)
		o.blockBytes = 2 << 10
		flipStore(t, o)
		key, _ := flipRow(7, row)
		value := noise(1, 3000)
		// The rows of the neighbours put the table of the damaged value across both borders.
		edit(t, fs, func(b *Batch) {
			for _, shard := range []int{5, 9} {
				k, v := flipRow(shard, 1)
				b.Put(k, ValueHeader{Version: 99}, v)
			}
			b.Put(key, ValueHeader{Version: 100}, value)
		})
		blobs := filesWith(t, fs, ".blob")
		name := blobs[len(blobs)-1]
		b := readFile(t, fs, name)
		b[len(b)/2] ^= 1
		writeFile(t, fs, name, b)
		writeFile(t, fs, damage.ListName, []byte(name))
		whole, err := flipRun(t, o, name)
		if err != nil || !whole[6] || whole[7] || !whole[8] {
			t.Errorf("row %d: whole are %v: %v", row, whole, err)
		}
	}
}
