package harness

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"time"
)

const cgroupRoot = "/sys/fs/cgroup"

// Cgroup is a control group of cgroup v1 or v2. It needs no test, so that benchmark programs can use it too.
type Cgroup struct {
	path string
	v1   bool
}

// newCgroup creates a group for one controller. The files v1File and v2File exist if that version has the controller.
func newCgroup(name, controller, v1File, v2File string) (*Cgroup, error) {
	g := &Cgroup{path: filepath.Join(cgroupRoot, name)}
	if _, err := os.Stat(filepath.Join(cgroupRoot, controller, v1File)); err == nil { // v1 has a tree for each controller
		g = &Cgroup{path: filepath.Join(cgroupRoot, controller, name), v1: true}
	}
	if err := os.Mkdir(g.path, 0o755); err != nil {
		return nil, fmt.Errorf("create a %s cgroup: %w; run as root on Linux, with %s writable", controller, err, cgroupRoot)
	}
	if _, err := os.Stat(g.file(v2File)); err != nil && !g.v1 {
		return nil, errors.Join(fmt.Errorf("new cgroups have no %s controller: %w; enable it with `echo +%[1]s > %[3]s/cgroup.subtree_control`",
			controller, err, cgroupRoot), g.Remove())
	}
	return g, nil
}

// NewCPUCgroup creates a cgroup whose processes may run for quota in each period. The caller must Remove it.
func NewCPUCgroup(name string, quota, period time.Duration) (*Cgroup, error) {
	g, err := newCgroup(name, "cpu", "cpu.cfs_quota_us", "cpu.max")
	if err != nil {
		return nil, err
	}
	q, p := strconv.FormatInt(quota.Microseconds(), 10), strconv.FormatInt(period.Microseconds(), 10)
	if g.v1 {
		err = errors.Join(g.write("cpu.cfs_period_us", p), g.write("cpu.cfs_quota_us", q))
	} else {
		err = g.write("cpu.max", q+" "+p)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("limit a cgroup to %s in %s: %w; Linux accepts a quota from 1ms, and a period from 1ms to 1s",
			quota, period, err), g.Remove())
	}
	return g, nil
}

func (g *Cgroup) file(name string) string { return filepath.Join(g.path, name) }

func (g *Cgroup) write(name, value string) error { return os.WriteFile(g.file(name), []byte(value), 0) }

// Add moves a process and all its threads into the group.
func (g *Cgroup) Add(p *Proc) error {
	if err := g.write("cgroup.procs", strconv.Itoa(p.Pid())); err != nil {
		return fmt.Errorf("move %s into its cgroup: %w", p.Name, err)
	}
	return nil
}

// Enter returns a shell command that moves the shell into the group.
func (g *Cgroup) Enter() string { return fmt.Sprintf("echo $$ > '%s'", g.file("cgroup.procs")) }

// Remove deletes the group. Its processes must have ended.
func (g *Cgroup) Remove() error {
	err := os.Remove(g.path)
	for end := time.Now().Add(10 * time.Second); err != nil && !errors.Is(err, fs.ErrNotExist) && time.Now().Before(end); {
		time.Sleep(10 * time.Millisecond) // the kernel takes a moment to forget a process
		err = os.Remove(g.path)
	}
	return err
}
