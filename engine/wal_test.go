package engine

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/cockroachdb/pebble/v2"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
)

// smallWAL makes segments, checkpoints and flushes come every few commits.
func smallWAL(o Options) Options {
	o.segmentBytes, o.MemTableBytes, o.EntryCacheBytes = 2<<10, 64<<10, 1
	return o
}

const walShards, walSessions = 3, 4

// walModel drives a store with random commits, and knows what it must hold after each.
type walModel struct {
	t    *testing.T
	rng  *rand.Rand
	e    *Engine
	logs [walShards]*Log
	ents [walShards][]raftpb.Entry
	next [walShards]int // of ents, the first that is not applied
	rows map[string][]byte
	term uint64

	mu      sync.Mutex
	states  []uint64 // digest after each commit
	durable int      // the last one that a crash has to keep
}

func digestOf(rows map[string][]byte, logs [walShards][]raftpb.Entry) uint64 {
	h := xxhash.New()
	for _, k := range slices.Sorted(maps.Keys(rows)) {
		fmt.Fprintf(h, "%q %d ", k, xxhash.Sum64(rows[k]))
	}
	for shard, ents := range logs {
		for _, e := range ents {
			fmt.Fprintf(h, "%d %d %d %d ", shard, e.Index, e.Term, xxhash.Sum64(e.Data))
		}
	}
	return h.Sum64()
}

// recordName names a session record among the rows of the model. Session 0 stands for the applied index.
func recordName(shard base.ShardID, session uint64) string {
	return fmt.Sprintf("%s %d", shard, session)
}

// storedDigest reads rows, records and logs as a start would.
func storedDigest(t *testing.T, e *Engine) uint64 {
	t.Helper()
	rows := make(map[string][]byte)
	it, err := e.db.NewIter(&pebble.IterOptions{LowerBound: []byte{layout.DataStart}})
	if err != nil {
		t.Fatal(err)
	}
	for ok := it.First(); ok; ok = it.Next() {
		rows[string(it.Key())] = bytes.Clone(it.Value()[layout.ValueHeaderLen:])
	}
	if err := it.Close(); err != nil {
		t.Fatal(err)
	}
	var logs [walShards][]raftpb.Entry
	for i := range logs {
		st := loadReplica(t, e, base.ShardID(i+1))
		sessions, err := e.Sessions(st.Shard)
		if err != nil {
			t.Fatal(err)
		}
		for _, s := range sessions {
			rows[recordName(st.Shard, s.ID)] = s.Data
		}
		if st.Applied.Index != InitialIndex {
			rows[recordName(st.Shard, 0)] = fmt.Append(nil, st.Applied.Index)
		}
		l := mustLog(t, e, st)
		if first, last := l.Bounds(); last >= first {
			if logs[i], err = l.Entries(first, last+1, math.MaxUint64); err != nil {
				t.Fatal(err)
			}
		}
	}
	return digestOf(rows, logs)
}

func walDesc(i int) *base.Descriptor {
	return testDesc(base.ShardID(i+1), fmt.Sprint(i), fmt.Sprint(i+1))
}

func newWALModel(t *testing.T, rng *rand.Rand, e *Engine) *walModel {
	m := &walModel{t: t, rng: rng, e: e, rows: make(map[string][]byte), term: InitialTerm}
	for i := range m.logs {
		commit(t, e, true, func(b *Batch) { b.CreateReplica(walDesc(i), 1, 1, nil) })
		m.logs[i] = mustLog(t, e, loadReplica(t, e, base.ShardID(i+1)))
	}
	m.states = []uint64{digestOf(m.rows, m.ents)}
	return m
}

func (m *walModel) key(shard int) []byte {
	return fmt.Appendf([]byte{base.SpaceUser}, "%d/%d", shard, m.rng.IntN(12))
}

// expect notes the state that the next commit leaves, and returns what says that it is durable.
func (m *walModel) expect() (durable func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.states = append(m.states, digestOf(m.rows, m.ents))
	n := len(m.states) - 1
	return func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.durable = n
	}
}

func (m *walModel) step() {
	i := m.rng.IntN(walShards)
	if i == 0 && m.rng.IntN(4) > 0 { // its entries grow old, and are spilled
		i = 1
	}
	l, shard, b := m.logs[i], base.ShardID(i+1), m.e.NewBatch()
	defer b.Close()
	first, last := l.Bounds()
	synced, recreated := m.rng.IntN(2) == 0, false
	switch op := m.rng.IntN(100); {
	case op < 50:
		if open := len(m.ents[i]) - m.next[i]; op < 10 && open > 0 {
			m.ents[i] = m.ents[i][:m.next[i]+m.rng.IntN(open)]
			m.term++
		}
		from := len(m.ents[i])
		for range 1 + m.rng.IntN(3) {
			data := noise(m.rng.Int(), 1+m.rng.IntN(900))
			m.ents[i] = append(m.ents[i], raftpb.Entry{Index: first + uint64(len(m.ents[i])), Term: m.term, Data: data})
		}
		l.Append(b, slices.Clone(m.ents[i][from:]))
	case op < 80 && m.next[i] < len(m.ents[i]):
		for n := 1 + m.rng.IntN(4); n > 0 && m.next[i] < len(m.ents[i]); n-- {
			e, key := &m.ents[i][m.next[i]], m.key(i)
			m.rows[string(key)] = e.Data[m.rng.IntN(len(e.Data))/4:]
			b.PutFrom(shard, e, key, ValueHeader{Version: 1}, m.rows[string(key)])
			b.SetApplied(shard, &AppliedState{Index: e.Index, Term: e.Term})
			m.rows[recordName(shard, 0)] = fmt.Append(nil, e.Index)
			if id := 1 + e.Index%walSessions; len(e.Data)%8 == 0 {
				b.DeleteSession(shard, id)
				delete(m.rows, recordName(shard, id))
			} else {
				m.rows[recordName(shard, id)] = e.Data[:len(e.Data)/8]
				b.PutSession(shard, Session{ID: id, Data: m.rows[recordName(shard, id)]})
			}
			m.next[i]++
		}
		synced = false
	case op < 90 && m.next[i] > 0:
		n := 1 + m.rng.IntN(m.next[i])
		l.Truncate(b, min(first+uint64(n)-1, last), m.ents[i][n-1].Term, goldenConf)
		m.ents[i], m.next[i] = m.ents[i][n:], m.next[i]-n
	case op < 96:
		key := m.key(i)
		delete(m.rows, string(key))
		b.Delete(key)
	case op < 98:
		d := walDesc(i)
		b.RemoveReplica(Removal{Shard: shard, IDs: IDRecord{NextReplicaID: 1}, Desc: d})
		b.CreateReplica(d, 1, 1, nil)
		maps.DeleteFunc(m.rows, func(k string, _ []byte) bool { return d.Contains([]byte(k)) })
		for id := range uint64(1 + walSessions) {
			delete(m.rows, recordName(shard, id))
		}
		m.ents[i], m.next[i], recreated = nil, 0, true
	default:
		m.ingest(i)
		return
	}
	durable, empty := m.expect(), b.Empty()
	if err := m.e.Commit(b, synced); err != nil {
		m.t.Fatal(err)
	}
	if synced && !empty {
		durable()
	}
	if recreated {
		m.logs[i] = mustLog(m.t, m.e, loadReplica(m.t, m.e, shard))
	}
}

// ingest replaces the rows of a shard by a table, which no log knows of.
func (m *walModel) ingest(i int) {
	d, key := walDesc(i), m.key(i)
	set := TableSet{Shard: d.Shard, ID: m.rng.Uint64(), Version: 1}
	maps.DeleteFunc(m.rows, func(k string, _ []byte) bool { return d.Contains([]byte(k)) })
	m.rows[string(key)] = noise(m.rng.Int(), 10)
	err := m.e.StageTables(set, 1, func(add RowFunc) error { return add(key, m.rows[string(key)], 0) })
	if err != nil {
		m.t.Fatal(err)
	}
	durable, applied := m.expect(), loadReplica(m.t, m.e, d.Shard).Applied
	if err := m.e.IngestTables(set, d.Start, d.End, &applied); err != nil {
		m.t.Fatal(err)
	}
	durable()
}

// check fails unless a store holds what one of the commits from the given one on has left.
func (m *walModel) check(e *Engine, from int, when string) (digest uint64) {
	m.t.Helper()
	digest = storedDigest(m.t, e)
	if at := slices.Index(m.states, digest); !slices.Contains(m.states[from:], digest) {
		m.t.Fatalf("%s: the store is as after commit %d (-1: none), but %d was durable", when, at, from)
	}
	return digest
}

// crashesAtEveryStep clones the file system at its steps, one in so many, until the returned function is called.
func crashesAtEveryStep(fs *FS, seed int64, oneIn int, note func(*FS)) (stop func()) {
	rng := rand.New(rand.NewPCG(uint64(seed), 7))
	setHook(fs, func() {
		if rng.IntN(oneIn) == 0 {
			note(fs.CrashClone(keepPercents[rng.IntN(len(keepPercents))], rng.Int64()))
		}
	})
	return func() { setHook(fs, nil) }
}

func TestACrashAnywhereInTheLogLeavesAPrefixOfTheCommits(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	rng, seed := seeded(t)
	fs := NewMemFS()
	o := smallWAL(testOptions(t, fs))
	m := newWALModel(t, rng, mustOpen(t, o))
	type crash struct {
		fs      *FS
		durable int
	}
	var crashes []crash
	var mu sync.Mutex
	run := func(oneIn int, f func()) {
		defer crashesAtEveryStep(fs, seed, oneIn, func(clone *FS) {
			mu.Lock()
			defer mu.Unlock()
			crashes[len(crashes)-1].fs = clone
			m.mu.Lock() // read before the next clone is made, so never too high for it
			defer m.mu.Unlock()
			crashes = append(crashes, crash{durable: m.durable})
		})()
		f()
	}
	steps := func(n int) func() {
		return func() {
			for range n {
				m.step()
			}
		}
	}
	steps(30)()
	crashes = []crash{{durable: m.durable}}
	run(1, steps(20))
	run(5, steps(300))
	m.check(m.e, len(m.states)-1, "without a crash")
	spilled, referred := testutil.Value(m.t, m.e.metrics.wal.SpilledBytes), testutil.Value(m.t, m.e.metrics.wal.ReferencedBytes)
	mustClose(t, m.e)
	if spilled == 0 || referred == 0 || len(crashes) < 100 {
		t.Fatalf("too little happened: %g bytes spilled, %g referred to, %d crashes", spilled, referred, len(crashes))
	}
	for i, c := range crashes[:len(crashes)-1] {
		o.FS = c.fs
		e := mustOpen(t, o)
		m.check(e, c.durable, fmt.Sprintf("crash %d", i))
		mustClose(t, e)
	}
	o.FS = fs
	e := mustOpen(t, o)
	defer mustClose(t, e)
	m.check(e, len(m.states)-1, "after a stop")
}

func TestACrashDuringReplayLosesNothing(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	rng, seed := seeded(t)
	fs := NewMemFS()
	o := smallWAL(testOptions(t, fs))
	m := newWALModel(t, rng, mustOpen(t, o))
	for range 150 {
		m.step()
	}
	commit(t, m.e, true, func(b *Batch) { b.Delete(userKey(0)) })
	o.FS = fs.CrashClone(0, seed)
	mustClose(t, m.e)
	var clones []*FS
	var mu sync.Mutex
	stop := crashesAtEveryStep(o.FS, seed, 1, func(clone *FS) {
		mu.Lock()
		defer mu.Unlock()
		clones = append(clones, clone)
	})
	e := mustOpen(t, o)
	stop()
	mustClose(t, e)
	for i, clone := range append(clones, o.FS) {
		o.FS = clone
		e := mustOpen(t, o)
		m.check(e, len(m.states)-1, fmt.Sprintf("crash %d", i))
		mustClose(t, e)
	}
}

// fillWAL appends n entries of 1,000 bytes to a log and applies each; with truncate, it keeps the last few only.
func fillWAL(t *testing.T, e *Engine, l *Log, n int, truncate bool) {
	t.Helper()
	v, _ := shardOfLog.Load(l)
	shard := v.(base.ShardID)
	for i := range n {
		first, last := l.Bounds()
		ent := []raftpb.Entry{{Index: last + 1, Term: 6, Data: noise(int(last+1), 1000)}}
		commit(t, e, true, func(b *Batch) { l.Append(b, ent) })
		commit(t, e, false, func(b *Batch) {
			b.PutFrom(shard, &ent[0], userKey(i), ValueHeader{Version: 1}, ent[0].Data[20:])
			b.SetApplied(shard, &AppliedState{Index: last + 1, Term: 6})
			if truncate && last > first+2 {
				l.Truncate(b, last-2, 6, goldenConf)
			}
		})
	}
}

func TestAValueIsLoggedOnceAndTheLogStaysShort(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	o.segmentBytes, o.MemTableBytes = 32<<10, 64<<10
	e := mustOpen(t, o)
	defer mustClose(t, e)
	const n = 1500
	fillWAL(t, e, mustLog(t, e, newReplica(t, e, 7)), n, true)
	if logged := e.wal.BytesWritten(); logged > n*1400 {
		t.Errorf("%d bytes logged for %d values of 1,000", logged, n)
	}
	if spilled := testutil.Value(t, e.metrics.wal.SpilledBytes); spilled > 0 {
		t.Errorf("%g bytes of entries went to Pebble, though all were truncated in time", spilled)
	}
	waitFor(t, "old segments to go", func() bool { return len(filesWith(t, fs, layout.SegmentSuffix)) <= wal.ForcedSegments+wal.FreeSegments })
	for _, name := range filesWith(t, fs, ".log") {
		t.Errorf("Pebble writes %s", name)
	}
}

// Rule D1.
func TestNoTableIsWrittenBeforeTheLogIsDurable(t *testing.T) {
	fs := NewMemFS()
	e := mustOpen(t, testOptions(t, fs))
	defer mustClose(t, e)
	release := storefs.HoldSyncsOf(fs, layout.SegmentSuffix)
	defer release()
	commit(t, e, false, func(b *Batch) { b.Put(userKey(1), ValueHeader{Version: 1}, userValue(1)) })
	flushed, err := e.db.AsyncFlush()
	if err != nil {
		t.Fatal(err)
	}
	waitFor(t, "the flush to sync the log", func() bool { return fs.HeldSyncs() > 0 })
	if tables := filesWith(t, fs, ".sst"); len(tables) > 0 {
		t.Errorf("%v were written meanwhile", tables)
	}
	release()
	<-flushed
}

func TestCommitsWaitWhileTheLogCannotBeShortened(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	o.segmentBytes = 2 << 10
	e := mustOpen(t, o)
	defer mustClose(t, e)
	l := mustLog(t, e, newReplica(t, e, 7))
	release := fs.HoldTableSyncs()
	defer release()
	done := make(chan struct{})
	go func() {
		defer close(done)
		fillWAL(t, e, l, 4*wal.MaxSegments, true)
	}()
	waitFor(t, "commits to wait", func() bool { return e.WALStatus().Full > 0 && e.SyncAge() > 0 })
	if n := len(filesWith(t, fs, layout.SegmentSuffix)); n > wal.MaxSegments+2 {
		t.Errorf("%d segments", n)
	}
	release()
	<-done
}

func TestAForcedFlushOnAFullDiskHoldsUpNeitherWritesNorClose(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	o.segmentBytes, o.MemTableBytes, o.spaceWait = 2<<10, 256<<10, time.Millisecond
	e := mustOpen(t, o)
	l := mustLog(t, e, newReplica(t, e, 7))
	storefs.FailOnly(fs, ".sst")
	fs.FailWrites(syscall.ENOSPC)
	for e.wal.End().Segment() < wal.ForcedSegments+6 { // each further segment brings a poll
		fillWAL(t, e, l, 1, true)
	}
	waitFor(t, "flushes to fail", func() bool { return testutil.Value(t, e.metrics.backgroundErrors) > 2 })
	if n := e.db.Metrics().MemTable.Count; n > 2 {
		t.Errorf("%d memtables", n)
	}
	mustClose(t, e)
}

func TestASegmentIsReusedThoughItsFirstOpeningFailed(t *testing.T) {
	fs := NewMemFS()
	e := mustOpen(t, testOptions(t, fs))
	defer mustClose(t, e)
	writeFile(t, fs, wal.SegmentName(9), []byte("renamed, but not opened"))
	file, err := e.dir.FS.ReuseForWrite(e.dir.File(wal.SegmentName(8)), e.dir.File(wal.SegmentName(9)), "")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := file.Write([]byte("R")); errors.Join(err, file.Close()) != nil || readFile(t, fs, wal.SegmentName(9))[0] != 'R' {
		t.Errorf("not written from its start: %v", err)
	}
}

func TestALogThatHasLostAPartIsRefusedWithTheNameOfTheFile(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	o.segmentBytes = 8 << 10
	e := mustOpen(t, o)
	fillWAL(t, e, mustLog(t, e, newReplica(t, e, 7)), 24, false)
	running := fs.CrashClone(0, 1)
	if err := e.db.Flush(); err != nil {
		t.Fatal(err)
	}
	flushed := fs.CrashClone(0, 1)
	fs.SetFree(0) // the stop has no room for a checkpoint
	mustClose(t, e)
	names := filesWith(t, running, layout.SegmentSuffix)
	first, middle, last := names[0], names[1], names[len(names)-1]
	remove := func(fs *FS, name string) {
		if err := storefs.Raw(fs).Remove(testDir + "/" + name); err != nil {
			t.Fatal(err)
		}
	}
	halve := func(fs *FS, name string) {
		b := readFile(t, fs, name)
		writeFile(t, fs, name, b[:len(b)/2])
	}
	for what, c := range map[string]struct {
		from   *FS
		name   string
		damage func(*FS, string)
	}{
		"the first segment is gone":        {running, first, remove},
		"one in the middle":                {running, middle, remove},
		"the last":                         {running, last, remove},
		"one in the middle is cut":         {running, middle, halve},
		"the last is cut below the tables": {flushed, last, halve},
		"the last is cut after a stop":     {fs, last, halve},
		"the checkpoint is gone":           {running, wal.CheckpointName, remove},
		"the checkpoint is cut":            {running, wal.CheckpointName, halve},
	} {
		o.FS = c.from.CrashClone(100, 1)
		c.damage(o.FS, c.name)
		_, ierr := Inspect(o)
		_, err := Open(o)
		for _, err := range []error{err, ierr} {
			if ExitCode(err) != ExitCorrupt || !strings.Contains(err.Error(), c.name) {
				t.Errorf("%s: %v", what, err)
			}
		}
	}
}

func TestADamagedRecentEntryCostsItsReplicaOnly(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	o.EntryCacheBytes = 1
	e := mustOpen(t, o)
	defer mustClose(t, e)
	l, other := mustLog(t, e, newReplica(t, e, 7)), mustLog(t, e, newReplica(t, e, 8))
	fillWAL(t, e, l, 3, false)
	fillWAL(t, e, other, 3, false)
	var name string
	at := -1
	for _, name = range filesWith(t, fs, layout.SegmentSuffix) {
		if at = bytes.Index(readFile(t, fs, name), noise(12, 1000)); at >= 0 { // entry 12 of shard 7 comes first
			break
		}
	}
	file, err := storefs.Raw(fs).OpenReadWrite(testDir+"/"+name, "")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := file.WriteAt([]byte("damage"), int64(at+100)); errors.Join(err, file.Close()) != nil {
		t.Fatal(err)
	}
	for _, where := range []string{"in the log", "spilled"} {
		if _, err := l.Entries(11, 14, math.MaxUint64); !errors.Is(err, ErrCorrupt) {
			t.Errorf("%s: %v", where, err)
		}
		if ents, err := other.Entries(11, 14, math.MaxUint64); err != nil || len(ents) != 3 {
			t.Errorf("%s, another replica: %d entries, %v", where, len(ents), err)
		}
		mustSpill(t, e)
	}
}
