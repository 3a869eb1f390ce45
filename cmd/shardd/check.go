package main

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/shardd/shardd/internal/config"
)

// checkMachine looks for what would make a start with valid settings fail, and changes nothing. What depends on the user or on
// the machine's addresses is only a warning, because settings are often checked before they are deployed.
func checkMachine(cfg *config.Config) (warnings []string, err error) {
	dir, info, err := nearestExisting(cfg.DataDir)
	switch {
	case err != nil:
		warnings = append(warnings, fmt.Sprintf("data-dir %s: %v", cfg.DataDir, err))
	case !info.IsDir():
		return nil, fmt.Errorf("data-dir %s: %s is not a directory", cfg.DataDir, dir)
	default:
		if err := unix.Access(dir, unix.W_OK|unix.X_OK); err != nil {
			warnings = append(warnings, fmt.Sprintf("data-dir %s: this user cannot write to %s: %v", cfg.DataDir, dir, err))
		}
	}
	for _, s := range []struct{ name, addr string }{{"listen", cfg.Listen}, {"http", cfg.HTTP}} {
		host, _, err := net.SplitHostPort(s.addr)
		if err != nil {
			continue // not set
		}
		l, err := net.Listen("tcp", net.JoinHostPort(host, "0")) // a running node has the port itself
		if err != nil {
			warnings = append(warnings, fmt.Sprintf("%s %s: %s is not an address of this machine: %v",
				s.name, s.addr, host, errors.Unwrap(err)))
			continue
		}
		_ = l.Close() // it has accepted nothing
	}
	return warnings, nil
}

// nearestExisting returns path if it exists, else its closest parent that does.
func nearestExisting(path string) (string, fs.FileInfo, error) {
	for {
		info, err := os.Stat(path)
		parent := filepath.Dir(path)
		if missing := errors.Is(err, fs.ErrNotExist) || errors.Is(err, unix.ENOTDIR); !missing || parent == path {
			return path, info, err
		}
		path = parent
	}
}
