package workload

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
)

// Patience is how long a condition may take that should hold within seconds: tests assert what happens, not how fast.
const Patience = 90 * time.Second

// Until repeats try, each for at most 5 s, until it succeeds, patience is over or ctx ends; it returns try's last
// error.
func Until(ctx context.Context, patience time.Duration, try func(ctx context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	var last error
	for {
		one, stop := context.WithTimeout(ctx, 5*time.Second)
		err := try(one)
		stop()
		if err == nil {
			return nil
		}
		if ctx.Err() == nil || last == nil {
			last = err
		}
		if !ctxutil.Sleep(ctx, 50*time.Millisecond) {
			return fmt.Errorf("not within %s: %w", patience, last)
		}
	}
}

// mustUntil repeats try until it succeeds; the test fails after Patience.
func mustUntil(t testing.TB, what string, try func(ctx context.Context) error) {
	t.Helper()
	if err := Until(t.Context(), Patience, try); err != nil {
		t.Fatalf("%s: %v", what, err)
	}
}
