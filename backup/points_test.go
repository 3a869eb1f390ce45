package backup

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestATimeIsReadOrItsFaultIsNamed(t *testing.T) {
	want := time.Date(2030, 1, 31, 11, 58, 0, 0, time.UTC)
	for _, text := range []string{
		"2030-01-31T11:58:00Z", "2030-01-31t11:58z", " 2030-01-31 11:58:00.000 UTC\n", "2030-01-31T12:58:00+01:00", "2030-01-31 06:28 -0530", "2030-01-31 12:58:00+01",
	} {
		if at, err := ParseAt(text); err != nil || !at.Time.Equal(want) {
			t.Errorf("%q is %s: %v", text, at.Time, err)
		}
	}
	for text, want := range map[string]At{"latest": {}, "00000000000000ff": {Timeline: 255}, "00000000000000ff/12": {Timeline: 255, Round: 12}} {
		if at, err := ParseAt(text); err != nil || at != want {
			t.Errorf("%q is %+v: %v", text, at, err)
		}
	}
	for text, says := range map[string]string{
		"": "not a time", "yesterday": "not a time", "11:58": "not a time", "01/02/2030 11:58Z": "not a time", "1896091080": "not a time",
		"2030-01-31": "no time of day", "2030-01-31T11:58:00": "no time zone", "2030-01-31 11:58 CST": "CST is ambiguous",
		"2030-02-30T11:58:00Z": "day out of range", "2030-01-31T25:00Z": "hour out of range", "0001-01-01T00:00:00Z": "check the year",
		"00000000000000ff/x": "number of a round",
	} {
		if _, err := ParseAt(text); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("%q: %v, want %q", text, err, says)
		}
	}
}

var archiveBegun = time.Date(2030, 1, 31, 12, 0, 0, 0, time.UTC)

// writeArchive stores a backup, and a round with three changes for each of seconds. The second round names the backup,
// and each full thousand of seconds follows a gap.
func writeArchive(t *testing.T, dir string, seconds ...int) Storage {
	s, ctx := testutil.Result(Open(".", Access{Dir: dir}))(t), t.Context()
	t.Cleanup(func() { s.Close() })
	m := &Manifest{ID: NewID(archiveBegun), Cluster: "c", Schedule: "s", Shards: []Shard{{}}}
	testutil.Must(t, WriteManifest(ctx, s, m))
	r := &Round{Timeline: 1, Number: 1, Cluster: "c"}
	for _, second := range seconds {
		w := &ChangeWriter{Storage: s, Timeline: r.Timeline, Round: r.Number}
		testutil.Must(t, w.Add(ctx, &feed.Event{Kind: feed.DeleteRange, Key: []byte("\x02"), Value: []byte("\x03")}),
			w.Add(ctx, &feed.Event{Kind: feed.Put, Key: []byte("\x02k"), Value: []byte("value"), Version: r.Number, Expiry: 99}),
			w.Add(ctx, &feed.Event{Kind: feed.Delete, Key: []byte("\x02gone")}))
		r.Waves = [][]Stream{{testutil.Result(w.Flush(ctx))(t)}}
		r.Close(archiveBegun.Add(time.Duration(second)*time.Second), second%1000 == 0)
		if r.Number == 2 {
			r.Base = Base{ID: m.ID, Start: 1, Named: r.Point()}
		}
		testutil.Result(WriteState(ctx, s, r, nil))(t)
		testutil.Must(t, Publish(ctx, s, r))
		r = r.Next()
	}
	return s
}

func TestATimeSelectsTheLastPointUpToItUnlessAClockWasSetBack(t *testing.T) {
	s := writeArchive(t, t.TempDir(), 0, 10, 20, 30, 40, 35, 50)
	for second, want := range map[int]string{
		5: "before the oldest", 10: "/2", 19: "/2", 20: "/3", 34: "/4", 37: "is ambiguous", 45: "/6", 50: "/7", 51: "after the newest",
	} {
		source, err := FindPoint(t.Context(), s, At{Time: archiveBegun.Add(time.Duration(second) * time.Second)}, "")
		if err != nil && !strings.Contains(err.Error(), want) || err == nil && !strings.HasSuffix(source.At(), want) {
			t.Errorf("second %d: %+v, %v; want %q", second, source, err, want)
		}
	}
}

func TestAGapIsReportedAfterTheIndexHasStoppedListingIt(t *testing.T) {
	seconds := []int{0, 10}
	for i := range maxTimeSpans + 2 {
		seconds = append(seconds, 1000*(i+1), 1000*(i+1)+10)
	}
	s := writeArchive(t, t.TempDir(), seconds...)
	if _, err := FindPoint(t.Context(), s, At{Time: archiveBegun.Add(1500 * time.Second)}, ""); err == nil || !strings.Contains(err.Error(), "has a gap") {
		t.Errorf("in the gap: %v", err)
	}
	testutil.Result(FindPoint(t.Context(), s, At{Time: archiveBegun.Add(1005 * time.Second)}, ""))(t)
	if listed := testutil.Result(List(t.Context(), s))(t)[0].Restorable; len(listed) != maxTimeSpans || !listed[0].HasGaps {
		t.Errorf("listed %v", listed)
	}
}

func TestAnUnreadableTimelineWithoutBackupsHidesNoOther(t *testing.T) {
	dir := t.TempDir()
	s := writeArchive(t, dir, 0, 10, 20)
	testutil.Must(t, os.CopyFS(filepath.Join(dir, Timeline(2).dir(roundsDir)), os.DirFS(filepath.Join(dir, Timeline(1).dir(roundsDir)))))
	testutil.WriteFile(t, filepath.Join(dir, Timeline(2).roundName(3)), "damaged")
	if source := testutil.Result(FindPoint(t.Context(), s, At{}, ""))(t); source.Last.Timeline != 1 {
		t.Errorf("found %s", source.At())
	}
	testutil.WriteFile(t, filepath.Join(dir, Timeline(1).roundName(3)), "damaged")
	if _, err := FindPoint(t.Context(), s, At{}, ""); !errors.Is(err, ErrDamaged) {
		t.Errorf("a damaged timeline that has a backup: %v", err)
	}
}

func TestVerifyFindsDamageInAnArchive(t *testing.T) {
	flip := func(t *testing.T, path string) {
		text := []byte(testutil.ReadFile(t, path))
		text[len(text)-5] ^= 1
		testutil.WriteFile(t, path, string(text))
	}
	remove := func(t *testing.T, path string) { testutil.Must(t, os.Remove(path)) }
	foreign := func(t *testing.T, path string) {
		other := t.TempDir()
		writeArchive(t, other, 0, 11, 21)
		testutil.WriteFile(t, path, testutil.ReadFile(t, filepath.Join(other, Timeline(1).roundName(3))))
	}
	for name, c := range map[string]struct {
		pattern string
		damage  func(*testing.T, string)
	}{
		"a flipped change": {"data/*/3-*.changes", flip}, "a missing file": {"data/*/3-*.changes", remove},
		"a flipped state": {"data/*/4-*.state", flip},
		"a flipped index": {"rounds/*/*3.json", flip}, "a missing index": {"rounds/*/*3.json", remove},
		"an index of another history": {"rounds/*/*3.json", foreign}, "a flipped last index": {"rounds/*/*4.json", flip},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			s := writeArchive(t, dir, 0, 10, 20, 30)
			if resp := testutil.Result(Verify(t.Context(), s, &pb.VerifyBackupRequest{}))(t); len(resp.Problems) > 0 || resp.Archive.GetRound() != 4 {
				t.Fatalf("before the damage: %v", resp)
			}
			c.damage(t, testutil.Result(filepath.Glob(filepath.Join(dir, Timeline(1).dir(c.pattern))))(t)[0])
			if resp := testutil.Result(Verify(t.Context(), s, &pb.VerifyBackupRequest{}))(t); len(resp.Problems) != 1 {
				t.Errorf("problems: %q", resp.Problems)
			}
		})
	}
}

// The files in testdata/archive1 must never change, because every later release has to read them.
func TestTheFirstFormatOfArchivesIsRead(t *testing.T) {
	s := testutil.Result(Open("archive1", Access{Dir: "testdata"}))(t)
	defer s.Close()
	source := testutil.Result(FindPoint(t.Context(), s, At{Time: archiveBegun.Add(25 * time.Second)}, ""))(t)
	var got []string
	chain := source.Chain()
	testutil.Must(t, chain.Follow(t.Context(), s, source.Last.Number, func(r *Round) error {
		return ReadChanges(t.Context(), s, r.Files()[0], func(e *feed.Event) error {
			got = append(got, fmt.Sprintf("%d %q %q %d %d", e.Kind, e.Key, e.Value, e.Version, e.Expiry))
			return nil
		})
	}))
	round := func(n int) []string {
		return []string{`3 "\x02" "\x03" 0 0`, fmt.Sprintf(`1 "\x02k" "value" %d 99`, n), `2 "\x02gone" "" 0 0`}
	}
	if want := append(round(2), round(3)...); !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestAClearRoundDoesNotContinueAnEncryptedBackup(t *testing.T) {
	chain := Chain{Timeline: 1, Round: 1, Encrypted: true}
	if err := chain.Follow(t.Context(), writeArchive(t, t.TempDir(), 0, 10), 2, func(*Round) error { return nil }); !errors.Is(err, ErrDamaged) {
		t.Errorf("got %v", err)
	}
}
