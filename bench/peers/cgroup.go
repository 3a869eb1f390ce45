package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"time"
)

const cgroupRoot = "/sys/fs/cgroup"

// cpuGroup is a cgroup that limits the CPU time of its processes.
type cpuGroup struct{ path string }

// newCPUGroup creates a cgroup whose processes may run for quota in each period. It works with cgroup v1 and v2.
func newCPUGroup(name string, quota, period time.Duration) (cpuGroup, error) {
	type setting struct{ file, value string }
	q, p := strconv.FormatInt(quota.Microseconds(), 10), strconv.FormatInt(period.Microseconds(), 10)
	g, settings := cpuGroup{filepath.Join(cgroupRoot, name)}, []setting{{"cpu.max", q + " " + p}}
	if _, err := os.Stat(filepath.Join(cgroupRoot, "cpu", "cpu.cfs_quota_us")); err == nil { // v1 has a tree for each controller
		g, settings = cpuGroup{filepath.Join(cgroupRoot, "cpu", name)}, []setting{{"cpu.cfs_period_us", p}, {"cpu.cfs_quota_us", q}}
	}
	if err := os.Mkdir(g.path, 0o755); err != nil {
		return g, fmt.Errorf("create a cgroup to limit a node's CPU time: %w; run this command as root on Linux, with %s writable",
			err, cgroupRoot)
	}
	for _, s := range settings {
		if err := g.write(s.file, s.value); errors.Is(err, os.ErrNotExist) {
			return g, errors.Join(fmt.Errorf("new cgroups have no CPU controller: %w; enable it with `echo +cpu > %s/cgroup.subtree_control`",
				err, cgroupRoot), g.remove())
		} else if err != nil {
			return g, errors.Join(fmt.Errorf("limit a cgroup to %s in %s: %w; Linux accepts a quota from 1ms, and a period from 1ms to 1s",
				quota, period, err), g.remove())
		}
	}
	return g, nil
}

func (g cpuGroup) write(file, value string) error {
	f, err := os.OpenFile(filepath.Join(g.path, file), os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = f.WriteString(value)
	return errors.Join(err, f.Close())
}

// add moves a process and all its threads into the group.
func (g cpuGroup) add(pid int) error {
	if err := g.write("cgroup.procs", strconv.Itoa(pid)); err != nil {
		return fmt.Errorf("move a node into its cgroup: %w", err)
	}
	return nil
}

// remove deletes the group. Its processes must have ended. The kernel may need a moment to notice that they have.
func (g cpuGroup) remove() error {
	err := os.Remove(g.path)
	for end := time.Now().Add(10 * time.Second); err != nil && time.Now().Before(end); err = os.Remove(g.path) {
		time.Sleep(10 * time.Millisecond)
	}
	return err
}
