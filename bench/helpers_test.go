package bench

import (
	"syscall"
	"time"

	dto "github.com/prometheus/client_model/go"
)

// Sum is a histogram's sum and count; their quotient is the mean.
type Sum struct {
	Sum   float64 `json:"sum"`
	Count uint64  `json:"count"`
}

func (s *Sum) addDifference(before, after Sum) {
	if after.Count > before.Count {
		s.Sum += after.Sum - before.Sum
		s.Count += after.Count - before.Count
	}
}

func (s Sum) mean() float64 {
	if s.Count == 0 {
		return 0
	}
	return s.Sum / float64(s.Count)
}

func sumOf(f *dto.MetricFamily) Sum {
	var s Sum
	for _, m := range f.GetMetric() {
		s.Sum += m.GetHistogram().GetSampleSum()
		s.Count += m.GetHistogram().GetSampleCount()
	}
	return s
}

// ownCPU is the CPU time of this process.
func ownCPU() time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		return 0 // shown as 0, never as a guess
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
