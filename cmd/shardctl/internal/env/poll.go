package env

import (
	"context"
	"fmt"
	"time"

	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/ctxutil"
)

// Commands that follow long work poll for its state. If a node stops responding or the meta shard changes its leader, they retry
// for at most MaxSilence.
const (
	PollInterval = 250 * time.Millisecond
	PollTimeout  = 10 * time.Second // for one request, over all endpoints
	MaxSilence   = time.Minute
)

// Poll calls get every PollInterval and then show, until show reports that the work has ended. If the call has failed, show gets
// a text that says for how long no node has responded, and must ignore r. Poll fails if ctx ends, if an error is not retryable, or
// if no node responds for MaxSilence.
func Poll[R any](ctx context.Context, get func(context.Context) (R, error), show func(r R, trouble string) (ended bool, _ error)) error {
	for answered := time.Now(); ctx.Err() == nil; ctxutil.Sleep(ctx, PollInterval) {
		one, cancel := context.WithTimeout(ctx, PollTimeout)
		r, err := get(one)
		cancel()
		trouble := ""
		switch {
		case err == nil:
			answered = time.Now()
		case ctx.Err() != nil:
			return ctx.Err()
		case !Retryable(err), time.Since(answered) > MaxSilence:
			return err
		default:
			trouble = fmt.Sprintf("no answer for %s, asking again", render.Clock(time.Since(answered)))
		}
		ended, err := show(r, trouble)
		if ended || err != nil {
			return err
		}
	}
	return ctx.Err()
}
