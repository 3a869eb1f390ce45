package quota

import (
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/shardd/shardd/internal/clock"
)

// requestRate is the token bucket of an account's requests. It holds the requests of one second. Its locks cost a frame about 130 ns,
// where a single get takes several µs (go test ./internal/quota -run NONE -bench Frame).
type requestRate struct {
	clock clock.Clock

	mu     sync.Mutex // makes several calls of the bucket one step, and keeps their times in order
	bucket *rate.Limiter
}

// lock takes r.mu, and returns the time for calls of the bucket. A changed limit begins with a full bucket, so raising it helps at once.
func (r *requestRate) lock(limit int64) time.Time {
	r.mu.Lock()
	now := time.Unix(0, int64(r.clock.Boot()))
	if r.bucket == nil || r.bucket.Burst() != int(limit) {
		r.bucket = rate.NewLimiter(rate.Limit(limit), int(limit))
	}
	return now
}

// take takes up to n tokens. It also returns the time after which the bucket will have had the others.
func (r *requestRate) take(n int, limit int64) (got int, pause time.Duration) {
	now := r.lock(limit)
	defer r.mu.Unlock()
	if r.bucket.AllowN(now, n) {
		return n, 0
	}
	tokens := r.bucket.TokensAt(now)
	got = max(int(tokens), 0)
	r.bucket.ReserveN(now, got)
	return got, time.Duration((float64(n) - tokens) / float64(limit) * float64(time.Second))
}

// charge takes n tokens even if the bucket lacks them. A negative n gives tokens back.
func (r *requestRate) charge(n int, limit int64) {
	now := r.lock(limit)
	defer r.mu.Unlock()
	r.bucket.SetBurstAt(now, max(n, int(limit))) // the bucket refuses more than its size
	r.bucket.ReserveN(now, n)
	r.bucket.SetBurstAt(now, int(limit))
}

// left returns the tokens in the bucket, which are negative while it is overdrawn.
func (r *requestRate) left(limit int64) float64 {
	now := r.lock(limit)
	defer r.mu.Unlock()
	return r.bucket.TokensAt(now)
}
