package main

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
)

// bufPath builds buf in the version that the module tools names, and returns its path. Asking go for it takes longer than a
// comparison, so it is done once.
var bufPath = sync.OnceValues(func() (string, error) {
	cmd := exec.Command("go", "tool", "-n", "buf")
	cmd.Stderr = os.Stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("build buf: %w", err)
	}
	return strings.TrimSpace(string(out)), nil
})

// protobuf runs `buf breaking` with the rules of today's api/buf.yaml.
func protobuf(old, today string) ([]string, error) {
	against, err := filepath.Abs(filepath.Join(old, "api"))
	if err != nil {
		return nil, err
	}
	buf, err := bufPath()
	if err != nil {
		return nil, err
	}
	out, err := exec.Command(buf, "breaking", filepath.Join(today, "api"), "--against", against).Output()
	var exit *exec.ExitError
	switch {
	case err == nil:
		return nil, nil
	case errors.As(err, &exit) && exit.ExitCode() == 100: // breaks were found
		return strings.Split(strings.TrimSpace(string(out)), "\n"), nil
	case exit != nil:
		return nil, fmt.Errorf("buf: %w: %s", err, strings.TrimSpace(string(exit.Stderr)))
	}
	return nil, err
}
