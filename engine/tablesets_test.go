package engine

import (
	"errors"
	"math"
	"syscall"
	"testing"

	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
)

func tenRows(add RowFunc) (err error) {
	for i := 0; i < 10 && err == nil; i++ {
		err = add(userKey(i), userValue(i), uint64(i%2*1000))
	}
	return err
}

func TestAnIngestionSurvivesACrashAtAnyMoment(t *testing.T) {
	_, seed := seeded(t)
	fs, set := NewMemFS(), TableSet{Shard: 7, ID: 0xabc, Version: 99}
	e, d := mustOpen(t, testOptions(t, fs)), testDesc(7, "a", "z")
	commit(t, e, true, func(b *Batch) { b.CreateReplica(d, d.Replicas[0].Replica, 1, nil) })
	next := AppliedState{Index: InitialIndex + 2, Term: InitialTerm, Conf: ConfStateOf(d), Timestamp: set.Version}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	type moment struct {
		fs               *FS
		staged, ingested bool
	}
	var moments []moment
	during := func(staged, ingested bool, step func() error) {
		moments = append(moments, moment{fs.CrashClone(0, seed), staged, ingested})
		setHook(fs, func() {
			n := len(moments)
			moments = append(moments, moment{fs.CrashClone(keepPercents[n%3], seed+int64(n)), staged, ingested})
		})
		defer setHook(fs, nil)
		must(step())
	}
	during(false, false, func() error { return e.StageTables(set, 0, tenRows) })
	earlier := base.UserKey([]byte("earlier"))
	commit(t, e, false, func(b *Batch) { b.Put(earlier, ValueHeader{Version: 2}, nil) })
	during(true, false, func() error { return e.IngestTables(set, userKey(0), userKey(10), &next) })
	during(true, true, func() error { return e.DropTables(func(TableSet) bool { return true }) })
	mustClose(t, e)

	for i, m := range moments {
		if testing.Short() && i%5 != 0 {
			continue
		}
		e := mustOpen(t, testOptions(t, m.fs))
		st, _, err := e.ReplicaState(7)
		must(err)
		_, _, hasRows, _ := e.Get(userKey(9), nil)
		_, _, hasEarlier, _ := e.Get(earlier, nil)
		applied := st.Applied.Index == next.Index
		if hasRows != applied || applied && !hasEarlier || m.ingested && !applied {
			t.Fatalf("moment %d: applied %t, rows %t, the write before %t", i, applied, hasRows, hasEarlier)
		}
		if !applied {
			if !m.staged && !e.HasTables(set) {
				must(e.StageTables(set, 0, tenRows))
			}
			must(e.IngestTables(set, userKey(0), userKey(10), &next))
		}
		h, value, _, _ := e.Get(userKey(9), nil)
		expiring, _ := e.Expiring(Expiring{}, math.MaxUint64, 1<<20)
		if h != (ValueHeader{Version: 99, Expiry: 1000}) || string(value) != string(userValue(9)) || len(expiring) != 5 {
			t.Fatalf("moment %d: %+v, %d rows expire", i, h, len(expiring))
		}
		mustClose(t, e)
	}
}

func TestAFullDiskOnlyDelaysAnIngestion(t *testing.T) {
	fs, set := NewMemFS(), TableSet{Shard: 7, ID: 1, Version: 2}
	e := mustOpen(t, testOptions(t, fs))
	defer mustClose(t, e)
	storefs.FailOnly(fs, ".sst")
	err := e.StageTables(set, 100, func(add RowFunc) error {
		defer fs.FailWrites(syscall.ENOSPC)
		return tenRows(add)
	})
	fs.FailWrites(nil)
	if !errors.Is(err, ErrNoRoom) || e.HasTables(set) || e.StagedBytes() != 0 {
		t.Fatalf("%v, staged: %v", err, e.StagedTables())
	}
	noStaging(t, fs)

	if err := e.StageTables(set, 100, tenRows); err != nil {
		t.Fatal(err)
	}
	for _, want := range []error{syscall.ENOSPC, nil} {
		fs.FailWrites(want)
		err := e.IngestTables(set, userKey(0), userKey(10), &AppliedState{})
		if _, _, found, _ := e.Get(userKey(0), nil); !errors.Is(err, want) || found != (want == nil) {
			t.Fatalf("%v, want %v; the rows are there: %t", err, want, found)
		}
	}
}

func TestASetThatIsDroppedWhileItIsReadIsNoDamage(t *testing.T) {
	e := mustOpen(t, testOptions(t, NewMemFS()))
	defer mustClose(t, e)
	set := TableSet{Shard: 2, ID: 1, Version: 7}
	if err := e.StageTables(set, 1<<10, tenRows); err != nil {
		t.Fatal(err)
	}
	// The reader has found the set in the list, and then the files go.
	if err := e.dir.FS.RemoveAll(e.dir.File("ingest")); err != nil {
		t.Fatal(err)
	}
	if err := e.ReadTables(set, func(_, _ []byte, _ uint64) error { return nil }); !errors.Is(err, ErrNotStaged) {
		t.Errorf("got %v, want ErrNotStaged", err)
	}
	if known := e.damage.Known(); len(known) > 0 {
		t.Errorf("reported as damaged: %v", known)
	}
}
