package main

import (
	"maps"
	"math"
	"slices"
	"strings"
)

// toolLoad is one load of etcd's own benchmark.
type toolLoad struct {
	Name      string
	Rate, CPU keyspacesRow
}

type toolLoads []toolLoad

// Tool returns the loads of etcd's benchmark that the part keyspaces has measured, sorted by name.
func (r *results) Tool() (loads toolLoads, err error) {
	for _, cell := range slices.Sorted(maps.Keys(r.Keyspaces)) {
		name, isTool := strings.CutPrefix(cell, "tool-")
		if !isTool || strings.HasSuffix(name, "-cpu") {
			continue
		}
		cpu, err := r.keyspacesCell(cell + "-cpu")
		if err != nil {
			return nil, err
		}
		loads = append(loads, toolLoad{Name: name, Rate: r.Keyspaces[cell], CPU: cpu})
	}
	return loads, nil
}

// MeanRate returns the geometric mean of the rates, as a multiple of etcd's.
func (all toolLoads) MeanRate() float64 {
	return all.geometricMean(func(l toolLoad) float64 { return l.Rate.Ratio.Median })
}

// MeanCPU returns the geometric mean of the servers' CPU times, as a multiple of etcd's.
func (all toolLoads) MeanCPU() float64 {
	return all.geometricMean(func(l toolLoad) float64 { return l.CPU.Ratio.Median })
}

func (all toolLoads) geometricMean(figure func(toolLoad) float64) float64 {
	var logSum float64
	for _, l := range all {
		logSum += math.Log(figure(l))
	}
	return math.Exp(logSum / float64(len(all)))
}
