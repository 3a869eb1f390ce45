package main

import (
	"fmt"

	"github.com/shardd/shardd/internal/sysinfo"
)

// sizingRun is a run of `peers aged` on one node.
type sizingRun struct {
	agedRun
	Machine  sysinfo.Machine
	LoadRate float64 `json:"loaded_rows_per_s"`
}

func (r sizingRun) Hardware() string { return hardware(r.Machine) }

// Sizing returns the runs of the small and the large store, or nil until both are done.
func (r *results) Sizing() ([]sizingRun, error) {
	if r.Rows2M == nil || r.Rows20M == nil {
		return nil, nil
	}
	small, large := r.Rows2M[0], r.Rows20M[0]
	if small.Hardware() != large.Hardware() {
		return nil, fmt.Errorf("rows-2m was measured with %s, but rows-20m with %s: delete the folder of one to repeat it",
			small.Hardware(), large.Hardware())
	}
	return []sizingRun{small, large}, nil
}
