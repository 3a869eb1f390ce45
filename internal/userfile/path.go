package userfile

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

// Path returns the path that a user means. No shell expands a file of settings, nor a flag such as --dir=~/certs. So Path replaces a
// leading ~ by the home directory, and refuses a leading variable or ~user.
func Path(typed string) (string, error) {
	if !strings.HasPrefix(typed, "~") && !strings.HasPrefix(typed, "$") {
		return typed, nil
	}
	first, rest, _ := strings.Cut(typed, "/")
	_, err := os.Lstat(first)
	if ambiguous := err == nil; ambiguous || first != "~" { // an entry of that name may hold a node's data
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
