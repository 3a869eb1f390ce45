package main

import (
	"math"
	"os"
	"strconv"
	"strings"

	"github.com/shardd/shardd/internal/sysinfo"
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
	if n := sysinfo.CgroupLimits(os.DirFS("/")).MemoryBytes; n > 0 && n < m.bytes {
		m = memory{n, "the cgroup"}
	}
	return m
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
