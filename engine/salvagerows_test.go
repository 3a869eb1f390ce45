package engine

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
)

// salvageAll leaves out the losses about keys of which the store has no replica, or not the only one.
func salvageAll(t *testing.T, fs *FS) (rows map[string][]byte, losses []Loss) {
	t.Helper()
	return salvageWith(t, fs, "")
}

func salvageWith(t *testing.T, fs *FS, keyFile string) (rows map[string][]byte, losses []Loss) {
	t.Helper()
	rows = map[string][]byte{}
	before, _ := fs.Files(testDir)
	var last []byte
	o := Options{Dir: testDir, FS: fs, KeyFile: keyFile, CacheBytes: 1 << 20, MemTableBytes: 64 << 10}
	err := SalvageRows(o, func(key, value []byte, _ uint64) error {
		if bytes.Compare(key, last) <= 0 {
			t.Errorf("%q comes after %q", key, last)
		}
		last, rows[string(key)] = bytes.Clone(key), bytes.Clone(value)
		return nil
	}, func(l Loss) {
		if !strings.HasPrefix(l.Reason, "no replica") && !strings.HasPrefix(l.Reason, "other nodes") {
			losses = append(losses, l)
		}
	})
	if after, _ := fs.Files(testDir); err != nil || !maps.Equal(before, after) {
		t.Fatalf("salvage: %v; the files were %v, and are %v", err, before, after)
	}
	return rows, losses
}

// checkSalvaged fails if a row differs though it is not in doubt, and returns how many differ.
func checkSalvaged(t *testing.T, what string, got, want map[string][]byte, losses []Loss) (differ int) {
	t.Helper()
	keys := maps.Clone(want)
	maps.Copy(keys, got)
	for k := range keys {
		g, have := got[k]
		if w, wanted := want[k]; have == wanted && bytes.Equal(g, w) {
			continue
		}
		differ++
		if !slices.ContainsFunc(losses, func(l Loss) bool { return string(l.Lo) <= k && k < string(l.Hi) }) {
			t.Errorf("%s: the salvaged row %q is wrong, and not in doubt: %q", what, k, losses)
		}
	}
	return differ
}

// storeToSalvage has two generations of tables and a log behind them. Every tenth value is separated.
func storeToSalvage(t *testing.T, crash crasher) (fs *FS, rows map[string][]byte) {
	o := testOptions(t, NewMemFS())
	o.blockBytes = 1 << 10
	e := mustOpen(t, o)
	rows = map[string][]byte{}
	puts := func(generation, from, step int) (batches []func(*Batch)) {
		for i := from; i < 600; i += step {
			key, value := userKey(i), noise(generation*1000+i, 40)
			if i%10 == 0 {
				value = noise(generation*1000+i, 300)
			}
			batches = append(batches, func(b *Batch) { b.Put(key, ValueHeader{Version: 1}, value) })
			rows[string(key)] = value
		}
		return batches
	}
	for _, put := range puts(1, 0, 1) {
		commit(t, e, false, put)
	}
	err := e.checkpoints.FlushAll()
	for _, put := range puts(2, 0, 3) {
		commit(t, e, false, put)
	}
	commit(t, e, false, func(b *Batch) {
		b.DeleteRange(userKey(100), userKey(110))
		b.Delete(userKey(201))
	})
	maps.DeleteFunc(rows, func(k string, _ []byte) bool {
		return k >= string(userKey(100)) && k < string(userKey(110)) || k == string(userKey(201))
	})
	if err := errors.Join(err, e.checkpoints.FlushAll()); err != nil {
		t.Fatal(err)
	}
	mustClose(t, e)
	return crash(t, o, puts(3, 1, 20)), rows
}

func TestSalvageLosesOnlyTheRowsThatTheDamageTouches(t *testing.T) {
	withBothLogs(t, func(t *testing.T, crash crasher) {
		from, want := storeToSalvage(t, crash)
		tables, blobs, manifest := filesWith(t, from, ".sst"), filesWith(t, from, ".blob"), currentManifest(t, from)
		logs := append(filesWith(t, from, layout.LogSuffix), filesWith(t, from, layout.SegmentSuffix)...)
		log := logs[len(logs)-1]
		flip := func(name string, fromEnd ...int) func(*FS) {
			return func(fs *FS) {
				b := readFile(t, fs, name)
				for _, n := range fromEnd {
					b[len(b)-n] ^= 4
				}
				writeFile(t, fs, name, b)
			}
		}
		gone := func(names ...string) func(*FS) {
			return func(fs *FS) {
				for _, name := range names {
					_ = storefs.Raw(fs).Remove(testDir + "/" + name) // a store with Pebble's log has no CHECKPOINT
				}
			}
		}
		for what, c := range map[string]struct {
			damage      func(*FS)
			least, most int // rows that differ
		}{
			"nothing":                       {gone(), 0, 0},
			"two blocks of the older table": {flip(tables[0], 8000, 20_000), 1, 45},
			"a block of the newer table":    {flip(tables[1], 5000), 1, 45},
			"the newer table":               {gone(tables[1]), 150, 211},
			"a block of values":             {flip(blobs[0], 5000), 1, 4},
			"a file of values":              {gone(blobs[0]), 39, 39},
			"a commit in the log":           {flip(log, 1000), 0, 1},
			"a bit of the manifest":         {flip(manifest, 150), 0, 0},
			"the manifest":                  {gone(manifest), 0, 59}, // the separated values, unless the log has them
			"the manifest and the log":      {gone(append(logs, manifest)...), 88, 89},
			"both checkpoints":              {gone(wal.CheckpointName, wal.WitnessName), 0, 0},
		} {
			fs := from.CrashClone(100, 1)
			c.damage(fs)
			rows, losses := salvageAll(t, fs)
			if n := checkSalvaged(t, what, rows, want, losses); n < c.least || n > c.most {
				t.Errorf("%s: %d rows differ, want %d to %d: %q", what, n, c.least, c.most, losses)
			}
		}
	})
}

func TestSalvageReportsWritesThatAreNotInRows(t *testing.T) {
	fs := NewMemFS()
	e := mustOpen(t, testOptions(t, fs))
	st := newReplica(t, e, 7)
	newReplica(t, e, 8)
	l := mustLog(t, e, st)
	commit(t, e, true, func(b *Batch) { l.Append(b, entries(6, InitialIndex+1, "not applied")) })
	if err := SalvageRows(Options{Dir: testDir, FS: fs}, nil, nil); ExitCode(err) != ExitInUse {
		t.Errorf("while the store is open: %v", err)
	}
	crashed := fs.CrashClone(0, 1)
	mustClose(t, e)
	for _, fs := range []*FS{crashed, fs} {
		var got []Loss
		if err := SalvageRows(Options{Dir: testDir, FS: fs}, nil, func(l Loss) { got = append(got, l) }); err != nil {
			t.Fatal(err)
		}
		if len(got) != 4 || !bytes.Equal(got[0].Lo, base.UserStart()) || !bytes.Equal(got[2].Hi, base.UserEnd()) ||
			!bytes.Equal(got[1].Lo, st.Desc.Start) || !strings.Contains(got[1].Reason, "s7 had not applied") {
			t.Fatalf("%q", got)
		}
		if both := got[3]; !bytes.Equal(both.Lo, st.Desc.Start) || !bytes.Equal(both.Hi, got[2].Lo) || !strings.Contains(both.Reason, "other nodes") {
			t.Errorf("the two shards with other replicas are reported as %q", both)
		}
	}
}

// The witness has not seen the last commits, so nothing but the log itself shows that they were made.
func TestSalvageDoesNotTakeDamageForTheEndOfTheLog(t *testing.T) {
	const commits = 200 // several pages
	for _, keys := range []string{"", "1"} {
		o, want := withKeys(t, testOptions(t, NewMemFS()), keys), map[string][]byte{}
		e := mustOpen(t, o)
		var lastFrame int
		for i := range commits {
			lastFrame = len(readFile(t, o.FS, lastLog(t, o.FS)))
			commit(t, e, true, func(b *Batch) { b.Put(userKey(i), ValueHeader{Version: 1}, userValue(i)) })
			want[string(userKey(i))] = userValue(i)
		}
		crashed := o.FS.CrashClone(0, 1)
		mustClose(t, e)
		log := lastLog(t, crashed)
		edit := func(change func([]byte) []byte) func(*FS) {
			return func(fs *FS) { testutil.Must(t, fs.EditFile(testDir+"/"+log, change)) }
		}
		flip := func(at int) func(*FS) {
			return edit(func(b []byte) []byte {
				b[at] ^= 1
				return b
			})
		}
		zeroFirstSector := edit(func(b []byte) []byte { return append(make([]byte, 512), b[512:]...) })
		without := func(names ...string) func(*FS) {
			return func(fs *FS) {
				for _, name := range names {
					remove(t, fs, name)
				}
			}
		}
		badPage := func(fs *FS) {
			storefs.SetRaw(fs, badSectorFS{storefs.Raw(fs), testDir + "/" + log, int64(lastFrame)})
		}
		for what, c := range map[string]struct {
			damage []func(*FS)
			most   int // rows that are lost
		}{
			"nothing":                         {nil, 0},
			"the first sector":                {[]func(*FS){zeroFirstSector}, commits},
			"the first sector and CHECKPOINT": {[]func(*FS){zeroFirstSector, without(wal.CheckpointName)}, commits},
			"the tag of the last frame":       {[]func(*FS){flip(lastFrame + 7)}, 1},
			"the length of the last frame":    {[]func(*FS){flip(lastFrame + 9)}, 1},
			"a record in the last frame":      {[]func(*FS){flip(lastFrame + 20)}, 1},
			"half of the last frame":          {[]func(*FS){edit(func(b []byte) []byte { return b[:lastFrame+20] })}, 1},
			"the last page":                   {[]func(*FS){badPage}, commits / 2},
			"the log and both checkpoints":    {[]func(*FS){without(log, wal.CheckpointName, wal.WitnessName)}, commits},
		} {
			what = fmt.Sprintf("%s, with keys %q", what, keys)
			fs := crashed.CrashClone(100, 1)
			for _, damage := range c.damage {
				damage(fs)
			}
			rows, losses := salvageWith(t, fs, o.KeyFile)
			lost := checkSalvaged(t, what, rows, want, losses)
			if lost > c.most || (lost == 0) != (c.most == 0) || (len(losses) == 0) != (c.most == 0) {
				t.Errorf("%s: %d rows are lost, want at most %d: %q", what, lost, c.most, losses)
			}
		}
	}
}
