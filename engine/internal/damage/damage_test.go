package damage

import (
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
)

func userKey(i int) []byte { return fmt.Appendf([]byte{base.SpaceUser}, "key%06d", i) }

// newScrubber returns a Scrubber over a bare Pebble with one table of 2 MiB.
func newScrubber(t *testing.T, onCorrupt func(lo, hi []byte)) *Scrubber {
	counter := func() prometheus.Counter { return prometheus.NewCounter(prometheus.CounterOpts{}) }
	d := New(Config{
		Dir: storefs.Dir{FS: vfs.NewMem(), Path: "data"}, State: lifecycle.New(nil), Events: eventlog.New(slog.New(slog.DiscardHandler)),
		OnCorrupt: onCorrupt, Corruptions: counter(), Repaired: counter(),
	})
	po := &pebble.Options{FS: d.Dir.FS, FormatMajorVersion: layout.FormatMajor, MemTableSize: 16 << 20}
	po.TargetFileSizes[0] = 16 << 20
	db, err := pebble.Open(d.Dir.Path, po)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		d.State.EndWaits()
		_ = db.Close()
		d.Events.Close()
	})
	noise, value := rand.NewChaCha8([32]byte{}), make([]byte, 100<<10)
	for i := range 20 {
		_, _ = noise.Read(value)
		err = errors.Join(err, db.Set(userKey(i), value, pebble.NoSync))
	}
	if err := errors.Join(err, db.Flush()); err != nil {
		t.Fatal(err)
	}
	d.Attach(db)
	return &Scrubber{Registry: d, Interval: 24 * time.Hour, Scrubs: counter(), Bytes: counter()}
}

func tablesOf(t *testing.T, s *Scrubber) []lsm.Table {
	inv, err := lsm.Take(s.db)
	if err != nil || len(inv.Tables) != 1 {
		t.Fatal(inv, err)
	}
	return inv.Tables
}

func TestTheScrubIsSlow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScrubber(t, nil)
		began := time.Now()
		if err := s.Scrub(t.Context()); err != nil {
			t.Fatal(err)
		}
		read := float64(tablesOf(t, s)[0].FileBytes)
		if took := time.Since(began); read < 20*100<<10 || (read-scrubStep)/took.Seconds() > 1.01*minScrubRate {
			t.Errorf("%.0f bytes in %s", read, took)
		}
	})
}

func TestADamagedTableIsReportedAndKeepsCompactionsNarrowUntilItIsGone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var reported []lsm.Range
		s := newScrubber(t, func(lo, hi []byte) { reported = append(reported, lsm.Range{Lo: lo, Hi: hi}) })
		go s.Registry.Run()
		synctest.Wait()
		table := tablesOf(t, s)[0]
		file, err := s.Dir.OpenReadWrite(s.Dir.File(table.File), vfs.WriteCategoryUnspecified)
		if err != nil {
			t.Fatal(err)
		}
		_, err = file.WriteAt([]byte("damage"), 1000)
		if err := errors.Join(err, file.Close(), s.Scrub(t.Context())); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		if !reflect.DeepEqual(reported, []lsm.Range{table.Range}) || !slices.Equal(s.DamagedFiles(), []string{table.File}) {
			t.Fatalf("reported %q, and recorded %s", reported, s.DamagedFiles())
		}
		narrow := func() bool {
			u, err := s.NarrowFS(s.Dir.FS).GetDiskUsage(s.Dir.Path)
			return err == nil && u.AvailBytes == 1 && s.ExtraCompactions() == 1
		}
		if !narrow() {
			t.Error("compactions may take healthy tables along")
		}
		err = s.Salvage(func() error {
			return s.db.Excise(t.Context(), pebble.KeyRange{Start: base.UserStart(), End: base.UserEnd()})
		})
		if err != nil || narrow() || len(s.Known()) > 0 || s.RepairedFiles() != 1 {
			t.Errorf("after the table is gone: narrow %t, known %s, %v", narrow(), s.Known(), err)
		}
	})
}

func TestLocalShardsNamesThoseWhoseRecordsMayBeInATable(t *testing.T) {
	key := func(k []byte) []byte { return append(k, 0) }
	for name, c := range map[string]struct {
		lo, hi      []byte
		first, last base.ShardID
		ok          bool
	}{
		"data":              {userKey(1), userKey(2), 0, 0, false},
		"store's own":       {layout.IdentKey(), key(layout.MetaKey()), 0, 0, false},
		"part of one log":   {layout.LogKey(7, 5), key(layout.LogKey(7, 90)), 7, 7, true},
		"some logs":         {layout.LogKey(7, 5), layout.LogKey(9, 90), 7, 9, true},
		"up to a shard":     {layout.LogKey(7, 5), layout.ShardKey(layout.SpanRaft, 9), 7, 8, true},
		"marks":             {layout.ShardKey(layout.SpanIDRecord, 3), key(layout.ShardKey(layout.SpanIDRecord, 5)), 3, 5, true},
		"nothing":           {layout.ShardKey(layout.SpanRaft, 0)[:2], layout.ShardKey(layout.SpanRaft, 0), 0, 0, false},
		"several spans":     {layout.ShardKey(layout.SpanIDRecord, 3), layout.LogKey(5, 1), 0, math.MaxUint64, true},
		"logs to the end":   {layout.LogKey(7, 5), []byte{layout.SpaceLocal, layout.SpanRaft + 1}, 0, math.MaxUint64, true},
		"logs and store":    {layout.LogKey(7, 5), layout.IdentKey(), 0, math.MaxUint64, true},
		"not known":         {nil, nil, 0, math.MaxUint64, true},
		"an open end":       {layout.LogKey(7, 5), nil, 0, math.MaxUint64, true},
		"local and data":    {layout.ShardKey(layout.SpanApplied, 1), userKey(1), 0, math.MaxUint64, true},
		"before everything": {[]byte{0}, []byte{1}, 0, 0, false},
	} {
		first, last, ok := LocalShards(c.lo, c.hi)
		if first != c.first || last != c.last || ok != c.ok {
			t.Errorf("%s: shards %d to %d, %t, want %d to %d, %t", name, first, last, ok, c.first, c.last, c.ok)
		}
	}
}
