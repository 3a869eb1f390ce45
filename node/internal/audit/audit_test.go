package audit

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
)

func testLog(cfg Config) *Log {
	cfg.Identity = func() (string, string) { return "c1", "n1" }
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	return Open(cfg)
}

var last = Event{Call: "stop", Outcome: OK}

func read(t *testing.T, b []byte) (out []map[string]any) {
	t.Helper()
	for line := range bytes.Lines(b) {
		var m map[string]any
		if err := json.Unmarshal(line, &m); err != nil {
			t.Fatalf("%q: %v", line, err)
		}
		out = append(out, m)
	}
	return out
}

func readFile(t *testing.T, path string) []map[string]any {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return read(t, b)
}

func TestTheFileIsPrivateAndTakesABoundedPlace(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "audit.log")
	l := testLog(Config{Path: path, Bytes: 10_000})
	for i := range 500 {
		l.Add(Event{Call: "StartJob", Outcome: OK, Result: map[string]any{"i": i}})
	}
	l.Close(last)
	files, err := os.ReadDir(dir)
	if err != nil || len(files) != parts {
		t.Fatalf("%d files, want %d: %v", len(files), parts, err)
	}
	sum := int64(0)
	for _, f := range files {
		info, err := f.Info()
		if err != nil {
			t.Fatal(err)
		}
		if info.Mode().Perm() != 0o600 {
			t.Errorf("%s has mode %v", f.Name(), info.Mode())
		}
		sum += info.Size()
		readFile(t, filepath.Join(dir, f.Name())) // whole lines only
	}
	if sum > 10_000 {
		t.Errorf("%d bytes, want at most 10000", sum)
	}
	lines := readFile(t, path)
	if got := lines[len(lines)-2]["result"].(map[string]any)["i"]; got != 499.0 {
		t.Errorf("the last line but that of Close is %v, want 499", got)
	}
}

func TestAnExistingFileIsClosedToAllButItsGroup(t *testing.T) {
	path := testutil.WriteFile(t, filepath.Join(t.TempDir(), "audit.log"), "")
	testutil.Must(t, os.Chmod(path, 0o644))
	testLog(Config{Path: path, Bytes: 10_000}).Close(last)
	if mode := testutil.Result(os.Stat(path))(t).Mode(); mode != 0o640 {
		t.Errorf("the mode is %s", mode)
	}
}

func TestAFileThatWasMovedAwayBeginsAgain(t *testing.T) {
	path := filepath.Join(t.TempDir(), "audit.log")
	w := &file{path: path, part: 1 << 20}
	defer w.close()
	for _, line := range []string{"one\n", "two\n"} {
		if _, err := w.Write([]byte(line)); err != nil {
			t.Fatal(err)
		}
		if err := os.Rename(path, path+".moved"); err != nil {
			t.Fatal(err)
		}
	}
	if b, err := os.ReadFile(path + ".moved"); string(b) != "two\n" {
		t.Errorf("%q %v", b, err)
	}
}

// A place that cannot be written costs lines, which are counted and told once it can be.
func TestLostLinesAreToldInTheRecord(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "later")
	var said bytes.Buffer
	reg := prometheus.NewRegistry()
	l := testLog(Config{Path: filepath.Join(dir, "audit.log"), Registerer: reg, Logger: slog.New(slog.NewTextHandler(&said, nil))})
	for range 3 {
		l.Add(Event{Call: "CancelJob", Outcome: OK})
	}
	testutil.Poll{Limit: time.Minute, Every: time.Millisecond}.Until(t, "the log catches up", func() bool { return testutil.Sum(t, reg, "shardd_audit_lost_lines_total") == 3 })
	if l.Trouble() == nil {
		t.Error("no trouble with a folder that is not there")
	}
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	testutil.Poll{Limit: time.Minute, Every: time.Millisecond}.Until(t, "the log catches up", func() bool { return l.Trouble() == nil })
	l.Add(Event{Call: "CancelJob", Outcome: OK})
	l.Close(last)
	lines := readFile(t, filepath.Join(dir, "audit.log"))
	if len(lines) != 3 || lines[0]["lost"] != 3.0 || lines[1]["call"] != "CancelJob" || l.Trouble() != nil {
		t.Errorf("%v, trouble %v", lines, l.Trouble())
	}
	if n := strings.Count(said.String(), "cannot be written"); n != 1 {
		t.Errorf("said %d times: %s", n, &said)
	}
}

// hung is a disk that hangs until it is let go.
type hung struct {
	free chan struct{}
	mu   sync.Mutex
	buf  bytes.Buffer
}

func (h *hung) Write(b []byte) (int, error) {
	<-h.free
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.buf.Write(b)
}

func TestAHungDiskHoldsNobodyUpAndMemoryIsBounded(t *testing.T) {
	h := &hung{free: make(chan struct{})}
	l := testLog(Config{Out: h})
	const n = 20_001
	for range n - 1 { // returns although nothing is written
		l.Add(Event{Call: "StartJob", Outcome: OK, Reason: strings.Repeat("x", 10*maxText)})
	}
	close(h.free)
	l.Close(last)
	h.mu.Lock()
	defer h.mu.Unlock()
	all := 0
	for _, m := range read(t, h.buf.Bytes()) {
		if lost, ok := m["lost"].(float64); ok {
			all += int(lost)
		} else {
			all++
		}
	}
	if all != n || h.buf.Len() > queueBytes+1000 {
		t.Errorf("%d lines of %d are accounted for, %d bytes", all, n, h.buf.Len())
	}
}

func TestDenialsInALoopAreFolded(t *testing.T) {
	var out bytes.Buffer
	l := testLog(Config{Out: &out})
	at := time.Unix(1_000_000, 0)
	deny := func(who, key string) {
		l.Add(Event{Time: at, Who: who, Call: "get", Outcome: Denied, Verb: "read", From: []byte(key), To: []byte(key + "\x00")})
	}
	for range 1000 {
		deny("shop", "a")
	}
	deny("eve", "a")
	for i := range 100 {
		deny("shop", fmt.Sprint(i))
	}
	begun := at
	tell := func(after time.Duration) (out []Event) {
		at = begun.Add(after)
		return l.folder.due(at, func() {})
	}
	if got := tell(firstWait / 2); len(got) != 0 {
		t.Errorf("told too early: %v", got)
	}
	if got := tell(firstWait); len(got) != 1 || got[0].Count != 1090 || got[0].Who != "shop" {
		t.Errorf("%v", got)
	}
	told := 0
	for m := 2; m <= 24*60; m++ { // a day of it
		deny("shop", "a")
		told += len(tell(time.Duration(m) * time.Minute))
	}
	if told < 20 || told > 40 {
		t.Errorf("a day of denials makes %d lines", told)
	}
	deny("shop", "a")
	l.Close(last)
	lines := read(t, out.Bytes())
	who := map[any]int{}
	for _, m := range lines {
		who[m["who"]]++
	}
	if who["eve"] != 1 || who["shop"] != singly+1 {
		t.Errorf("%v", who)
	}
	if m := lines[len(lines)-2]; m["count"] == nil || m["since"] == nil {
		t.Errorf("what was counted at the end is not told: %v", m)
	}
}

func TestStrangersCannotFillTheRecord(t *testing.T) {
	var out bytes.Buffer
	l := testLog(Config{Out: &out})
	for i := range 10 * maxKinds {
		l.Add(Event{Host: fmt.Sprint(i), Call: "connect", Outcome: Denied})
	}
	l.Close(last)
	lines := read(t, out.Bytes())
	if n := len(lines); n != maxKinds+2 || lines[n-2]["count"] != 9.0*maxKinds {
		t.Errorf("%d lines, the last are %v", n, lines[n-2:])
	}
	if len(l.folder.kinds) > maxKinds {
		t.Errorf("%d kinds are kept", len(l.folder.kinds))
	}
}

func TestKeysAreHashedUnlessAskedForAndSecretsNeverShown(t *testing.T) {
	req := &pb.StartJobRequest{Spec: &pb.JobSpec{
		Kind: "split", ShardId: 12, FromNode: 3, Keys: [][]byte{base.UserKey([]byte("shop/1"))}, Reason: "secret",
	}}
	doc := &pb.ApplyAccessRequest{Yaml: "secret"}
	plan := &pb.RecoverQuorumRequest{Action: "start", FailedNodes: []uint64{2}, PlanToken: "secret"}
	put := &pb.PutRequest{Key: []byte("shop/1"), Value: []byte("secret")}
	for _, plain := range []bool{false, true} {
		l := testLog(Config{Out: io.Discard, PlainKeys: plain})
		text := fmt.Sprint(l.Request(req), l.Request(doc), l.Request(plan), l.Request(put))
		l.Close(last)
		if strings.Contains(text, "secret") || strings.Contains(text, "shop/1") != plain {
			t.Errorf("plain %v: %s", plain, text)
		}
		for _, want := range []string{"kind:split", "shard_id:s12", "from_node:n3", "failed_nodes:[n2]", "action:start"} {
			if !strings.Contains(text, want) {
				t.Errorf("%q is not in %s", want, text)
			}
		}
	}
	l := testLog(Config{Out: io.Discard})
	defer l.Close(last)
	// printf %s shop/1 | openssl dgst -sha256 -hmac c1
	if got := l.KeyText([]byte("shop/1")); got != "10949f1a84d04948" {
		t.Errorf("hash %s", got)
	}
}

func TestAnInnerFieldDoesNotReplaceAnOuterOne(t *testing.T) {
	l := testLog(Config{Out: io.Discard})
	defer l.Close(last)
	got := l.Request(&pb.UpdateKeyspaceImportRequest{Name: "prod", Limits: &pb.CreateKeyspaceRequest{Name: "other", QuotaBytes: 5}})
	if got["name"] != "prod" || got["quota_bytes"] == nil {
		t.Errorf("got %v, want the name prod and a quota", got)
	}
}

func TestANilLogKeepsNothing(t *testing.T) {
	var l *Log
	l.Add(Event{Call: "StartJob"})
	l.Close(last)
	if err := l.Trouble(); !errors.Is(err, nil) {
		t.Error(err)
	}
}
