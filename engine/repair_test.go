package engine

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/damage"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/read"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
)

const (
	spreadShards, spreadRows = 4, 120
	// spreadValue is larger than a block, so that one damaged block costs one row.
	spreadValue = 2100
)

// damagedValue is a closed store whose one blob file has rows of all its shards. The value of one row is damaged.
type damagedValue struct {
	o    Options
	rows rowSet
	file string
	lost int
}

func newDamagedValue(t *testing.T, rewritten bool) *damagedValue {
	d := &damagedValue{o: upkeptOptions(t), rows: rowSet{}, lost: 70}
	d.o.MemTableBytes, d.o.ScrubInterval = 1<<20, -1
	o := d.o
	o.noUpkeep = true
	e := mustOpen(t, o)
	commit(t, e, false, func(b *Batch) {
		for s, each := 0, spreadRows/spreadShards; s < spreadShards; s++ {
			b.CreateReplica(testDesc(base.ShardID(s+1), string(userKey(s * each)[1:]), string(userKey((s + 1) * each)[1:])), 1, 1, nil)
		}
	})
	d.rows.write(t, e, spreadRows, always(spreadValue))
	settleTables(t, e)
	if rewritten { // the file gets a name that differs from its id
		d.rows.write(t, e, 20, always(0))
		if err := reclaimNow(t, e); err != nil {
			t.Fatal(err)
		}
	}
	mustClose(t, e)
	files := filesWith(t, o.FS, ".blob")
	if len(files) != 1 {
		t.Fatal(files)
	}
	d.file = files[0]
	damageTable(t, o.FS, d.file, bytes.Index(readFile(t, o.FS, d.file), d.rows[d.lost][1000:1020]))
	return d
}

// checkReported fails unless exactly the lost row was announced.
func (d *damagedValue) checkReported(t *testing.T, e *Engine, r *reported) {
	t.Helper()
	lo, hi := r.next(t)
	if synctest.Wait(); !bytes.Equal(lo, userKey(d.lost)) || !bytes.Equal(hi, append(userKey(d.lost), 0)) || len(r.ch) > 0 {
		t.Errorf("reported [%q, %q) and %d more ranges", lo, hi, len(r.ch))
	}
	if files := e.CorruptFiles(); len(files) != 1 || !slices.Equal(e.DamagedFiles(), []string{d.file}) {
		t.Errorf("listed %+v, and noted %s for the next start", files, e.DamagedFiles())
	}
}

func TestADamagedValueIsReportedWhoeverMeetsItAndItsFileIsRepaired(t *testing.T) {
	drain := func(it *Iter, err error) error {
		for ; err == nil && it.Valid(); it.Next() {
			it.Value()
		}
		return errors.Join(err, it.Close())
	}
	inView := func(e *Engine, read func(*ShardView) error) error {
		v, err := e.OpenShardView(3)
		if err != nil {
			return err
		}
		return errors.Join(read(v), v.Close())
	}
	for name, meet := range map[string]func(*testing.T, *Engine, []byte) error{
		"get": func(_ *testing.T, e *Engine, key []byte) error {
			_, _, _, err := e.Get(key, nil)
			return err
		},
		"scan": func(_ *testing.T, e *Engine, _ []byte) error {
			return drain(e.NewIter(base.UserStart(), base.UserEnd(), false))
		},
		"lookups": func(_ *testing.T, e *Engine, key []byte) error {
			l := e.NewLookups()
			defer l.Close()
			for range read.SingleLookups { // so that the next Get uses the iterator
				_, _, _, _ = l.Get([]byte{base.SpaceSystem}, nil)
			}
			_, _, _, err := l.Get(key, nil)
			return err
		},
		"view": func(_ *testing.T, e *Engine, _ []byte) error {
			return inView(e, func(v *ShardView) error { return drain(v.NewIter(v.Desc().Start, v.Desc().End)) })
		},
		"snapshot": func(_ *testing.T, e *Engine, _ []byte) error {
			return inView(e, func(v *ShardView) error {
				_, _, err := v.Chunk(0, v.Desc().Start, 1<<20)
				return err
			})
		},
		"move": func(t *testing.T, e *Engine, key []byte) error {
			if err := e.reclaimer.Move(t.Context(), [][]byte{key}); err != nil || !e.damage.HasDamagedBlobs() {
				return err
			}
			return ErrCorrupt // a move leaves the row out, and does not fail
		},
		"compaction": func(t *testing.T, e *Engine, _ []byte) error {
			e.blobDepth.Max = 0 // it copies all values
			commit(t, e, false, func(b *Batch) { b.Delete(append(userKey(50), 0)) })
			err := e.reclaimer.Compact(t.Context(), lsm.Range{Lo: base.UserStart(), Hi: base.UserEnd()})
			if b, _ := e.Backlog(); b.Blocked == "" {
				t.Error("admission would limit writes for a compaction that has failed")
			}
			if err := e.reclaimer.Compact(t.Context(), lsm.Range{Lo: base.UserStart(), Hi: base.UserEnd()}); err != nil {
				t.Errorf("the next compaction fails too: %v", err)
			}
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			if testing.Short() && name != "get" {
				t.Skip("slow; not with -short")
			}
			synctest.Test(t, func(t *testing.T) {
				d := newDamagedValue(t, name == "scan")
				r := newReported(&d.o)
				e := mustOpen(t, d.o)
				defer mustClose(t, e)
				synctest.Wait()
				if err := meet(t, e, userKey(d.lost)); !errors.Is(err, ErrCorrupt) {
					t.Fatalf("the damage was not met: %v", err)
				}
				time.Sleep(time.Minute)
				d.checkReported(t, e, r)
				if err := e.reclaimer.Move(t.Context(), [][]byte{userKey(d.lost)}); err != nil {
					t.Fatal(err)
				}
				if _, _, _, err := e.Get(userKey(d.lost), nil); err == nil || !strings.Contains(err.Error(), d.file) {
					t.Errorf("a read of the lost row ends with %v", err)
				}

				commit(t, e, false, func(b *Batch) { b.Delete(userKey(d.lost)) }) // as the removal of its replica does
				delete(d.rows, d.lost)
				time.Sleep(2 * time.Minute)
				if slices.Contains(filesWith(t, d.o.FS, ".blob"), d.file) || len(e.CorruptFiles())+len(e.DamagedFiles()) > 0 || e.RepairedFiles() != 1 {
					t.Errorf("%s is not repaired: %+v", d.file, e.CorruptFiles())
				}
				d.rows.check(t, e, spreadRows)
			})
		})
	}
}

// The only voter of a shard keeps its lost row. The damage stays known over a restart, and does not keep space from returning.
func TestDamageThatLastsStaysReportedAndSpaceStillReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDamagedValue(t, false)
		r := newReported(&d.o)
		e := mustOpen(t, d.o)
		commit(t, e, true, func(b *Batch) {
			desc := testDesc(3, string(userKey(60)[1:]), string(userKey(90)[1:]))
			desc.Replicas = desc.Replicas[:1]
			b.SetDescriptor(desc)
		})
		_, _, _, _ = e.Get(userKey(d.lost), nil)
		d.checkReported(t, e, r)
		mustClose(t, e)

		e = mustOpen(t, d.o)
		defer mustClose(t, e)
		if lost, err := e.Salvage(); lost != 0 || err != nil {
			t.Fatal(lost, err)
		}
		d.checkReported(t, e, r)
		time.Sleep(time.Minute)
		damaged := len(readFile(t, d.o.FS, d.file))
		d.rows.write(t, e, spreadRows, nineOfTen(0))
		time.Sleep(10 * time.Minute)
		if got := storedBytes(t, d.o.FS) - damaged; got > d.rows.bytes()*3/2+smallOverhead {
			t.Errorf("the other files take %d bytes for %d live ones", got, d.rows.bytes())
		}
		d.rows.check(t, e, d.lost)
	})
}

func TestTheScrubFindsDamageThatNobodyReads(t *testing.T) {
	t.Run("value", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			d := newDamagedValue(t, true)
			d.o.ScrubInterval = 0
			r := newReported(&d.o)
			e := mustOpen(t, d.o)
			defer mustClose(t, e)
			if time.Sleep(damage.ScrubDelay - time.Second); len(r.ch) > 0 {
				t.Fatal("something else has met the damage")
			}
			d.checkReported(t, e, r)
		})
	})
	for _, how := range []string{"flipped", "cut", "deleted"} {
		t.Run("table "+how, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				o := upkeptOptions(t)
				o.ScrubInterval = time.Hour
				corruptStore(t, o, 2)
				name, lo, hi := dataTable(t, o)
				r := newReported(&o)
				e := mustOpen(t, o)
				defer mustClose(t, e)
				if time.Sleep(time.Hour / 2); testutil.Value(t, e.metrics.scrubs) != 1 || len(r.ch) > 0 {
					t.Fatalf("%v scrubs of a whole store have made %d reports", testutil.Value(t, e.metrics.scrubs), len(r.ch))
				}
				switch how {
				case "flipped":
					damageTable(t, o.FS, name, 50)
				case "cut":
					writeFile(t, o.FS, name, readFile(t, o.FS, name)[:100])
				default:
					if err := storefs.Raw(o.FS).Remove(testDir + "/" + name); err != nil {
						t.Fatal(err)
					}
				}
				time.Sleep(time.Hour)
				if gotLo, gotHi := r.next(t); !bytes.Equal(gotLo, lo) || !bytes.Equal(gotHi, hi) {
					t.Errorf("reported [%x, %x), want [%x, %x)", gotLo, gotHi, lo, hi)
				}
			})
		})
	}
}

// badSectorFS fails the reads of one byte of a file, as a disk does that cannot read a sector.
type badSectorFS struct {
	vfs.FS
	path string
	at   int64
}

type badSectorFile struct {
	vfs.File
	at int64
}

func (fs badSectorFS) Open(path string, opts ...vfs.OpenOption) (vfs.File, error) {
	file, err := fs.FS.Open(path, opts...)
	if err == nil && path == fs.path {
		file = badSectorFile{file, fs.at}
	}
	return file, err
}

func (f badSectorFile) ReadAt(p []byte, off int64) (int, error) {
	if off <= f.at && f.at < off+int64(len(p)) {
		return 0, fmt.Errorf("read: %w", syscall.EIO)
	}
	return f.File.ReadAt(p, off)
}

func (f badSectorFile) Read(p []byte) (int, error) {
	if info, err := f.Stat(); err == nil && int64(len(p)) == info.Size() { // as the logs are read
		return f.ReadAt(p, 0)
	}
	return f.File.Read(p)
}

func TestASectorThatCannotBeReadIsDamage(t *testing.T) {
	for _, kind := range []string{".sst", ".blob"} {
		t.Run(kind, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				o := upkeptOptions(t)
				o.noUpkeep = true
				e := mustOpen(t, o)
				rowSet{}.write(t, e, 10, always(spreadValue))
				settleTables(t, e)
				mustClose(t, e)
				files := filesWith(t, o.FS, kind)
				storefs.SetRaw(o.FS, badSectorFS{storefs.Raw(o.FS), testDir + "/" + files[0], 10})
				r := newReported(&o)
				e = mustOpen(t, o)
				defer mustClose(t, e)
				if _, _, _, err := e.Get(userKey(0), nil); !errors.Is(err, ErrCorrupt) {
					t.Fatalf("the read ends with %v", err)
				}
				if lo, _ := r.next(t); !bytes.Equal(lo, userKey(0)) {
					t.Errorf("reported from %q", lo)
				}
				if _, err := e.Salvage(); err != nil || len(e.DamagedFiles()) > 0 {
					t.Errorf("a start leaves %s: %v", e.DamagedFiles(), err)
				}
			})
		})
	}
}

// hookedFS calls opening before a file is opened.
type hookedFS struct {
	vfs.FS
	opening func(path string) (failReads bool)
}

func (fs hookedFS) Open(path string, opts ...vfs.OpenOption) (vfs.File, error) {
	if fs.opening(path) {
		return badSectorFS{fs.FS, path, 10}.Open(path, opts...)
	}
	return fs.FS.Open(path, opts...)
}

func TestAWholeFileStopsNoReplica(t *testing.T) {
	for _, c := range []struct {
		name, kind string
		deleted    bool
	}{
		{name: "the reads of a table fail for a second", kind: ".sst"},
		{name: "the reads of a file of values fail for a second", kind: ".blob"},
		{name: "a table is deleted while it is read again", kind: ".sst", deleted: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				o := upkeptOptions(t)
				o.noUpkeep = true
				e := mustOpen(t, o)
				rowSet{}.write(t, e, 10, always(spreadValue))
				settleTables(t, e)
				mustClose(t, e)
				file, healed := testDir+"/"+filesWith(t, o.FS, c.kind)[0], time.Now().Add(time.Second)
				var failing, deleting atomic.Bool
				storefs.SetRaw(o.FS, hookedFS{storefs.Raw(o.FS), func(path string) bool {
					if path == file && deleting.Swap(false) {
						if err := e.ingester.Ingest(nil, pebble.KeyRange{Start: base.UserStart(), End: base.UserEnd()}); err != nil {
							t.Error(err)
						}
						time.Sleep(time.Second) // Pebble deletes the file
					}
					return path == file && failing.Load() && time.Now().Before(healed)
				}})
				r := newReported(&o)
				e = mustOpen(t, o)
				defer mustClose(t, e)
				synctest.Wait()
				if c.deleted {
					deleting.Store(true)
					e.damage.FoundFile(file, errors.New("a read has failed"))
				} else {
					failing.Store(true)
					if err := e.scrubber.Scrub(t.Context()); err != nil || testutil.Value(t, e.metrics.corruptions) == 0 {
						t.Fatalf("the scrub has met no failure: %v", err)
					}
				}
				time.Sleep(time.Minute)
				if len(r.ch) > 0 || len(e.CorruptFiles()) > 0 || e.damage.HasDamagedBlobs() {
					t.Errorf("%d ranges were reported, and %+v are listed", len(r.ch), e.CorruptFiles())
				}
			})
		})
	}
}

// briefFailureFS fails all reads of one file until a moment.
type briefFailureFS struct {
	vfs.FS
	path  string
	until time.Time
}

type briefFailureFile struct {
	vfs.File
	until time.Time
}

func (fs briefFailureFS) Open(path string, opts ...vfs.OpenOption) (vfs.File, error) {
	file, err := fs.FS.Open(path, opts...)
	if err == nil && path == fs.path {
		file = briefFailureFile{file, fs.until}
	}
	return file, err
}

func (f briefFailureFile) ReadAt(p []byte, off int64) (int, error) {
	if time.Now().Before(f.until) {
		return 0, fmt.Errorf("read: %w", syscall.EIO)
	}
	return f.File.ReadAt(p, off)
}

func TestAReadOutlastsABriefFailureOfTheDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o, s := upkeptOptions(t), rowSet{}
		o.noUpkeep = true
		e := mustOpen(t, o)
		s.write(t, e, 10, always(spreadValue))
		settleTables(t, e)
		mustClose(t, e)
		healed := time.Now().Add(time.Second)
		storefs.SetRaw(o.FS, briefFailureFS{storefs.Raw(o.FS), testDir + "/" + filesWith(t, o.FS, ".blob")[0], healed})
		e = mustOpen(t, o)
		defer mustClose(t, e)
		s.check(t, e, 10)
		if time.Now().Before(healed) || testutil.Value(t, e.metrics.corruptions) > 0 {
			t.Errorf("the reads did not wait for the disk, or counted as damage %v times", testutil.Value(t, e.metrics.corruptions))
		}
	})
}
