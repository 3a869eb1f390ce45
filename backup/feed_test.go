package backup

import (
	"fmt"
	"slices"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestACursorIsValidOnlyUnchangedAndForItsKeys(t *testing.T) {
	keys := Span{Key("a"), Key("b")}
	for want, c := range map[string]Cursor{
		"000000000000000f-7-0-0-0-0-hab12-": {Chain: Chain{Timeline: 15, Round: 7, SHA256: "ab12"}},
		"f000000000000001-0-3-99-2-3-h-":    {Chain: Chain{Timeline: 15<<60 + 1, Encrypted: true}, FirstPoint: 2, InBase: true, File: 3, Events: 99},
	} {
		text := c.Text(keys)
		if got, err := ParseCursor(text, keys); err != nil || got != c || text[:len(text)-8] != want {
			t.Errorf("%s is read as %+v: %v", text, got, err)
		}
		if _, err := ParseCursor(text, Span{Start: Key("a")}); err == nil {
			t.Errorf("%s is valid for other keys", text)
		}
		for i := range text {
			for _, bad := range []string{text[:i], text[:i] + string(text[i]^1) + text[i+1:]} {
				if _, err := ParseCursor(bad, keys); err == nil {
					t.Errorf("%s is valid", bad)
				}
			}
		}
	}
}

func TestAFeedTakesARangeDeletionForAResetUnlessItsFileIsALog(t *testing.T) {
	dir := t.TempDir()
	s := testutil.Result(Open(dir, Access{Dir: dir}))(t)
	defer s.Close()
	write := func(image bool) ChangeFile {
		w := &ChangeWriter{Storage: s, Timeline: 1, Round: 1, Image: image}
		for _, e := range []feed.Event{
			{Kind: feed.DeleteRange, Key: base.UserKey([]byte("a")), Value: base.UserKey([]byte("z"))},
			{Kind: feed.Put, Key: base.UserKey([]byte("b")), Version: 1},
			{Kind: feed.Put, Key: base.UserKey([]byte("m")), Version: 1},
		} {
			testutil.Must(t, w.Add(t.Context(), &e))
		}
		return testutil.Result(w.Flush(t.Context()))(t)[0]
	}
	old := write(false)
	content, _, err := readObject(t.Context(), s, old.Path)
	old.Path = Timeline(1).newDataName(1, ".changes") // as releases up to 0.5.0 name it
	testutil.Must(t, err, s.Put(t.Context(), old.Path, content))
	elsewhere := ChangeFile{Object: Object{Path: "is never read"}, Span: Span{Start: Key("x")}}

	var got []string
	r := &Round{Number: 2, Waves: [][]Stream{{{write(false), elsewhere, write(true), old}}}, Times: []TimeSpan{{}}}
	for _, f := range (Cursor{}).RoundFiles(r, Span{Key("k"), Key("p")}) {
		testutil.Must(t, f.Read(t.Context(), s, func(e *feed.Event) { got = append(got, fmt.Sprintf("%d %q %q", e.Kind, e.Key, e.Value)) }))
	}
	var want []string
	for _, kinds := range [][2]feed.Kind{{feed.DeleteRange, feed.Put}, {feed.Reset, feed.Row}, {feed.Reset, feed.Put}} {
		want = append(want, fmt.Sprintf(`%d "\x02k" "\x02p"`, kinds[0]), fmt.Sprintf(`%d "\x02m" ""`, kinds[1]))
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
