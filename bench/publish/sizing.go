package main

import (
	"errors"
	"fmt"

	"github.com/shardd/shardd/internal/sysinfo"
)

// sizing is what the sizing page uses. The field of a part without results is nil.
type sizing struct {
	Hardware                     string
	Stores                       []sizingRun // the small and the large one
	Terabyte                     []scaledLoad
	Import                       []importCost
	RowCache, HugePages, Overlap []settingCost

	first string // the part that has set Hardware
}

// measured is a result that names its machine.
type measured struct{ Machine sysinfo.Machine }

func (m measured) hardware() string { return hardware(m.Machine) }

// sizingRun is a run of `peers aged` on one node.
type sizingRun struct {
	measured
	agedRun
	LoadRate float64 `json:"loaded_rows_per_s"`
}

type scaledLoad struct {
	measured
	Tuning                    string
	GiB, Amplification, Files float64
	Loads                     int
	Rates                     []float64 `json:"mib_per_s_by_tenth"`
	Open                      float64   `json:"open_s"`
}

type importCost struct {
	measured
	Alone  puts    `json:"puts_alone"`
	Beside puts    `json:"puts_beside"`
	Rate   float64 `json:"import_alone_mib_per_s"`
	Kept   stat    `json:"import_ratio"`
}

type puts struct {
	P50    float64 `json:"p50_ms"`
	P99    float64 `json:"p99_ms"`
	Failed float64
}

type settingCost struct {
	measured
	Rate stat `json:"throughput_ratio"`
	CPU  stat `json:"cpu_ratio"`
}

// readSizing returns nil if no part of the page is done.
func readSizing(dir string) (*sizing, error) {
	s := &sizing{}
	var small, large []sizingRun
	err := errors.Join(readSizingPart(s, dir, "rows-2m", &small), readSizingPart(s, dir, "rows-20m", &large),
		readSizingPart(s, dir, "terabyte", &s.Terabyte), readSizingPart(s, dir, "import", &s.Import),
		readSizingPart(s, dir, "row-cache", &s.RowCache), readSizingPart(s, dir, "huge-pages", &s.HugePages),
		readSizingPart(s, dir, "overlap", &s.Overlap))
	if err != nil || s.first == "" {
		return nil, err
	}
	if small != nil && large != nil {
		s.Stores = []sizingRun{small[0], large[0]}
	}
	return s, nil
}

// readSizingPart reads a part, and fails if another type of machine has measured the earlier ones.
func readSizingPart[T interface{ hardware() string }](s *sizing, dir, part string, into *[]T) error {
	if err := readPart(dir, part, into); err != nil || *into == nil {
		return err
	}
	own := (*into)[0].hardware()
	if s.first == "" {
		s.first, s.Hardware = part, own
	}
	if own != s.Hardware {
		return fmt.Errorf("%s was measured with %s, but %s with %s: delete the folder of one to repeat it", s.first, s.Hardware, part, own)
	}
	return nil
}
