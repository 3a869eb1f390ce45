package jobs

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
)

func TestADeposedLeaderCannotTakeAJobBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBench(t)
		next := b.stoppedRunner(5)
		j := b.start(next, placement.JobSpec{Kind: placement.JobMove, Shard: 2, From: 1, To: 4})
		b.setAlive(false, 4) // the job waits
		b.background(next.Run)
		time.Sleep(time.Second)
		b.background(b.stoppedRunner(4).Run)
		for range 100 {
			time.Sleep(50 * time.Millisecond)
			if got := b.stored(j.ID); got.Owner != 5 {
				t.Fatalf("the job belongs to term %d", got.Owner)
			}
		}
		old := b.stored(j.ID)
		old.Owner = 4
		if err := b.dir.PutJob(t.Context(), old); !errors.Is(err, placement.ErrStale) {
			t.Errorf("saving the latest record under an earlier term: %v", err)
		}
	})
}

func TestANewLeaderKeepsWhatTheOldLeaderHasSavedLast(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBench(t)
		b.fakeCluster.mu.verify = func(context.Context, base.ShardID, func(placement.VerifyProgress)) ([]string, error) { return nil, nil }
		r := b.stoppedRunner(5)
		read := b.start(r, placement.JobSpec{Kind: placement.JobVerify})
		late := read.Clone()
		late.Owner = 4
		late.AddFinding("s2 differs")
		if err := b.dir.PutJob(t.Context(), late); err != nil {
			t.Fatal(err)
		}
		var wg sync.WaitGroup
		r.adopt(t.Context(), &wg, 5, read)
		wg.Wait()
		if got := b.stored(read.ID); got.Owner != 5 || got.State != placement.JobDone || len(got.Findings) != 1 {
			t.Errorf("the job is %s in term %d, with the findings %q", got.State, got.Owner, got.Findings)
		}
	})
}

func TestADeposedDriverCannotCancelAJob(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBench(t)
		j := b.start(b.stoppedRunner(5), placement.JobSpec{Kind: placement.JobMove, Shard: 2, From: 1, To: 4})
		old, oldErr := b.dir.TakeDriverToken(t.Context(), 4)
		next, nextErr := b.dir.TakeDriverToken(t.Context(), 5)
		if err := errors.Join(oldErr, nextErr); err != nil {
			t.Fatal(err)
		}
		err := b.dir.CancelDriverJob(t.Context(), old, j.ID)
		if got := b.stored(j.ID); !errors.Is(err, placement.ErrStale) || got.State != placement.JobRunning {
			t.Errorf("with the old token, the job is %s: %v", got.State, err)
		}
		err = b.dir.CancelDriverJob(t.Context(), next, j.ID)
		if got := b.stored(j.ID); err != nil || got.State != placement.JobCancelling {
			t.Errorf("with the current token, the job is %s: %v", got.State, err)
		}
	})
}

func TestANewLeaderRemembersWhichShardsWereNotCompared(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBench(t)
		proceed := make(chan struct{})
		b.fakeCluster.mu.verify = func(ctx context.Context, id base.ShardID, _ func(placement.VerifyProgress)) ([]string, error) {
			if id == 2 {
				return nil, errors.New("n3 is down")
			}
			select {
			case <-proceed:
			case <-ctx.Done():
			}
			return nil, ctx.Err()
		}
		old := b.stoppedRunner(4)
		j := b.start(old, placement.JobSpec{Kind: placement.JobVerify})
		stop := b.background(old.Run)
		time.Sleep(5 * time.Second)
		stop()
		close(proceed)
		b.background(b.stoppedRunner(5).Run)
		got := b.await(j.ID, placement.JobFailed)
		if len(got.Findings) > 0 || !strings.Contains(got.Error, "1 of 4 shards could not be compared fully (s2: n3 is down)") {
			t.Errorf("findings %q, error %q", got.Findings, got.Error)
		}
	})
}
