package sysinfo

import (
	"testing"
	"testing/fstest"
)

func TestTheTightestLimitsOfAllGroupsAroundCount(t *testing.T) {
	for _, c := range []struct {
		name, groups string
		files        map[string]string
		want         Limits
	}{
		{"no limits", "0::/a\n", map[string]string{"a/memory.max": "max", "a/cpu.max": "max 100000", "a/pids.max": "max"}, Limits{}},
		{"a container", "", map[string]string{"memory.max": "900", "cpu.max": "50000 100000"}, Limits{900, 0.5, 0}},
		{"MemoryHigh", "0::/a\n", map[string]string{"a/memory.max": "900", "a/memory.high": "700"}, Limits{700, 0, 0}},
		{"a slice", "0::/a/b\n", map[string]string{
			"a/b/memory.max": "900", "a/b/cpu.max": "800000 100000", "a/b/pids.max": "4915",
			"a/memory.high": "500", "a/cpu.max": "250000 100000", "a/pids.max": "64", "other/pids.max": "1",
		}, Limits{500, 2.5, 64}},
		{"version 1", "8:pids:/a/b\n5:cpu,cpuacct:/a/b\n4:memory:/p/q\n0::/\n", map[string]string{
			"memory/p/q/memory.limit_in_bytes": "9223372036854771712", "memory/p/memory.limit_in_bytes": "500",
			"cpu,cpuacct/a/b/cpu.cfs_quota_us": "-1", "cpu,cpuacct/a/b/cpu.cfs_period_us": "100000",
			"cpu,cpuacct/a/cpu.cfs_quota_us": "300000", "cpu,cpuacct/a/cpu.cfs_period_us": "100000", "pids/a/pids.max": "64",
		}, Limits{500, 3, 64}},
	} {
		root := fstest.MapFS{"proc/self/cgroup": {Data: []byte(c.groups)}}
		for name, text := range c.files {
			root["sys/fs/cgroup/"+name] = &fstest.MapFile{Data: []byte(text + "\n")}
		}
		if got := CgroupLimits(root); got != c.want {
			t.Errorf("%s: %+v, want %+v", c.name, got, c.want)
		}
	}
}

func TestAPrivateTemporaryDirectoryIsRecognized(t *testing.T) {
	root := fstest.MapFS{"proc/self/mountinfo": {Data: []byte(`1 0 8:1 / / ro - ext4 /dev/sda1 rw
2 1 8:1 /var/tmp/systemd-private-1f-shardd.service-x/tmp /var/tmp rw - ext4 /dev/sda1 rw
3 2 8:2 / /var/tmp/disk rw - ext4 /dev/sda2 rw
`)}}
	for dir, want := range map[string]bool{"/var/tmp": true, "/var/tmp/a": true, "/var/tmp2": false, "/var/tmp/disk/a": false, "/tmp": false} {
		if got := InPrivateTmp(root, dir); got != want {
			t.Errorf("%s: %t", dir, got)
		}
	}
}
