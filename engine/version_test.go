package engine

import (
	"errors"
	"testing"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/precheck"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
)

// formats returns what marker and ident say on disk.
func formats(t *testing.T, fs *FS) (marker, ident uint32) {
	t.Helper()
	m, found, err := precheck.ReadMarker(storefs.Raw(fs), testDir)
	if err != nil || !found {
		t.Fatal(found, err)
	}
	in, err := Inspect(testOptions(t, fs))
	if err != nil {
		t.Fatal(err)
	}
	if in.Ident != nil {
		ident = in.Ident.Format
	}
	return m.Format, ident
}

// previousVersion lets stores run at the version before the latest, with a format of Pebble's files. A release without new formats
// supports no such version.
func previousVersion(t *testing.T, format pebble.FormatMajorVersion) clusterversion.Version {
	now := layout.PebbleFormats
	t.Cleanup(func() { layout.PebbleFormats = now })
	layout.PebbleFormats = []pebble.FormatMajorVersion{format, FormatMajor}
	return clusterversion.Latest - 1
}

func TestEachSupportedVersionHasAPebbleFormat(t *testing.T) {
	if got, want := len(layout.PebbleFormats), int(clusterversion.Latest-clusterversion.Oldest)+1; got != want {
		t.Errorf("PebbleFormats has %d rows, want %d", got, want)
	}
}

func TestAStoreStaysAtTheClustersVersionUntilItIsRaised(t *testing.T) {
	previous := previousVersion(t, FormatMajor)
	before, after := layout.FormatOf(previous), layout.NewestFormat
	fs := NewMemFS()
	at := func(marker, ident uint32) {
		t.Helper()
		if m, i := formats(t, fs); m != marker || i != ident {
			t.Fatalf("marker %d, ident %d; want %d and %d", m, i, marker, ident)
		}
	}
	open := func() (*Engine, *clusterversion.Gate) {
		t.Helper()
		o := testOptions(t, fs)
		o.Gate = clusterversion.NewGate(previous)
		return mustOpen(t, o), o.Gate
	}
	e, _ := open()
	if err := e.WriteIdent(testIdent()); err != nil {
		t.Fatal(err)
	}
	mustClose(t, e)
	at(before, before)

	e, g := open()
	if _, err := e.RaiseIncarnation(); err != nil {
		t.Fatal(err)
	}
	if err := e.AcceptVersion(clusterversion.Latest); err != nil || g.Allows(clusterversion.Latest) {
		t.Fatalf("%v; a store that accepts a version writes it: %t", err, g.Allows(clusterversion.Latest))
	}
	mustClose(t, e)
	at(after, before)

	e, g = open()
	if g.Allows(clusterversion.Latest) || e.AcceptedVersion() != clusterversion.Latest {
		t.Fatalf("after a restart: writes at %s, accepts %s", g.Active(), e.AcceptedVersion())
	}
	if err := e.RaiseVersion(clusterversion.Latest); err != nil || !g.Allows(clusterversion.Latest) {
		t.Fatal(err, g.Active())
	}
	mustClose(t, e)
	at(after, after)

	e, g = open()
	defer mustClose(t, e)
	if !g.Allows(clusterversion.Latest) {
		t.Fatal("the version is forgotten after a restart")
	}
	if err := e.RaiseVersion(clusterversion.Latest + 1); !errors.Is(err, base.ErrNewer) || g.Active() != clusterversion.Latest {
		t.Fatalf("raised to a version that the binary does not support: %v", err)
	}
}

// TestACrashWhileTheVersionRisesLeavesNoGateAboveTheMarker crashes after every step of a raise: a store whose gate comes
// back raised is one that older binaries refuse.
func TestACrashWhileTheVersionRisesLeavesNoGateAboveTheMarker(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	o.Gate = clusterversion.NewGate(previousVersion(t, FormatMajor))
	e := mustOpen(t, o)
	defer mustClose(t, e)
	if err := e.WriteIdent(testIdent()); err != nil {
		t.Fatal(err)
	}
	var clones []*FS
	setHook(fs, func() {
		for _, keep := range []int{0, 100} {
			clones = append(clones, fs.CrashClone(keep, int64(len(clones))))
		}
	})
	err := e.RaiseVersion(clusterversion.Latest)
	setHook(fs, nil)
	if err != nil {
		t.Fatal(err)
	}
	clones = append(clones, fs.CrashClone(0, 0))
	seen := map[[2]uint32]bool{}
	for i, c := range clones {
		marker, ident := formats(t, c)
		seen[[2]uint32{marker, ident}] = true
		if ident > marker {
			t.Errorf("crash %d: ident %d above the marker's %d", i, ident, marker)
		}
	}
	if m, i := formats(t, clones[len(clones)-1]); m != layout.NewestFormat || i != layout.NewestFormat {
		t.Errorf("after the raise returned: marker %d, ident %d", m, i)
	}
	if len(seen) != 3 {
		t.Errorf("%d states seen, want before, marked and raised: %v", len(seen), seen)
	}
}

// TestAReleaseWithANewerPebbleKeepsTheFormatOfTheCluster lets the oldest version have an older format of Pebble's files, as
// the present one will be to a later release.
func TestAReleaseWithANewerPebbleKeepsTheFormatOfTheCluster(t *testing.T) {
	format := FormatMajor - 1
	for format.MaxTableFormat() == FormatMajor.MaxTableFormat() {
		format--
	}
	o := testOptions(t, NewMemFS())
	o.Gate = clusterversion.NewGate(previousVersion(t, format))
	older := mustOpen(t, o)
	defer mustClose(t, older)
	if err := older.WriteIdent(testIdent()); err != nil {
		t.Fatal(err)
	}
	if f := older.db.FormatMajorVersion(); f != format {
		t.Fatalf("the database has format %d, the cluster's version %d", f, format)
	}
	newer := newEngine(t)
	for _, way := range [][2]*Engine{{older, newer}, {newer, older}} {
		source(t, way[0], 200, 20)
		v := mustView(t, way[0], 7)
		s := mustStage(t, way[1], metaOf(v), allChunks(t, v, sized(16<<10)))
		if err := s.Remove(); err != nil {
			t.Error(err)
		}
		closeView(t, v)
	}
	if err := older.RaiseVersion(clusterversion.Latest); err != nil {
		t.Fatal(err)
	}
	if f := older.db.FormatMajorVersion(); f != FormatMajor {
		t.Errorf("the database has format %d once the cluster has risen, want %d", f, FormatMajor)
	}
	if err := layout.CheckTableFormat(FormatMajor.MaxTableFormat() + 1); !errors.Is(err, base.ErrNewer) {
		t.Errorf("a table of a later Pebble: %v", err)
	}
}
