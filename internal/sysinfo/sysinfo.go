// Package sysinfo reads information about this process, its machine and its disks from Linux. Values that cannot be read are zero, as are
// nearly all values on other systems. The package changes nothing, and leaves it to callers to interpret the values.
package sysinfo

import (
	"io/fs"
	"path"
	"runtime"
	"slices"
	"strconv"
	"strings"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

// System describes the process. root is os.DirFS("/").
func System(root fs.FS) *pb.SystemStats {
	status := read(root, "proc/self/status")
	files, _ := fs.ReadDir(root, "proc/self/fd")
	s := &pb.SystemStats{
		OpenFiles: uint64(len(files)), ResidentBytes: field(status, "VmRSS:") << 10, SwappedBytes: field(status, "VmSwap:") << 10,
		Cpus: uint32(runtime.NumCPU()), MaxProcs: uint32(runtime.GOMAXPROCS(0)),
	}
	// The load is that of the whole machine, while NumCPU counts only the processors that this process may run on.
	s.Cpus = max(s.Cpus, uint32(strings.Count(read(root, "proc/stat"), "\ncpu")))
	if f := strings.Fields(read(root, "proc/loadavg")); len(f) > 1 {
		s.LoadAverage, _ = strconv.ParseFloat(f[1], 64)
	}
	for _, dir := range cgroups(root, "cpu") { // a group around the process may have the quota
		if s.CpuPeriods == 0 {
			stat := read(root, path.Join(dir, "cpu.stat"))
			s.CpuPeriods, s.CpuThrottledPeriods = field(stat, "nr_periods"), field(stat, "nr_throttled")
		}
	}
	return s
}

// Mount returns the type of the file system that holds dir, an absolute path without links, and those of its options under
// which a sync does not reach the disk. It returns no other options, because they may hold credentials.
func Mount(root fs.FS, dir string) (kind string, unsafe []string) {
	unescape := strings.NewReplacer(`\040`, " ", `\011`, "\t", `\012`, "\n", `\134`, `\`)
	longest := 0
	for line := range strings.Lines(read(root, "proc/self/mounts")) {
		f := strings.Fields(line) // device, mount point, type, options
		if len(f) < 4 {
			continue
		}
		// Of two mounts at one point the later one covers the earlier.
		if at := strings.TrimSuffix(unescape.Replace(f[1]), "/") + "/"; strings.HasPrefix(dir+"/", at) && len(at) >= longest {
			longest, kind = len(at), f[2]
			unsafe = slices.DeleteFunc(strings.Split(f[3], ","), func(o string) bool {
				return !slices.Contains([]string{"nobarrier", "barrier=0", "volatile", "fsync=volatile", "fsync_mode=nobarrier"}, o)
			})
		}
	}
	return kind, unsafe
}

// InPrivateTmp reports whether an absolute path is in a directory of systemd's PrivateTmp, which is deleted when the service stops.
func InPrivateTmp(root fs.FS, name string) (private bool) {
	longest := 0
	for line := range strings.Lines(read(root, "proc/self/mountinfo")) {
		f := strings.Fields(line) // id, parent, device, mounted directory, mount point
		if len(f) < 5 {
			continue
		}
		if at := strings.TrimSuffix(f[4], "/") + "/"; strings.HasPrefix(name+"/", at) && len(at) >= longest {
			longest, private = len(at), strings.Contains(f[3], "/systemd-private-")
		}
	}
	return private
}

func read(root fs.FS, name string) string {
	b, _ := fs.ReadFile(root, name)
	return string(b)
}

// field returns the number in the line that begins with a name.
func field(text, name string) uint64 {
	for line := range strings.Lines(text) {
		if f := strings.Fields(line); len(f) > 1 && f[0] == name {
			n, _ := strconv.ParseUint(f[1], 10, 64)
			return n
		}
	}
	return 0
}
