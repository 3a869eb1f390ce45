package main

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/wire"
)

func TestDebugSalvageWritesWhatImportReadsAndNamesTheKeysInDoubt(t *testing.T) {
	dir, out := t.TempDir(), filepath.Join(t.TempDir(), "rows.jsonl")
	e, err := engine.Open(engine.Options{Dir: dir, MemTableBytes: 1 << 20, CacheBytes: 1 << 20, ReserveBytes: -1})
	if err != nil {
		t.Fatal(err)
	}
	const expiry = 1 << 60
	b := e.NewBatch()
	b.CreateReplica(&base.Descriptor{
		Shard: 5, Start: base.UserStart(), End: base.UserEnd(), Epoch: base.Epoch{ConfVer: 1, Version: 1}, NextReplicaID: 2,
		Replicas: []base.ReplicaDesc{{Replica: 1, Store: 1, Role: base.RoleVoter}},
	}, 1, 100, nil)
	b.Put(base.UserKey([]byte("empty")), engine.ValueHeader{Expiry: expiry}, nil)
	b.Put(base.UserKey([]byte("large")), engine.ValueHeader{}, []byte(strings.Repeat("v", 300)))
	b.Put(base.UserKey([]byte{0xff}), engine.ValueHeader{}, []byte{0xfe})
	b.Put([]byte{base.SpaceUser + 1, 's'}, engine.ValueHeader{}, []byte("of the system"))
	if err := errors.Join(e.Commit(b, true), e.Close(), os.Remove(filepath.Join(dir, "STORE"))); err != nil {
		t.Fatal(err)
	}
	first := `{"key":"empty","value":"","shardd_expires":"` + wire.TimeOf(expiry).UTC().Format(time.RFC3339Nano) + "\"}\n"
	large := `{"key":"large","value":"` + strings.Repeat("v", 300) + "\"}\n"
	last := `{"key_base64":"/w==","value_base64":"/g=="}` + "\n"

	code, _, errOut := runShardd(t, "debug", "salvage", dir, out)
	if rows, _ := os.ReadFile(out); code != 0 || string(rows) != first+large+last || errOut != "salvaged 3 rows; nothing is in doubt\n" {
		t.Errorf("exit code %d: %s%s", code, rows, errOut)
	}
	blobs, _ := filepath.Glob(filepath.Join(dir, "*.blob"))
	if err := os.Remove(blobs[0]); err != nil {
		t.Fatal(err)
	}
	code, rows, errOut := runShardd(t, "debug", "salvage", dir)
	if code != engine.ExitCorrupt || rows != first+last || !strings.HasPrefix(errOut, "in doubt: key large: ") {
		t.Errorf("without the file of values: exit code %d: %s%s", code, rows, errOut)
	}

	for want, args := range map[string][]string{
		"exists":                       {dir, out},
		"is inside the data directory": {dir, filepath.Join(dir, "rows.jsonl")},
		"no such file":                 {filepath.Join(dir, "mistyped")},
		"is not a directory":           {out},
	} {
		if code, _, errOut := runShardd(t, append([]string{"debug", "salvage"}, args...)...); code != cli.ExitUsage || !strings.Contains(errOut, want) {
			t.Errorf("%q: exit code %d: %s", args, code, errOut)
		}
	}
	code, _, errOut = runShardd(t, "debug", "salvage", t.TempDir(), out+"2")
	if _, err := os.Stat(out + "2"); code != engine.ExitCorrupt || !strings.Contains(errOut, "no store in it") || err == nil {
		t.Errorf("an empty directory: exit code %d, %v: %s", code, err, errOut)
	}
}

func TestRangesOfKeysInDoubtAreDescribed(t *testing.T) {
	key := func(s string) []byte { return base.UserKey([]byte(s)) }
	for want, r := range map[string][2][]byte{
		"all keys":             {base.UserStart(), base.UserEnd()},
		"all keys from a":      {key("a"), base.UserEnd()},
		"keys before b":        {base.UserStart(), key("b")},
		"keys after a up to b": {key("a\x00"), key("b\x00")},
		"keys from a before b": {key("a"), key("b")},
		"key a":                {key("a"), key("a\x00")},
	} {
		if got := keysOf(r[0], r[1]); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}
