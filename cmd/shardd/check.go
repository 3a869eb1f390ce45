package main

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"runtime"

	"golang.org/x/sys/unix"

	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/sysinfo"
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
	for _, s := range []struct{ name, addr string }{{"listen", cfg.Listen}, {"http", cfg.HTTP}, {"etcd-listen", cfg.EtcdListen}} {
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

// spareTasks is how many threads a node should be allowed beyond one per CPU. Each call that waits for the disk takes a thread, and
// the Go runtime ends the process if it cannot start one.
const spareTasks = 256

// hazards returns warnings about settings and limits with which a node starts, but may fail later. root is os.DirFS("/"), and the
// sizes in cfg have been fitted to m.
func hazards(root fs.FS, cfg *config.Config, table []*config.Setting, m memory) []string {
	warnings := config.DoubtfulSizes(table)
	caches := max(cfg.CacheBytes, cfg.MaxCacheBytes) + cfg.EntryCacheBytes + max(cfg.RowCacheBytes, 0) + max(cfg.MemTableBytes, cfg.MaxMemTableBytes)
	if m.bytes > 0 && caches > m.bytes {
		warnings = append(warnings, fmt.Sprintf("cache, entry-cache, row-cache and memtable may take %d MiB, but %s allows only %d MiB: "+
			"lower them, or give the node more memory", caches>>20, m.from, m.bytes>>20))
	}
	if tasks, want := sysinfo.CgroupLimits(root).Tasks, int64(runtime.GOMAXPROCS(0)+spareTasks); tasks > 0 && tasks < want {
		warnings = append(warnings, fmt.Sprintf("the cgroup allows only %d threads, and the node crashes if it needs more: "+
			"raise TasksMax, or the container's limit of processes, to at least %d", tasks, want))
	}
	for _, name := range []string{"data-dir", "backup-dir", "audit-log"} {
		path := setting(table, name).Value.String()
		if filepath.IsAbs(path) && sysinfo.InPrivateTmp(root, filepath.Clean(path)) {
			warnings = append(warnings, fmt.Sprintf("systemd deletes %s %s when the node stops (PrivateTmp): "+
				"choose a path outside /tmp and /var/tmp", name, path))
		}
	}
	return warnings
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
