package engine

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/basetest"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/test/testutil"
)

const testDir = "data"

// seeded returns a random source and its seed.
func seeded(t testing.TB) (*rand.Rand, int64) {
	t.Helper()
	seed := seeds.One(t)
	return rand.New(rand.NewPCG(uint64(seed), 1)), seed
}

// testOptions fail the test on a fatal error. The store changes no files by itself after some time.
func testOptions(t testing.TB, fs *FS) Options {
	return Options{Dir: testDir, FS: fs, ProbeInterval: -1, noUpkeep: true, Fatal: func(err error) { t.Errorf("fatal: %v", err) }}
}

func mustSpill(t testing.TB, e *Engine) {
	t.Helper()
	if err := e.checkpoints.SpillAll(); err != nil {
		t.Fatal(err)
	}
}

func mustOpen(t testing.TB, o Options) *Engine {
	t.Helper()
	e, err := Open(o)
	if err != nil {
		t.Fatal(err)
	}
	return e
}

func mustClose(t testing.TB, e *Engine) {
	t.Helper()
	if err := e.Close(); err != nil {
		t.Fatal(err)
	}
}

// newEngine opens an engine in memory that the test closes.
func newEngine(t testing.TB) *Engine {
	e := mustOpen(t, testOptions(t, NewMemFS()))
	t.Cleanup(func() { mustClose(t, e) })
	return e
}

func commit(t testing.TB, e *Engine, sync bool, fill func(b *Batch)) {
	t.Helper()
	b := e.NewBatch()
	fill(b)
	if err := e.Commit(b, sync); err != nil {
		t.Fatal(err)
	}
	b.Close()
}

// waitFor waits for a condition that another goroutine brings about.
var waitFor = testutil.Poll{Limit: time.Minute, Every: time.Millisecond}.Until

func userKey(i int) []byte { return fmt.Appendf([]byte{base.SpaceUser}, "key%06d", i) }

// userValue is of a size that is kept inline for some keys and separated for others.
func userValue(i int) []byte {
	v := bytes.Repeat(binary.BigEndian.AppendUint32(nil, uint32(i)*2654435761), 1+(i*37)%300)
	return append(v, byte(i))
}

func testDesc(shard base.ShardID, lo, hi string) *base.Descriptor {
	d := basetest.Desc(shard, lo, hi, 1, 2, 3)
	d.End, d.Replicas[2].Role = base.UserKey([]byte(hi)), base.RoleLearner
	return d
}

func testIdent() Ident {
	return Ident{
		Cluster: base.ClusterID{1, 2, 3}, Store: 4, Incarnation: 5, LongestPromise: 800 * time.Millisecond,
		Peers: []PeerRecord{{Store: 2, Addr: "b:1", Incarnation: 9}, {Store: 3, Addr: "c:1"}},
		Meta:  testDesc(1, "a", "b"),
	}
}

func entries(term, from uint64, datas ...string) []raftpb.Entry {
	var out []raftpb.Entry
	for i, d := range datas {
		out = append(out, raftpb.Entry{Term: term, Index: from + uint64(i), Data: []byte(d)})
	}
	return out
}

// setHook has f called at every step of the file system, one call at a time; nil ends that.
func setHook(fs *FS, f func()) {
	if f == nil {
		if old := storefs.StepHook(fs).Swap(nil); old != nil {
			(*old)() // waits for a call of a background job, which may still write the test's variables
		}
		return
	}
	var mu sync.Mutex
	var locked func()
	locked = func() {
		mu.Lock()
		defer mu.Unlock()
		if storefs.StepHook(fs).Load() == &locked {
			f()
		}
	}
	storefs.StepHook(fs).Store(&locked)
}

// readFile, writeFile and filesWith look past the engine at what is stored.
func readFile(t testing.TB, fs *FS, name string) []byte {
	t.Helper()
	f, err := storefs.Raw(fs).Open(testDir + "/" + name)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	b, err := io.ReadAll(f)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func writeFile(t testing.TB, fs *FS, name string, b []byte) {
	t.Helper()
	f, err := storefs.Raw(fs).Create(testDir+"/"+name, vfs.WriteCategoryUnspecified)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := f.Write(bytes.Clone(b)); err != nil {
		t.Fatal(err)
	}
	if err := f.Sync(); err != nil {
		t.Fatal(err)
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
}

func filesWith(t testing.TB, fs *FS, part string) []string {
	t.Helper()
	names, err := storefs.Raw(fs).List(testDir)
	if err != nil {
		t.Fatal(err)
	}
	var out []string
	for _, n := range names {
		if strings.Contains(n, part) {
			out = append(out, n)
		}
	}
	slices.Sort(out)
	return out
}

// currentManifest returns the name of the manifest in use.
func currentManifest(t testing.TB, fs *FS) string {
	t.Helper()
	best, iter := "", -1
	for _, n := range filesWith(t, fs, "marker.manifest.") {
		parts := strings.Split(n, ".")
		if i, err := strconv.Atoi(parts[2]); err == nil && i > iter {
			best, iter = parts[3], i
		}
	}
	return best
}

func enc(n int, put func([]byte)) []byte {
	b := make([]byte, n)
	put(b)
	return b
}

var goldenConf = raftpb.ConfState{
	Voters: []uint64{1, 2, 7}, Learners: []uint64{4}, VotersOutgoing: []uint64{1, 2, 3}, LearnersNext: []uint64{3},
	AutoLeave: true,
}

// truncatedV1 is the first layout of a TruncatedState, which is only read any more.
func truncatedV1(t TruncatedState) []byte {
	b := binary.BigEndian.AppendUint64([]byte{layout.V1}, t.Index)
	return binary.BigEndian.AppendUint64(b, t.Term)
}
