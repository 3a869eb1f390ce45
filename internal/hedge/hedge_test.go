package hedge

import (
	"context"
	"errors"
	"maps"
	"testing"
	"testing/synctest"
	"time"
)

func TestSlowAndFailedServersArePassedOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began, winner := time.Now(), -1
		started, pending := Call(t.Context(), 5, time.Second, nil, func(ctx context.Context, server int) (int, error) {
			switch server {
			case 0, 1:
				<-ctx.Done()
				return 0, ctx.Err()
			case 2:
				return 0, errors.New("down")
			}
			return server, nil
		}, func(_, r int, err error) bool {
			winner = r
			return err == nil
		})
		if winner != 3 || started != 4 || !maps.Equal(pending, map[int]bool{0: true, 1: true}) || time.Since(began) != 3*time.Second {
			t.Errorf("server %d won after %s; %d started, pending %v", winner, time.Since(began), started, pending)
		}
	})
}
