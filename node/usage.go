package node

import (
	"os"
	"runtime"
	rtm "runtime/metrics"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/shardd/shardd/internal/sysinfo"
	"github.com/shardd/shardd/shard"
)

// cpuMeter measures the CPU usage of the process between two samples. It is safe for concurrent use.
type cpuMeter struct {
	mu   sync.Mutex
	at   time.Duration // the last sample, on the boot clock
	used uint64        // the CPU time at that sample, in milliseconds
	last uint64
}

// cpuSampleInterval is the shortest time between two samples.
const cpuSampleInterval = 5 * time.Second

// millis returns the CPU usage of the last few seconds, in thousandths of a core.
func (c *cpuMeter) millis(now time.Duration) uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.at != 0 && now-c.at < cpuSampleInterval {
		return c.last
	}
	used := cpuMS()
	if c.at != 0 {
		c.last = (used - c.used) * 1000 / uint64((now - c.at).Milliseconds())
	}
	c.at, c.used = now, used
	return c.last
}

// cpuMS returns the CPU time of the whole process in milliseconds. Several nodes may share one process.
func cpuMS() uint64 {
	var u unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &u); err != nil {
		return 0
	}
	return uint64(time.Duration(u.Utime.Nano()+u.Stime.Nano()) / time.Millisecond)
}

// heapBytes returns the bytes of live and not yet swept objects, without stopping the world.
func heapBytes() uint64 {
	s := []rtm.Sample{{Name: "/memory/classes/heap/objects:bytes"}}
	rtm.Read(s)
	return s[0].Value.Uint64()
}

// processUsage implements fitness.Usage.
type processUsage struct{ store *shard.Store }

func (processUsage) CPUTime() time.Duration { return time.Duration(cpuMS()) * time.Millisecond }

// CPUCapacity reads the limit each time, because a running container can be resized.
func (processUsage) CPUCapacity() time.Duration {
	cores := float64(runtime.GOMAXPROCS(0))
	if quota := sysinfo.CgroupLimits(os.DirFS("/")).CPUs; quota > 0 {
		cores = min(cores, quota)
	}
	return time.Duration(cores * float64(time.Second))
}

func (u processUsage) LeaderBytes() uint64 { return uint64(u.store.Census().LeaderLoad.Bytes()) }
