package router

import (
	"cmp"
	"math/rand/v2"
	"time"
)

// backoff yields pauses that grow exponentially. A library for these few lines would add a module to every client.
type backoff struct {
	least, most time.Duration
	factor      float64 // by which each pause exceeds the one before
	jitter      float64 // each pause differs at random by up to this fraction, in either direction

	pause time.Duration // the next one, without jitter; 0 stands for least
}

func (b *backoff) next() time.Duration {
	d := float64(cmp.Or(b.pause, b.least))
	if b.pause = b.most; d*b.factor < float64(b.most) {
		b.pause = time.Duration(d * b.factor)
	}
	return time.Duration(d * (1 + b.jitter*(2*rand.Float64()-1)))
}

func (b *backoff) reset() { b.pause = 0 }
