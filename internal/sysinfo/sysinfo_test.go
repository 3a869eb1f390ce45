package sysinfo

import (
	"fmt"
	"testing"
	"testing/fstest"
)

func TestLimitsAndUsageAreReadFromTheFilesOfLinux(t *testing.T) {
	root := fstest.MapFS{}
	if s := System(root); s.OpenFiles+s.ResidentBytes+s.CpuPeriods != 0 {
		t.Errorf("without files: %v", s)
	}
	for name, text := range map[string]string{
		"proc/self/status": "Name:\tshardd\nVmRSS:\t  2048 kB\nVmSwap:\t 1 kB\n", "proc/self/fd/0": "", "proc/loadavg": "1.5 2.5 3.5 1/2 3\n",
		"sys/fs/cgroup/pod/cpu.stat": "nr_periods 10\nnr_throttled 4\n", "sys/fs/cgroup/cpu,cpuacct/cpu.stat": "nr_periods 10\nnr_throttled 7\n",
		"proc/self/mounts": "a / overlay rw 0 0\nb /my\\040data tmpfs rw 0 0\nc /my\\040data ext4 rw,nobarrier,pass=x 0 0\n",
	} {
		root[name] = &fstest.MapFile{Data: []byte(text)}
	}
	for groups, throttled := range map[string]uint64{"0::/pod/a\n": 4, "3:cpuset:/\n2:cpu,cpuacct:/docker/b\n": 7, "0::/\n": 0} {
		root["proc/self/cgroup"] = &fstest.MapFile{Data: []byte(groups)}
		if s := System(root); s.OpenFiles != 1 || s.ResidentBytes != 2<<20 || s.SwappedBytes != 1024 || s.LoadAverage != 2.5 ||
			s.CpuThrottledPeriods != throttled {
			t.Errorf("%q: %v", groups, s)
		}
	}
	for dir, want := range map[string]string{"/my data": "ext4[nobarrier]", "/my data/a": "ext4[nobarrier]", "/my data2": "overlay[]"} {
		if got := fmt.Sprint(Mount(root, dir)); got != want {
			t.Errorf("%s is on %s, want %s", dir, got, want)
		}
	}
}

func TestMachineIsDescribed(t *testing.T) {
	m := DescribeMachine()
	if m.Cores < 1 || m.Go == "" || m.GOOS == "" || m.OS == "" || m.String() == "" {
		t.Fatalf("%+v", m)
	}
}
