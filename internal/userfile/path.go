package userfile

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

// ForShell reports whether a path begins with something that only a shell expands, such as ~ or $HOME.
func ForShell(path string) bool { return strings.HasPrefix(path, "~") || strings.HasPrefix(path, "$") }

// Path returns the path that a user means. No shell expands a file of settings, nor a flag such as --dir=~/certs. So Path replaces a
// leading ~ by the home directory, and refuses a leading variable or ~user.
//
// It changes nothing if the current directory really has an entry of that name, because that may hold the data of an earlier run.
func Path(typed string) (string, error) {
	first, rest, _ := strings.Cut(typed, "/")
	if _, err := os.Lstat(first); err == nil || !ForShell(typed) {
		return typed, nil
	}
	if first != "~" {
		return "", fmt.Errorf("only a shell expands %.100q: write the whole path, or begin it with ./ if that is really its name", first)
	}
	home, err := os.UserHomeDir()
	if err != nil {
		return "", fmt.Errorf("~ means the home directory, but %w: write the whole path", err)
	}
	return filepath.Join(home, rest), nil
}

// PathFlag is a pflag.Value that passes its text through Path.
type PathFlag struct{ To *string }

func (f PathFlag) String() string { return *f.To }
func (PathFlag) Type() string     { return "string" }

// Set implements pflag.Value.
func (f PathFlag) Set(typed string) (err error) {
	*f.To, err = Path(typed)
	return err
}
