package main

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
	"time"
)

// stat is a figure over repeats.
type stat struct {
	Median float64 `json:"median"`
	Min    float64 `json:"min"`
	Max    float64 `json:"max"`
}

func statOf(v []float64) stat {
	if len(v) == 0 {
		return stat{}
	}
	v = slices.Sorted(slices.Values(v))
	return stat{Median: (v[len(v)/2] + v[(len(v)-1)/2]) / 2, Min: v[0], Max: v[len(v)-1]}
}

func median(v []float64) float64 { return statOf(v).Median }

// values returns one figure of each repeat.
func values[T any](repeats []T, get func(T) float64) (out []float64) {
	for _, r := range repeats {
		out = append(out, get(r))
	}
	return out
}

// total adds up one figure of all repeats.
func total[T any](repeats []T, get func(T) float64) (sum float64) {
	for _, r := range repeats {
		sum += get(r)
	}
	return sum
}

// ratioOf returns the ratio of two medians, with the least and the largest ratio of a single repeat.
func ratioOf(own, base []float64) stat {
	var pairs []float64
	for i, b := range base {
		if b > 0 {
			pairs = append(pairs, own[i]/b)
		}
	}
	out := statOf(pairs)
	out.Median = median(own) / median(base)
	return out
}

// spread prints a ratio with its least and largest, or a dash if there is none.
func (s stat) spread() string {
	if s.Median == 0 {
		return "-"
	}
	return fmt.Sprintf("%.2f (%.2f-%.2f)", s.Median, s.Min, s.Max)
}

// samples holds the turns of one side.
type samples struct{ latencies []time.Duration }

// turn calls op from so many goroutines for a time, each at least once, and returns the rate of this turn.
func (t *samples) turn(clients int, d time.Duration, op func(client int) error) (float64, error) {
	began, before := time.Now(), len(t.latencies)
	errs, latencies := make([]error, clients), make([][]time.Duration, clients)
	var wg sync.WaitGroup
	for c := range clients {
		wg.Go(func() {
			for from := time.Now(); (from.Sub(began) < d || latencies[c] == nil) && errs[c] == nil; from = time.Now() {
				errs[c] = op(c)
				latencies[c] = append(latencies[c], time.Since(from))
			}
		})
	}
	wg.Wait()
	took := time.Since(began)
	t.latencies = append(t.latencies, slices.Concat(latencies...)...)
	return float64(len(t.latencies)-before) / took.Seconds(), cmp.Or(errs...)
}

func (t *samples) percentile(p int) time.Duration {
	slices.Sort(t.latencies)
	return t.latencies[len(t.latencies)*p/100].Round(time.Microsecond)
}
