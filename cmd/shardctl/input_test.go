package main

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/cli"
)

// endless repeats a text for ever.
type endless string

func (e endless) Read(p []byte) (n int, _ error) {
	for len(p)-n >= len(e) {
		n += copy(p[n:], e)
	}
	return n + copy(p[n:], e), nil
}

func TestInputWithoutAnEndIsRefused(t *testing.T) {
	if testing.Short() {
		t.Skip("reads each input up to its limit")
	}
	large := filepath.Join(t.TempDir(), "large")
	if err := errors.Join(os.WriteFile(large, nil, 0o600), os.Truncate(large, 1<<30)); err != nil {
		t.Fatal(err)
	}
	const etcdURL = "https://127.0.0.1:1" // the files are read before anything is dialed
	for _, tc := range []struct{ command, first, then, want string }{
		{"access apply --dry-run " + large, "", "x", "too large"},
		{"access apply --dry-run -", "", "xxxxxxxx", "too large"},
		{"zones apply --dry-run " + large, "", "x", "too large"},
		{"import etcd --dry-run --etcd-cacert " + large + " " + etcdURL, "", "x", "too large"},
		{"import etcd --dry-run --etcd-cert " + large + " --etcd-key " + large + " " + etcdURL, "", "x", "too large"},
		{"import etcd --dry-run --etcd-user u --etcd-password-file " + large + " " + etcdURL, "", "x", "too large"},
		{"status --tls-ca /dev/zero", "", "x", "too large for a certificate"},
		{"import - --dry-run", "[", `{"key":"a","value":"1"},`, "line 1 is too long.*JSON array"},
		{"import - --dry-run --format csv", "key,value\na,\"stray\n", "user/1,a value\n", "quote in the row at line 2 is not closed"},
		{"import - --dry-run --format csv", "key,value\n", ",,,,,,,,", "line 2 has too many cells"},
		{"import - --dry-run --format csv", "", "a,b\n", "has no columns"},
		{"txn --file -", "", "xxxxxxxx", "line 1 is too long"},
		{"shards split --keys-file -", "", "xxxxxxxx", "line 1 is too long"},
		{"shards split --keys-file -", "", strings.Repeat("x", 1023) + "\n", "too many to split at"},
	} {
		var out locked
		root := newRoot(func(name string) string { return map[string]string{"SHARDCTL_CONFIG": os.DevNull}[name] },
			networkOf(func(context.Context, string) (net.Conn, error) { return nil, errors.New("no network") }))
		in := io.MultiReader(strings.NewReader(tc.first), endless(tc.then))
		code := cli.Execute(t.Context(), root, strings.Fields(tc.command), in, &out, &out)
		if code != cli.ExitUsage || !regexp.MustCompile(tc.want).Match(out.b.Bytes()) {
			t.Errorf("%s: exit code %d, %.300s", tc.command, code, out.b.String())
		}
	}
}
