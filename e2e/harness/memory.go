package harness

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// MemoryCgroup is a cgroup that limits the memory of its processes together with the page cache of their files. It works with
// cgroup v1 and v2. It needs no test, so that benchmark programs can use it too.
type MemoryCgroup struct {
	path  string
	names memoryNames
	peak  *os.File // v2 resets the peak only for an open file; nil if the kernel cannot reset it
}

// memoryNames has the names that differ between the versions of cgroups.
type memoryNames struct{ limit, noSwap, usage, peak, events, anonymous string }

// NewMemoryCgroup creates a cgroup without a limit. The caller must Remove it.
func NewMemoryCgroup(name string) (*MemoryCgroup, error) {
	const root = "/sys/fs/cgroup"
	g := &MemoryCgroup{path: filepath.Join(root, "memory", name), names: memoryNames{ // v1 has a tree for each controller
		"memory.limit_in_bytes", "memory.swappiness", "memory.usage_in_bytes", "memory.max_usage_in_bytes", "memory.oom_control", "rss"}}
	if _, err := os.Stat(filepath.Join(root, "memory", g.names.limit)); err != nil {
		g.path = filepath.Join(root, name)
		g.names = memoryNames{"memory.max", "memory.swap.max", "memory.current", "memory.peak", "memory.events", "anon"}
	}
	if err := os.Mkdir(g.path, 0o755); err != nil {
		return nil, fmt.Errorf("create a cgroup to limit memory: %w; run as root on Linux, with %s writable", err, root)
	}
	if _, err := os.Stat(g.file(g.names.limit)); err != nil {
		return nil, errors.Join(fmt.Errorf("new cgroups have no memory controller: %w; enable it with `echo +memory > %s/cgroup.subtree_control`",
			err, root), g.Remove())
	}
	_ = os.WriteFile(g.file(g.names.noSwap), []byte("0"), 0) // a kernel without swap lacks the file
	return g, nil
}

func (g *MemoryCgroup) file(name string) string { return filepath.Join(g.path, name) }

// Enter returns a shell command that moves the shell into the group.
func (g *MemoryCgroup) Enter() string { return fmt.Sprintf("echo $$ > '%s'", g.file("cgroup.procs")) }

// Limit sets the limit in bytes and resets the peak usage. Call it at most once. If the group uses more, the kernel frees its page
// cache first.
func (g *MemoryCgroup) Limit(bytes int64) error {
	if err := os.WriteFile(g.file(g.names.limit), []byte(strconv.FormatInt(bytes, 10)), 0); err != nil {
		return fmt.Errorf("limit a cgroup to %d MiB: %w", bytes>>20, err)
	}
	f, err := os.OpenFile(g.file(g.names.peak), os.O_RDWR, 0)
	if err != nil {
		return nil // Usage reports the current usage instead
	}
	if _, err := f.WriteString("0"); err != nil {
		return f.Close()
	}
	g.peak = f
	return nil
}

// MemoryUsage is what the kernel has accounted to a cgroup.
type MemoryUsage struct {
	// Peak is the most bytes in use since Limit, with the page cache. With cgroup v2 before Linux 6.12, it is the current usage.
	Peak      int64 `json:"peak_bytes"`
	Anonymous int64 `json:"anonymous_bytes"` // of the processes themselves, now
	Kills     int64 `json:"kills"`           // processes that the kernel has killed for lack of memory
}

// Usage reads the accounts of the group.
func (g *MemoryCgroup) Usage() (u MemoryUsage, err error) {
	var errs [3]error
	u.Peak, errs[0] = g.peakBytes()
	u.Anonymous, errs[1] = g.number("memory.stat", g.names.anonymous+" ")
	u.Kills, errs[2] = g.number(g.names.events, "oom_kill ")
	return u, errors.Join(errs[:]...)
}

func (g *MemoryCgroup) peakBytes() (int64, error) {
	if g.peak == nil {
		return g.number(g.names.usage, "")
	}
	var buf [32]byte
	n, err := g.peak.ReadAt(buf[:], 0)
	if n == 0 {
		return 0, err
	}
	return strconv.ParseInt(strings.TrimSpace(string(buf[:n])), 10, 64)
}

// number returns the number in the first line of the file that has the prefix.
func (g *MemoryCgroup) number(file, prefix string) (int64, error) {
	b, err := os.ReadFile(g.file(file))
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(b)) {
		if n, ok := strings.CutPrefix(line, prefix); ok {
			return strconv.ParseInt(strings.TrimSpace(n), 10, 64)
		}
	}
	return 0, fmt.Errorf("%s has no %q", g.file(file), prefix)
}

// Remove deletes the group. Its processes must have ended.
func (g *MemoryCgroup) Remove() error {
	if g.peak != nil {
		_ = g.peak.Close() // nothing is left to write
	}
	err := os.Remove(g.path)
	for end := time.Now().Add(10 * time.Second); err != nil && !errors.Is(err, fs.ErrNotExist) && time.Now().Before(end); {
		time.Sleep(10 * time.Millisecond) // the kernel takes a moment to forget a process
		err = os.Remove(g.path)
	}
	return err
}

// MemoryGroup is the memory cgroup of one node in a test.
type MemoryGroup struct {
	c      *Cluster
	cgroup *MemoryCgroup
}

// LimitMemory gives node i, which does not run, so much memory: its process and the system's cache of its files together.
// 0: no limit, but the same accounts. The test is skipped where no such group can be made.
func (c *Cluster) LimitMemory(i int, bytes int64) *MemoryGroup {
	c.t.Helper()
	g, err := NewMemoryCgroup(fmt.Sprintf("shardd-e2e-%d-%s-%d", os.Getpid(), filepath.Base(c.Dir), i))
	if err != nil {
		c.t.Skipf("%v", err)
	}
	node := c.Nodes[i]
	c.t.Cleanup(func() {
		if node.Proc != nil {
			node.Proc.Kill() // only an empty group can be removed
		}
		if err := g.Remove(); err != nil {
			c.t.Errorf("remove a cgroup: %v", err)
		}
	})
	if bytes > 0 {
		if err := g.Limit(bytes); err != nil {
			c.t.Skipf("%v", err)
		}
	}
	node.Shell = append(node.Shell, g.Enter())
	return &MemoryGroup{c, g}
}

// Killed is how many processes of the group the kernel has killed because there was no memory left.
func (g *MemoryGroup) Killed() int { return int(g.usage().Kills) }

// Anonymous is how many bytes the process itself has: what is left is the system's cache of its files.
func (g *MemoryGroup) Anonymous() int64 { return g.usage().Anonymous }

func (g *MemoryGroup) usage() MemoryUsage {
	u, err := g.cgroup.Usage()
	if err != nil {
		g.c.t.Fatal(err)
	}
	return u
}
