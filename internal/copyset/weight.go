package copyset

import (
	"math"
	"slices"
)

// Weight is the share of replicas that a store should hold, compared with a store of the median capacity. The zero value is
// the weight of that store.
//
// A weight has only a few values, so that disks of about the same size get the same weight. The largest is 4, because a
// store also does the writes of all its replicas, and a larger disk seldom comes with as much more CPU.
type Weight int8

const (
	minWeight Weight = -8
	maxWeight Weight = 4
	// Unit is the fill that one replica adds to a store of the median capacity.
	Unit = 24
)

// cost returns the fill that one replica adds to the store. All costs are even numbers.
func (w Weight) cost() int {
	// The shares are 1/16, 1/12, 1/8, 1/6, 1/4, 1/3, 1/2, 2/3, 1, 1.5, 2, 3 and 4.
	return [...]int{384, 288, 192, 144, 96, 72, 48, 36, Unit, 16, 12, 8, 6}[w-minWeight]
}

// Share returns the weight as a multiple of the median store's.
func (w Weight) Share() float64 { return Unit / float64(w.cost()) }

// Scale converts the bytes on a store to the bytes that fill the median store equally.
func (w Weight) Scale(bytes int64) int64 { return bytes * int64(w.cost()) / Unit }

// Last returns the fill of a store with n replicas at the middle of its last replica. Next returns the fill at the middle of
// the next replica that it would get. A move from a to b evens the stores out exactly if a's Last is above b's Next: it then
// reduces the sum of n*n/share over all stores. For equal weights this means that a has at least two replicas more than b.
func (w Weight) Last(n int) int { return (2*n - 1) * w.cost() / 2 }

// Next is described with Last.
func (w Weight) Next(n int) int { return w.Last(n + 1) }

// Spread converts the highest Last and the lowest Next of some stores to a number of replicas on the median store. For equal
// weights it is the difference between the largest and the smallest count.
func Spread(last, next int) int { return max(0, int(math.Ceil(float64(last-next)/Unit))+1) }

// Weigh returns the weights of stores with the given capacities. A capacity of 0 is unknown, and gets the median's weight.
func Weigh(capacities []uint64) []Weight {
	weights := make([]Weight, len(capacities))
	known := slices.DeleteFunc(slices.Clone(capacities), func(c uint64) bool { return c == 0 })
	if len(known) == 0 {
		return weights
	}
	slices.Sort(known)
	median := float64(known[(len(known)-1)/2])
	for i, c := range capacities {
		if c == 0 {
			continue
		}
		// The nearest weight wins. The border between two weights is their geometric mean.
		ratio, w := float64(c)/median, minWeight
		for w < maxWeight && ratio*ratio > w.Share()*(w+1).Share() {
			w++
		}
		weights[i] = w
	}
	return weights
}
