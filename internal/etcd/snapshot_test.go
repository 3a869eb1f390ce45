package etcd

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/bbolt"

	"github.com/shardd/shardd/internal/cli"
)

const fixture = "testdata/3.4.16.db"

func must[T any](v T, err error) T {
	check(err)
	return v
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func rowsOf(t *testing.T, s Source, after []byte) (rows []string) {
	check(s.Scan(t.Context(), after, func(r Row) error {
		rows = append(rows, fmt.Sprintf("%s=%s %s", r.Key, r.Value, r.TTL))
		return nil
	}))
	return rows
}

func fileOf(t *testing.T, b []byte) string {
	name := filepath.Join(t.TempDir(), "db")
	check(os.WriteFile(name, b, 0o600))
	return name
}

func TestASnapshotGivesTheLatestOfEachKey(t *testing.T) {
	want := []string{"/app/compacted=new 0s", "/app/back=again 0s", "/app/changed=2 0s", "/app/empty= 0s", "/app/\xff=\x00\xff 0s",
		"/app/leased=here 1h0m0s"}
	b := must(os.ReadFile(fixture))
	for name, hashed := range map[string]bool{fixture: true, "testdata/3.7.3.db": true, fileOf(t, b[:len(b)-sha256.Size]): false} {
		s := must(OpenSnapshot(t.Context(), name, []byte("/app/")))
		defer s.Close()
		if s.Hashed != hashed || s.Revision() != 17 {
			t.Errorf("%s: hashed %t, revision %d", name, s.Hashed, s.Revision())
		}
		for _, perPass := range []int{recordsPerPass, 5, 1} {
			check(s.findLatest(t.Context(), perPass))
			if got := rowsOf(t, s, nil); !slices.Equal(got, want) {
				t.Errorf("%s, %d records a pass: %q", name, perPass, got)
			}
		}
		if got := rowsOf(t, s, []byte("/app/changed")); !slices.Equal(got, want[3:]) {
			t.Errorf("%s goes on with %q", name, got)
		}
		if s.Scan(t.Context(), []byte("/app/deleted"), nil) == nil {
			t.Errorf("%s goes on from a key that it does not have", name)
		}
	}
}

func TestAWrongFileIsRefusedWithItsCause(t *testing.T) {
	b := must(os.ReadFile(fixture))
	foreign, locked := fileOf(t, nil), fileOf(t, nil)
	check(must(bbolt.Open(foreign, 0o600, nil)).Close())
	defer must(bbolt.Open(locked, 0o600, nil)).Close()
	for _, tc := range [][2]string{
		{fileOf(t, nil), "is empty"},
		{fileOf(t, b[:100]), "is truncated"},
		{fileOf(t, b[:4*4096]), "is truncated"},
		{fileOf(t, b[:len(b)-1]), "is truncated"},
		{fileOf(t, slices.Concat(b, []byte("\n"))), "has extra bytes"},
		{fileOf(t, bytes.ReplaceAll(b, []byte("again"), []byte("agaim"))), "does not match the SHA-256"},
		{fileOf(t, []byte("\x1f\x8b\x08")), "gzip"},
		{fileOf(t, []byte(`{"key":"a"}`)), "not an etcd snapshot"},
		{t.TempDir(), "is a directory"},
		{foreign, "not written by etcd"},
		{locked, "its etcd is running"},
	} {
		if _, err := OpenSnapshot(t.Context(), tc[0], nil); cli.ExitCode(err) != cli.ExitUsage || !strings.Contains(err.Error(), tc[1]) {
			t.Errorf("%v, want %q", err, tc[1])
		}
	}
}
