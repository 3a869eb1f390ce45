package ctxutil

import (
	"cmp"
	"math"
	"math/rand/v2"
	"time"
)

// Backoff yields pauses that grow exponentially from First to Most. A loop calls Next. Code that already stores its last pause or
// counts its failures calls After or At. A library for these few lines would add a module to every client.
type Backoff struct {
	First, Most time.Duration
	// Factor is the ratio of each pause to the one before. Default: 2.
	Factor float64
	// Jitter is the fraction by which Next and At may change a pause at random, in either direction. It keeps callers that have failed
	// together from coming back together.
	Jitter float64

	count int // calls of Next
}

// Next returns the next pause.
func (b *Backoff) Next() time.Duration {
	b.count++
	return b.At(b.count - 1)
}

// Reset makes Next start over.
func (b *Backoff) Reset() { b.count = 0 }

// At returns the pause that follows n others.
func (b Backoff) At(n int) time.Duration {
	pause := b.grow(b.First, n)
	return pause + time.Duration(float64(pause)*b.Jitter*(2*rand.Float64()-1))
}

// After returns the pause that follows a given one, or First if that is 0.
func (b Backoff) After(pause time.Duration) time.Duration {
	if pause == 0 {
		return b.First
	}
	return b.grow(pause, 1)
}

func (b Backoff) grow(pause time.Duration, steps int) time.Duration {
	growth := min(math.Pow(cmp.Or(b.Factor, 2), float64(steps)), math.MaxInt64)
	if grown := float64(pause) * growth; grown < float64(b.Most) {
		return time.Duration(grown)
	}
	return b.Most
}
