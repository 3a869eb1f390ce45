package sysinfo

import (
	"io/fs"
	"path"
	"slices"
	"strconv"
	"strings"
)

// Limits are the tightest limits of the process's cgroup and of all groups around it, such as a systemd slice. Zero means none.
type Limits struct {
	MemoryBytes int64   // above which the kernel kills or throttles the process
	CPUs        float64 // the quota of CPU time
	Tasks       int64   // threads and processes
}

// CgroupLimits reads the limits from cgroups of version 1 or 2. root is os.DirFS("/").
func CgroupLimits(root fs.FS) (l Limits) {
	for _, dir := range cgroups(root, "memory") {
		for _, name := range []string{"memory.max", "memory.high", "memory.limit_in_bytes"} {
			l.MemoryBytes = tighter(l.MemoryBytes, number(read(root, path.Join(dir, name))))
		}
	}
	for _, dir := range cgroups(root, "cpu") {
		quota, period, ok := strings.Cut(read(root, dir+"/cpu.max"), " ")
		if !ok {
			quota, period = read(root, dir+"/cpu.cfs_quota_us"), read(root, dir+"/cpu.cfs_period_us")
		}
		if number(period) > 0 {
			l.CPUs = tighter(l.CPUs, float64(number(quota))/float64(number(period)))
		}
	}
	for _, dir := range cgroups(root, "pids") {
		l.Tasks = tighter(l.Tasks, number(read(root, dir+"/pids.max")))
	}
	return l
}

// cgroups lists the directories that may have a controller's files, from the process's group outwards. In a container the root of
// the tree is the container's own group, so the roots count even if /proc is missing.
func cgroups(root fs.FS, controller string) (dirs []string) {
	const unified = "sys/fs/cgroup"
	for line := range strings.Lines(read(root, "proc/self/cgroup") + "\n0::/\n0:" + controller + ":/") {
		f := strings.SplitN(strings.TrimSpace(line), ":", 3) // number, controllers (none in version 2), group
		if len(f) != 3 || f[1] != "" && !slices.Contains(strings.Split(f[1], ","), controller) {
			continue
		}
		for group, last := path.Clean("/"+f[2]), ""; group != last; group, last = path.Dir(group), group {
			dirs = append(dirs, path.Join(unified, f[1], group))
		}
	}
	return dirs
}

// number returns 0 for "max" and for the text of a missing file.
func number(text string) int64 {
	n, _ := strconv.ParseInt(strings.TrimSpace(text), 10, 64)
	return n
}

func tighter[T int64 | float64](limit, other T) T {
	if other > 0 && (limit == 0 || other < limit) {
		return other
	}
	return limit
}
