package main

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/shardd/shardd/internal/cli"
)

func TestYAMLFromAWebPageIsRefusedWithItsLine(t *testing.T) {
	for text, want := range map[string]string{
		"```yaml\nrules: []\n```\n":      "line 1 is a Markdown code fence",
		"rules:\n  - name:\u00a0users\n": "line 2 has a non-breaking space",
	} {
		if _, err := readYAML("file", "-", strings.NewReader(text)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v", text, err)
		}
	}
	const kept = "# note:\u00a0mine\nprefix: \"a:\u00a0b\"\n"
	if got, err := readYAML("file", "-", strings.NewReader(kept)); err != nil || got != kept {
		t.Errorf("a non-breaking space in a comment and a value: %q, %v", got, err)
	}
}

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
		{"access diff " + large, "", "x", "too large"},
		{"access diff -", "", "xxxxxxxx", "too large"},
		{"zones apply --dry-run -f " + large, "", "x", "too large"},
		{"import etcd --check --etcd-cacert " + large + " " + etcdURL, "", "x", "too large"},
		{"import etcd --check --etcd-cert " + large + " --etcd-key " + large + " " + etcdURL, "", "x", "too large"},
		{"import etcd --check --etcd-user u --etcd-password-file " + large + " " + etcdURL, "", "x", "too large"},
		{"status --tls-ca /dev/zero", "", "x", "too many for certificates"},
		{"import - --check", "[", `{"key":"a","value":"1"},`, "line 1 is too long.*JSON array"},
		{"import - --check --format csv", "key,value\na,\"stray\n", "user/1,a value\n", "quote in the row at line 2 is not closed"},
		{"import - --check --format csv", "key,value\n", ",,,,,,,,", "line 2 has too many cells"},
		{"import - --check --format csv", "", "a,b\n", "has no columns"},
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

// One byte at a time, a scanner that searched the line from its beginning after each read would make 10^11 steps here.
func TestALongLineIsSearchedOnce(t *testing.T) {
	long := strings.Repeat("x", 1<<19)
	var got []string
	lines := scanLines(iotest.OneByteReader(strings.NewReader("a\r\n"+long+"\r\rb\n\nc")), longest)
	for lines.Scan() {
		got = append(got, lines.Text())
	}
	if lines.Err() != nil || !slices.Equal(got, []string{"a", long, "", "b", "", "c"}) {
		t.Errorf("%.10q, %v", got, lines.Err())
	}
}
