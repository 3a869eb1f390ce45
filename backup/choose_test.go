package backup

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/test/testutil"
)

func afterSeconds(n int) time.Time { return archiveBegun.Add(time.Duration(n) * time.Second) }

// addTimeline stores timeline 2 of the cluster of writeArchive, with a backup and two rounds.
func addTimeline(t *testing.T, s Storage, l Lineage) {
	m := &Manifest{ID: NewID(afterSeconds(100)), Moment: afterSeconds(100), Cluster: "c", Schedule: "s", Shards: []Shard{{}}}
	testutil.Must(t, WriteManifest(t.Context(), s, m), BeginTimeline(t.Context(), s, 2, l))
	for r := (&Round{Timeline: 2, Number: 1, Cluster: "c", Begun: m.Moment}); r.Number <= 2; r = r.Next() {
		r.Close(afterSeconds(100+int(r.Number)), false)
		if r.Number == 2 {
			r.Base = Base{ID: m.ID, Start: 1, Named: r.Point()}
		}
		testutil.Must(t, sealAndPublish(t, s, r))
	}
}

func sealAndPublish(t *testing.T, s Storage, r *Round) error {
	testutil.Result(WriteState(t.Context(), s, r, nil))(t)
	return Publish(t.Context(), s, r)
}

// Rule H11.
func TestOnlyARecordedSuccessorIsChosen(t *testing.T) {
	for name, c := range map[string]struct {
		succeeds  []Predecessor
		ambiguous bool
		notes     int
	}{
		"built again":          {nil, true, 0},
		"another schedule":     {[]Predecessor{{Timeline: 1, Round: 3}}, false, 0},
		"old disks":            {[]Predecessor{{Timeline: 1, Round: 3, Forked: true}}, false, 1},
		"the original goes on": {[]Predecessor{{Timeline: 1, Round: 2, Forked: true}}, true, 0},
	} {
		s := writeArchive(t, t.TempDir(), 0, 10, 20)
		addTimeline(t, s, Lineage{Init: afterSeconds(50), Succeeds: c.succeeds})
		source, err := FindPoint(t.Context(), s, At{}, "")
		if (err != nil) != c.ambiguous || err == nil && (source.Last.Timeline != 2 || len(source.Notes) != c.notes) {
			t.Errorf("%s: the point is %+v: %v", name, source, err)
		}
		_, _, err = FindBackup(t.Context(), s, "", notKnownEarlier)
		if err == nil || strings.Contains(err.Error(), "newer restore points") == c.ambiguous {
			t.Errorf("%s: the newest backup: %v", name, err)
		}
		if old := testutil.Result(FindPoint(t.Context(), s, At{Timeline: 1}, ""))(t); len(old.Notes) != 2 {
			t.Errorf("%s: the old timeline passes over a timeline and a backup, and has the notes %q", name, old.Notes)
		}
	}
}

func TestNewerRowsArePassedOverOnlyOnRequest(t *testing.T) {
	s, ctx := writeArchive(t, t.TempDir(), 0, 10, 20), t.Context()
	base := testutil.Result(ReadManifest(ctx, s, ""))(t)
	_, _, err := FindBackup(ctx, s, "", notKnownEarlier)
	if !errors.Is(err, ErrLocation) || !strings.Contains(err.Error(), "--at "+Timeline(1).String()) || !strings.Contains(err.Error(), "the ID "+base.ID) {
		t.Errorf("the newest backup, with a newer archive: %v", err)
	}
	if _, _, err := FindBackup(ctx, s, base.ID, notKnownEarlier); err != nil {
		t.Errorf("that backup by its ID: %v", err)
	}
	if latest := testutil.Result(FindPoint(ctx, s, At{}, ""))(t); latest.Outdated != nil {
		t.Errorf("the latest point: %v", latest.Outdated)
	}

	newer := &Manifest{ID: NewID(afterSeconds(30)), Moment: afterSeconds(30), Cluster: base.Cluster, Origin: base.Origin, Shards: []Shard{{}}}
	testutil.Must(t, WriteManifest(ctx, s, newer))
	if m, _, err := FindBackup(ctx, s, "", notKnownEarlier); err != nil || m.ID != newer.ID {
		t.Errorf("the newest backup, with an older archive: %+v, %v", m, err)
	}
	if latest := testutil.Result(FindPoint(ctx, s, At{}, ""))(t); !errors.Is(latest.Outdated, ErrLocation) {
		t.Errorf("the latest point, with a newer backup: %v", latest.Outdated)
	}
	if named := testutil.Result(FindPoint(ctx, s, At{Timeline: 1}, ""))(t); named.Outdated != nil {
		t.Errorf("that point by its timeline: %v", named.Outdated)
	}
}

// Rule H11.
func TestNoWayToChooseGuessesTheCluster(t *testing.T) {
	plain := func(cluster string) func(Storage) {
		return func(s Storage) {
			origin := Origin{InitMS: uint64(afterSeconds(15).UnixMilli())}
			at := afterSeconds(100)
			testutil.Must(t, WriteManifest(t.Context(), s, &Manifest{ID: NewID(at), Moment: at, Cluster: cluster, Origin: origin, Shards: []Shard{{}}}))
		}
	}
	copied := Lineage{Init: afterSeconds(-1), Succeeds: []Predecessor{{Timeline: 1, Round: 2, Forked: true}}}
	timeline := func(l Lineage) func(Storage) { return func(s Storage) { addTimeline(t, s, l) } }
	for name, c := range map[string]struct {
		add     func(Storage)
		seconds []int // restore points that are ambiguous, unlike that at second 10
	}{
		"another timeline":           {timeline(Lineage{Init: afterSeconds(15)}), []int{20, 102}},
		"a copy":                     {timeline(copied), []int{102}},
		"another cluster's backup":   {plain("d"), []int{20}},
		"a rebuilt cluster's backup": {plain("c"), []int{20}},
	} {
		s, ctx := writeArchive(t, t.TempDir(), 0, 10, 20), t.Context()
		c.add(s)
		refusals := map[string]error{}
		_, refusals["latest"] = FindPoint(ctx, s, At{}, "")
		_, _, refusals["the newest backup"] = FindBackup(ctx, s, "", func(*Manifest) bool { return false })
		_, refusals["verify"] = Verify(ctx, s, &pb.VerifyBackupRequest{})
		for _, second := range c.seconds {
			_, refusals[fmt.Sprint("second ", second)] = FindPoint(ctx, s, At{Time: afterSeconds(second)}, "")
		}
		for way, err := range refusals {
			if !errors.Is(err, ErrLocation) || !strings.Contains(err.Error(), "clusters") {
				t.Errorf("beside %s, %s gives %v", name, way, err)
			}
		}
		if early, err := FindPoint(ctx, s, At{Time: afterSeconds(10)}, ""); err != nil || len(early.Notes) != 1 {
			t.Errorf("a time before %s: %+v, %v", name, early, err)
		}
		testutil.Result(FindPoint(ctx, s, At{Timeline: 1}, ""))(t)
		testutil.Result(FindPoint(ctx, s, At{Time: afterSeconds(20)}, NewID(archiveBegun)))(t)
		testutil.Result(Verify(ctx, s, &pb.VerifyBackupRequest{Id: NewID(archiveBegun)}))(t)
	}
}

// Rule H11. The old cluster has restore points at the seconds 0, 10 and 20.
func TestAClusterThatHasTakenALocationOverIsChosen(t *testing.T) {
	for name, c := range map[string]struct {
		init    int // 0: the backups do not record it
		backups []int
		refused bool
	}{
		"the first backup after a rebuild":      {init: 25, backups: []int{30}},
		"later backups after a rebuild":         {init: 25, backups: []int{30, 40, 50}},
		"a neighbour with a short retention":    {init: 5, backups: []int{30, 40}, refused: true},
		"two clusters at the same time":         {init: 5, backups: []int{15, 30, 40}, refused: true},
		"an unknown init":                       {backups: []int{30, 40}},
		"an unknown init, but at the same time": {backups: []int{15, 30, 40}, refused: true},
	} {
		s, newest := writeArchive(t, t.TempDir(), 0, 10, 20), ""
		for _, second := range c.backups {
			at, origin := afterSeconds(second), Origin{}
			if c.init != 0 {
				origin.InitMS = uint64(afterSeconds(c.init).UnixMilli())
			}
			newest = NewID(at)
			testutil.Must(t, WriteManifest(t.Context(), s, &Manifest{ID: newest, Moment: at, Cluster: "d", Origin: origin, Shards: []Shard{{}}}))
		}
		resp, err := Verify(t.Context(), s, &pb.VerifyBackupRequest{})
		if (err != nil) != c.refused || err == nil && (resp.Backup.Id != newest || resp.Warning == "") {
			t.Errorf("%s: %v, %v", name, resp, err)
		}
		isOld := func(m *Manifest) bool { return m.Cluster == "c" }
		if _, err := VerifyFor(t.Context(), s, &pb.VerifyBackupRequest{}, isOld); !errors.Is(err, ErrLocation) {
			t.Errorf("%s, for the old cluster: %v", name, err)
		}
	}
}

func TestRestoresPassOverAClusterThatHadStopped(t *testing.T) {
	s, ctx := writeArchive(t, t.TempDir(), 0, 10, 20), t.Context()
	addTimeline(t, s, Lineage{Init: afterSeconds(50)})
	origin := Origin{InitMS: uint64(afterSeconds(50).UnixMilli())}
	base := testutil.Result(ReadManifest(ctx, s, ""))(t)
	base.Origin = origin
	testutil.Must(t, DeleteManifest(ctx, s, base.ID), WriteManifest(ctx, s, base))
	if source, err := FindPoint(ctx, s, At{Time: afterSeconds(102)}, ""); err != nil || source.Last.Timeline != 2 || len(source.Notes) != 1 {
		t.Errorf("a time at which only the rebuilt cluster existed: %+v, %v", source, err)
	}
	for i := range comparedBackups {
		at := afterSeconds(200 + i)
		testutil.Must(t, WriteManifest(ctx, s, &Manifest{ID: NewID(at), Moment: at, Cluster: "c", Origin: origin, Shards: []Shard{{}}}))
	}
	testutil.Result(FindPoint(ctx, s, At{Timeline: 1}, ""))(t)
	if _, notes, err := FindBackup(ctx, s, "", notKnownEarlier); err != nil || !strings.Contains(fmt.Sprint(notes), "another cluster") {
		t.Errorf("the newest backup, long after the rebuild: %q, %v", notes, err)
	}
}

// Rule H11. The other cluster's only backup is older than all that the archiving cluster has kept.
func TestTheLatestPointIsNotSilentlyThatOfANeighbour(t *testing.T) {
	for name, c := range map[string]struct {
		init    time.Time
		refused bool
	}{
		"created before that backup": {afterSeconds(5), true},
		"created after it":           {afterSeconds(50), false},
		"created at an unknown time": {time.Time{}, true},
	} {
		s, ctx := openDir(t, t.TempDir()), t.Context()
		addTimeline(t, s, Lineage{Init: c.init})
		for second, cluster := range map[int]string{20: "production", 90: "c"} {
			at := afterSeconds(second)
			testutil.Must(t, WriteManifest(ctx, s, &Manifest{ID: NewID(at), Moment: at, Cluster: cluster, Shards: []Shard{{}}}))
		}
		source, err := FindPoint(ctx, s, At{}, "")
		if errors.Is(err, ErrLocation) != c.refused || !c.refused && (err != nil || len(source.Notes) != 1) {
			t.Errorf("%s: %+v, %v", name, source, err)
		}
	}
}

func TestAnAuditOfNothingIsNotComplete(t *testing.T) {
	s, first := openDir(t, t.TempDir()), &Round{Timeline: 1, Number: 1}
	first.Close(archiveBegun, false)
	testutil.Must(t, sealAndPublish(t, s, first))
	if found := testutil.Result((&Auditor{Timeline: 1}).Audit(t.Context(), s, 1, ""))(t); !found.Partial {
		t.Errorf("without a base, the audit has found %+v", found)
	}
}

// Rule H10.
func TestACopyNeitherReplacesARoundNorEndsATimeline(t *testing.T) {
	s := writeArchive(t, t.TempDir(), 0, 10, 20)
	last := testutil.Result(NewestRound(t.Context(), s, 1))(t)
	testutil.Must(t, EndTimeline(t.Context(), s, Predecessor{Timeline: 1, Round: 3, Reason: "removed"}))
	ended := func() string { return testutil.Result(Histories(t.Context(), s))(t)[0].Ended }
	before, own, other := ended(), last.Next(), last.Next()
	other.Close(afterSeconds(30), false)
	testutil.Must(t, sealAndPublish(t, s, own), Publish(t.Context(), s, own))
	if err := sealAndPublish(t, s, other); !errors.Is(err, ErrForked) || before != "removed" || ended() != "" {
		t.Errorf("the second round 4: %v; the end was %q, and is %q", err, before, ended())
	}
	if err := s.Put(t.Context(), Timeline(1).roundName(4), nil); !errors.Is(err, fs.ErrExist) {
		t.Errorf("a write that has lost the race: %v", err)
	}
}

func TestADamagedIndexCostsOnlyTheTimesThatNeedIt(t *testing.T) {
	dir := t.TempDir()
	s := writeArchive(t, dir, 0, 10, 20, 30, 40, 50, 60, 70, 80)
	for bad := uint64(4); bad <= 9; bad++ {
		name := filepath.Join(dir, Timeline(1).roundName(bad))
		intact := testutil.ReadFile(t, name)
		testutil.WriteFile(t, name, "damaged")
		for at, found := range map[At]bool{{Timeline: 1, Round: 3}: true, {Time: afterSeconds(20)}: true, {Time: afterSeconds(25)}: bad > 4} {
			if source, err := FindPoint(t.Context(), s, at, ""); found != (err == nil) || found && source.Last.Number != 3 {
				t.Errorf("%+v without round %d: %+v, %v", at, bad, source, err)
			}
		}
		testutil.WriteFile(t, name, intact)
	}
}

func TestADamagedEndOfATimelineSparesTheTimesOfItsSuccessor(t *testing.T) {
	for _, forked := range []bool{false, true} {
		dir := t.TempDir()
		s := writeArchive(t, dir, 0, 10, 20)
		addTimeline(t, s, Lineage{Succeeds: []Predecessor{{Timeline: 1, Round: 3, Forked: forked}}})
		testutil.WriteFile(t, filepath.Join(dir, Timeline(1).roundName(3)), "damaged")
		at := At{Time: afterSeconds(102)}
		if _, err := FindPoint(t.Context(), s, at, ""); (err != nil) != forked {
			t.Errorf("forked %t, without an id: %v", forked, err)
		}
		if _, err := FindPoint(t.Context(), s, at, NewID(afterSeconds(100))); err != nil {
			t.Errorf("forked %t, with an id: %v", forked, err)
		}
		if _, err := FindPoint(t.Context(), s, At{Time: afterSeconds(20)}, ""); !errors.Is(err, ErrDamaged) {
			t.Errorf("forked %t, the time of the damaged index: %v", forked, err)
		}
	}
}

func TestARoundCannotSkipTheChecksByBeingItsOwnStart(t *testing.T) {
	s := writeArchive(t, t.TempDir(), 0, 10)
	r := testutil.Result(NewestRound(t.Context(), s, 1))(t).Next()
	r.Close(afterSeconds(20), false)
	r.Base.Start, r.Base.Named = r.Number, r.Point()
	testutil.Must(t, sealAndPublish(t, s, r))
	if source, err := FindPoint(t.Context(), s, At{}, ""); err == nil && source.Base.Start == r.Number {
		t.Errorf("the replay would begin after %+v", source.Base)
	}
}

func TestTheListLeavesOutAHoleUntilItsFileIsBack(t *testing.T) {
	dir := t.TempDir()
	s, auditor := writeArchive(t, dir, 0, 10, 20, 30, 40), Auditor{Timeline: 1}
	expect := func(hole, listed uint64) {
		t.Helper()
		found := testutil.Result(auditor.Audit(t.Context(), s, 5, NewID(archiveBegun)))(t)
		b := testutil.Result(List(t.Context(), s))(t)[0]
		if found.LastHole != hole || (found.Damage != nil) != (hole > 0) || b.Restorable[0].LastRound != listed {
			t.Errorf("found %+v, and listed %v", found, b)
		}
	}
	expect(0, 5)
	name := testutil.Result(filepath.Glob(filepath.Join(dir, Timeline(1).dir("data/*/4-*.changes"))))(t)[0]
	intact := testutil.ReadFile(t, name)
	testutil.WriteFile(t, name, intact[:5])
	expect(4, 3)
	testutil.WriteFile(t, name, intact)
	expect(0, 5)
}

func TestTheBackupOfARebuiltClusterIsNotChosenSilently(t *testing.T) {
	initAt := func(second int) Origin { return Origin{InitMS: uint64(afterSeconds(second).UnixMilli())} }
	for name, c := range map[string]struct {
		first, later   Origin
		backups, notes int
		refused        bool
	}{
		"one init":             {initAt(-1), initAt(-1), 1, 0, false},
		"upgraded":             {Origin{}, initAt(-1), 1, 0, false},
		"rebuilt":              {initAt(-1), initAt(5), 1, 0, true},
		"rebuilt and upgraded": {Origin{}, initAt(5), 1, 0, true},
		"rebuilt long ago":     {initAt(-1), initAt(5), comparedBackups, 1, false},
	} {
		s, origin := openDir(t, t.TempDir()), c.first
		for i := range c.backups + 1 {
			at := afterSeconds(10 * i)
			testutil.Must(t, WriteManifest(t.Context(), s, &Manifest{ID: NewID(at), Moment: at, Origin: origin, Shards: []Shard{{}}}))
			origin = c.later
		}
		_, notes, err := FindBackup(t.Context(), s, "", func(*Manifest) bool { return false })
		if (err != nil) != c.refused || len(notes) != c.notes {
			t.Errorf("%s: %q, %v", name, notes, err)
		}
	}
}

func TestALineOfTimelinesReachesBeyondTheNamedAncestors(t *testing.T) {
	all := []*History{{}, {}, {}, {}}
	for i, h := range all {
		h.Timeline = Timeline(i + 1)
		h.Succeeds = []Predecessor{{Timeline: Timeline(min(i, 2))}} // the last two are an original and its copy
	}
	if line := lineOf(all[2], all); !slices.Contains(line, all[0]) || slices.Contains(line, all[3]) {
		t.Errorf("the line of timeline 3 has %d entries, and should have timeline 1 but not 4", len(line))
	}
}
