package redact

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

// Whatever the key is, the text comes out the same: so it says nothing of the key.
func TestATextSaysNothingOfItsKey(t *testing.T) {
	for _, key := range []string{"a", "user/ada", `a" b "c`, "two words", "\xff\x00", "żółć", "a\nb", "12345"} {
		stored := []byte("\x02" + key)
		for text, want := range map[string]string{
			fmt.Sprintf("s4[%x,03) 1.2", stored):          "s4[(redacted),03) 1.2",
			fmt.Sprintf("get %x: no space left", stored):  "get (redacted): no space left",
			fmt.Sprintf("at 0x%X", key):                   "at (redacted)",
			fmt.Sprintf("put %q: i/o timeout", key):       "put (redacted): i/o timeout",
			fmt.Sprintf("cut at %q", key)[:9]:             "cut at (redacted)",
			fmt.Sprintf("pebble: %s#5,SET", stored):       "pebble: (redacted)",
			`pebble: \x02` + key:                          "pebble: (redacted)",
			fmt.Sprintf("bounds %v", stored):              "bounds (redacted)",
			"eve may not read keys with prefix " + key:    "eve may not read (redacted)",
			"n2 at 10.0.0.2:7400 was silent for 1.0250s.": "n2 at 10.0.0.2:7400 was silent for 1.0250s.",
		} {
			if got := Text(text); got != want {
				t.Errorf("%q became %q, want %q", text, got, want)
			}
		}
	}
}

func TestEqualKeysStayEqual(t *testing.T) {
	job := &pb.Job{Spec: &pb.JobSpec{Keys: [][]byte{[]byte("\x02b"), []byte("\x02a"), []byte("\x02b"), {3}}}, Findings: []string{`differs at "b"`}}
	new(Keys).Message(job)
	if got := string(bytes.Join(job.Spec.Keys, nil)); got != "\x02key-1\x02key-2\x02key-1\x03" || job.Findings[0] != "differs at "+Placeholder {
		t.Fatal(job)
	}
}

func TestTheLogKeepsItsLatestLinesWithoutKeys(t *testing.T) {
	var l Log
	log := l.Tee(slog.New(slog.NewTextHandler(io.Discard, &slog.HandlerOptions{Level: slog.LevelDebug}))).With("node", "n1")
	for i := range 400 {
		log.Info("filler", "i", i, "padding", strings.Repeat("x", 1000))
	}
	log.Debug("ada")
	log.Warn("last", "err", errors.New(`put "ada"`), "from", []byte("ada"), "new", "ada", slog.Group("to", "k", "ada"), "term", 7)
	got := string(l.Lines())
	const want = `{"err":"put (redacted)","from":"(redacted)","level":"WARN","msg":"last","new":"(redacted)","node":"n1","term":7,`
	if !strings.Contains(got, want) || !strings.Contains(got, `"i":399,`) || strings.Contains(got, "ada") {
		t.Errorf("the log ends with %s", got[len(got)-400:])
	}
	if n := len(l.older) + len(l.newer); n > 2*logHalf {
		t.Errorf("it holds %d bytes", n)
	}
}
