package main

import (
	"math"
	"os"
	"path"
	"strconv"
	"strings"
)

// memory is the most that this process may use, in bytes, and the source of that limit. 0 bytes: it is unknown.
type memory struct {
	bytes int64
	from  string
}

// availableMemory is the least of the machine's memory, the limits of the process's cgroup, and those that the user has
// given: GOMEMLIMIT, or the setting memory-limit if it is above 0.
func availableMemory(setting int64) memory {
	m := machineMemory()
	if n := goMemLimit(os.Getenv("GOMEMLIMIT")); n > 0 && n < m.bytes {
		m = memory{n, "GOMEMLIMIT"}
	}
	if setting > 0 && setting < m.bytes {
		m = memory{setting, "memory-limit"}
	}
	return m
}

// machineMemory is the least of the machine's memory and the limits of the process's cgroup.
func machineMemory() memory {
	m := memory{installedMemory(), "the machine"}
	if m.bytes == 0 {
		return memory{}
	}
	groups, _ := os.ReadFile("/proc/self/cgroup")
	for _, file := range cgroupLimits(string(groups)) {
		b, err := os.ReadFile(file)
		if err != nil {
			continue // what does not exist limits nothing
		}
		if n, err := strconv.ParseInt(strings.TrimSpace(string(b)), 10, 64); err == nil && n > 0 && n < m.bytes {
			m = memory{n, "the cgroup"}
		}
	}
	return m
}

// cgroupLimits lists the files that may hold a limit, given /proc/self/cgroup: those of the process's group and of all
// groups around it, in version 2 and in version 1. In a container the root of the tree is the container's own group.
func cgroupLimits(groups string) []string {
	const root = "/sys/fs/cgroup"
	var files []string
	around := func(tree, group, name string) {
		for group = path.Clean("/" + group); ; group = path.Dir(group) {
			files = append(files, path.Join(tree, group, name))
			if group == "/" {
				return
			}
		}
	}
	around(root, "/", "memory.max")
	around(root+"/memory", "/", "memory.limit_in_bytes")
	for line := range strings.Lines(groups) {
		parts := strings.SplitN(strings.TrimSpace(line), ":", 3) // number, controllers, group
		if len(parts) != 3 || parts[2] == "/" {
			continue
		}
		if parts[1] == "" {
			around(root, parts[2], "memory.max")
		}
		for _, c := range strings.Split(parts[1], ",") {
			if c == "memory" {
				around(root+"/memory", parts[2], "memory.limit_in_bytes")
			}
		}
	}
	return files
}

// goMemLimit reads a limit as the Go runtime does; 0: none.
func goMemLimit(s string) int64 {
	unit := int64(1)
	for i, suffix := range []string{"KiB", "MiB", "GiB", "TiB"} {
		if number, ok := strings.CutSuffix(s, suffix); ok {
			s, unit = number, 1<<(10*(i+1))
		}
	}
	n, err := strconv.ParseInt(strings.TrimSuffix(s, "B"), 10, 64)
	if err != nil || n <= 0 || n > math.MaxInt64/unit {
		return 0
	}
	return n * unit
}
