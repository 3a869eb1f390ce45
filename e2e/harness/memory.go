package harness

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/shardd/shardd/internal/test/testutil"
)

// MemoryCgroup is a cgroup that limits the memory of its processes together with the page cache of their files.
type MemoryCgroup struct {
	*Cgroup
	names memoryNames
	peak  *os.File // v2 resets the peak only for an open file; nil if the kernel cannot reset it
}

// memoryNames has the names that differ between the versions of cgroups.
type memoryNames struct{ limit, noSwap, usage, peak, events, anonymous string }

// NewMemoryCgroup creates a cgroup without a limit. The caller must Remove it.
func NewMemoryCgroup(name string) (*MemoryCgroup, error) {
	v1 := memoryNames{"memory.limit_in_bytes", "memory.swappiness", "memory.usage_in_bytes", "memory.max_usage_in_bytes", "memory.oom_control", "rss"}
	v2 := memoryNames{"memory.max", "memory.swap.max", "memory.current", "memory.peak", "memory.events", "anon"}
	group, err := newCgroup(name, "memory", v1.limit, v2.limit)
	if err != nil {
		return nil, err
	}
	g := &MemoryCgroup{Cgroup: group, names: v2}
	if g.v1 {
		g.names = v1
	}
	_ = g.write(g.names.noSwap, "0") // a kernel without swap lacks the file
	return g, nil
}

// Limit sets the limit in bytes and resets the peak usage. Call it at most once. If the group uses more, the kernel frees its page
// cache first.
func (g *MemoryCgroup) Limit(bytes int64) error {
	if err := g.write(g.names.limit, strconv.FormatInt(bytes, 10)); err != nil {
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
	return g.Cgroup.Remove()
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
	testutil.Must(g.c.t, err)
	return u
}
