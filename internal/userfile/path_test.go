package userfile

import (
	"os"
	"strings"
	"testing"
)

func TestAPathForAShellIsUnderstoodOrRefused(t *testing.T) {
	t.Chdir(t.TempDir())
	t.Setenv("HOME", "/home/ada")
	for typed, want := range map[string]string{"": "", "~": "/home/ada", "~/data": "/home/ada/data", "./~/data": "./~/data", "a/~": "a/~"} {
		if got, err := Path(typed); got != want || err != nil {
			t.Errorf("%q is %q, %v; want %q", typed, got, err, want)
		}
	}
	for _, typed := range []string{"$HOME/data", "${HOME}/data", "~ada/data"} {
		if got, err := Path(typed); err == nil || !strings.Contains(err.Error(), "only a shell expands") {
			t.Errorf("%q is %q, %v", typed, got, err)
		}
	}
	t.Setenv("HOME", "")
	if got, err := Path("~/data"); err == nil {
		t.Errorf("without a home directory, the path is %q", got)
	}
}

func TestATildeIsRefusedWhereADirectoryHasThatName(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := os.Mkdir("~", 0o700); err != nil {
		t.Fatal(err)
	}
	if got, err := Path("~/data"); err == nil {
		t.Errorf("%q, %v", got, err)
	}
}
