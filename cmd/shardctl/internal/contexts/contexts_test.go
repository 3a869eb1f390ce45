package contexts

import (
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"sync"
	"testing"

	"github.com/shardd/shardd/internal/test/testutil"
)

const id = "000102030405060708090a0b0c0d0e0f"

func write(t *testing.T, text string) string {
	return testutil.WriteFile(t, filepath.Join(t.TempDir(), "config.yaml"), text)
}

func TestAFileIsReadAsEditorsLeaveIt(t *testing.T) {
	const text = "current-context: prod\ncontexts:\n  prod:\n    endpoints: [a:1, 'http://b:2/']\n    tls-ca: ca.crt\n    cluster: " + id + "\n"
	for name, form := range map[string]string{"plain": text, "BOM and CRLF": "\ufeff" + strings.ReplaceAll(text, "\n", "\r\n"),
		"tabs": strings.ReplaceAll(text, "  ", "\t")} {
		path := write(t, form)
		f, err := Read(path)
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		want := &Context{Name: "prod", Endpoints: []string{"a:1", "b:2"}, CA: filepath.Join(filepath.Dir(path), "ca.crt"), Cluster: id}
		if got, err := f.Get("prod"); err != nil || f.Current() != "prod" || !reflect.DeepEqual(got, want) {
			t.Errorf("%s: %+v, %v, current %s", name, got, err, f.Current())
		}
	}
	for _, text := range []string{"", "# nothing\n", "contexts:\n", "null\n"} {
		if f, err := Read(write(t, text)); err != nil || len(f.All()) != 0 {
			t.Errorf("%q: %v", text, err)
		}
	}
}

func TestABadFileIsNamedWithLineAndRemedy(t *testing.T) {
	const token = "eyJhbGciOiJFZERTQSJ9.eyJzdWIiOiJhZGEifQ.c2lnbmF0dXJl"
	for _, c := range []struct{ text, want string }{
		{"contexts:\n  a:\n    endpoints: [a:1, ", "line "},
		{"contexts:\n  a:\n    endpo", "line 2: a: want indented lines such as"},
		{"contexts:\n  a:\n", "line 2: a: has no endpoints"},
		{"contexts:\n  a: {tls-ca: x}\n", "line 2: a: has no endpoints"},
		{"contexts: [a]\n", "line 1: contexts: want the names"},
		{"- a\n", "contains no contexts"},
		{"a: 1\n---\nb: 2\n", "more than one YAML document"},
		{"contexts:\n  a: {endpoints: a}\n", `"a" is not host:port`},
		{"contexts:\n  a: {endpoints: 'a:1'}\n  a: {endpoints: 'a:1'}\n", "line 3: a: appears twice"},
		{"contexts:\n  a: {endpoints: 'a:1', tls-ca: x, tls-cert: y}\n", "tls-cert and tls-key must be set together"},
		{"contexts:\n  a: {endpoints: 'a:1', token-file: y}\n", "tls-ca is missing"},
		{"contexts:\n  a: {endpoints: 'a:1', cluster: mine}\n", "line 2: cluster: want 32 hex digits"},
		{"contexts:\n  a: {endpoints: 'a:1', tls-ca: x, token-file: " + token + "}\n", "line 2: token-file: contains a token"},
		{"contexts:\n  default: {endpoints: 'a:1'}\n", `line 2: "default" is reserved to mean no context`},
		{"a: \xff\xfe\n", "not UTF-8"},
		{strings.Repeat("\x00", 512), "has a zero byte"},
	} {
		path := write(t, c.text)
		_, err := Read(path)
		var e *Error
		if !errors.As(err, &e) || e.File != path || e.Remedy == "" || !strings.Contains(err.Error(), c.want) || strings.Contains(err.Error(), "eyJ") {
			t.Errorf("%q: %v\nwant %s", c.text, err, c.want)
		}
		if err := Update(path, func(*File) error { return nil }); err == nil {
			t.Errorf("%q was written over", c.text)
		}
		if left, err := os.ReadFile(path); err != nil || string(left) != c.text {
			t.Errorf("%q has become %q, %v", c.text, left, err)
		}
	}
}

func TestAChangeKeepsWhatIsNotKnownHere(t *testing.T) {
	path := write(t, `# mine
later: {a: [1, 2]}
contexts:
  prod: # the real one
    endpoints: [a:1]
    tls-ca: /old.crt
    of-a-newer-release: yes
`)
	err := Update(path, func(f *File) error {
		return errors.Join(f.Put(&Context{Name: "prod", Endpoints: []string{"b:2", "c:3"}, Cluster: id}),
			f.Put(&Context{Name: "007", Endpoints: []string{"[::1]:1"}}), f.Rename("prod", "live"), f.Use("live"))
	})
	if err != nil {
		t.Fatal(err)
	}
	got, err := os.ReadFile(path)
	if want := `# mine
later: {a: [1, 2]}
contexts:
  live: # the real one
    endpoints: ['b:2', 'c:3']
    of-a-newer-release: yes
    cluster: ` + id + `
  "007":
    endpoints: ['[::1]:1']
current-context: live
`; err != nil || string(got) != want {
		t.Errorf("got\n%s\nwant\n%s%v", got, want, err)
	}
	if err := Update(path, func(f *File) error { return errors.Join(f.Remove("007"), f.Use(Default)) }); err != nil {
		t.Fatal(err)
	}
	if f, err := Read(path); err != nil || f.Current() != "" || len(f.All()) != 1 {
		t.Errorf("%+v, %v", f, err)
	}
}

func TestChangesAtTheSameTimeAreAllKept(t *testing.T) {
	path := filepath.Join(t.TempDir(), "new", "config.yaml")
	var wg sync.WaitGroup
	for _, name := range strings.Split("abcdefghijklmnop", "") {
		wg.Go(func() {
			if err := Update(path, func(f *File) error { return f.Put(&Context{Name: name, Endpoints: []string{"a:1"}}) }); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	if f, err := Read(path); err != nil || len(f.All()) != 16 {
		t.Errorf("%d contexts, %v", len(f.All()), err)
	}
	st, err := os.Stat(path)
	if err != nil || st.Mode().Perm() != 0o600 {
		t.Errorf("%v, %v", st.Mode(), err)
	}
}

func TestAFileThatOthersMayWriteIsRefused(t *testing.T) {
	path := write(t, "")
	if err := os.Chmod(path, 0o620); err != nil {
		t.Fatal(err)
	}
	if _, err := Read(path); err == nil || !strings.Contains(err.Error(), "chmod go-w "+path) {
		t.Error(err)
	}
	if f, err := Read(os.DevNull); err != nil || len(f.All()) != 0 {
		t.Error(err)
	}
	if err := Update(os.DevNull, func(*File) error { return nil }); err == nil {
		t.Error("a device was written over")
	}
}

func TestNamesOfContexts(t *testing.T) {
	for _, good := range []string{"prod", "ada@prod", "eu-1.prod", "ü", "1"} {
		if err := CheckName(good); err != nil {
			t.Errorf("%s: %v", good, err)
		}
	}
	for _, bad := range []string{"", "-x", "a b", "a\x1b[2J", "default", strings.Repeat("x", 101), `a"b`} {
		if CheckName(bad) == nil {
			t.Errorf("%q is taken", bad)
		}
	}
}

func TestErrorsNameWhatCannotBeSeenInTheFile(t *testing.T) {
	for text, want := range map[string]string{
		"contexts:\n  a:\n    endpoints: [a:1]\n\ttls-ca: ca\n    tls-cert: me\n": "indented with tabs",
		"current-context:\u00a0a\n": "line 1 has a non-breaking space",
	} {
		if err := new(File).parse([]byte(text)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v", text, err)
		}
	}
}
