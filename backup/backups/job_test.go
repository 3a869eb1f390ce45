package backups

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/placement"
)

// silentMeta is a meta shard that never responds.
type silentMeta struct{ placement.KV }

func (silentMeta) Get(ctx context.Context, _ []byte) ([]byte, uint64, error) {
	<-ctx.Done()
	return nil, 0, ctx.Err()
}

func TestAJobThatRecordsItsEndDoesNotDelayAStop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &Service{cfg: Config{Meta: silentMeta{}, Logger: slog.New(slog.DiscardHandler)}}
		j := newJob(s, &pb.BackupJob{Spec: &pb.BackupSpec{}, Progress: &pb.BackupProgress{}})
		service, stop := context.WithTimeout(t.Context(), time.Second)
		defer stop()
		began := time.Now()
		if err := j.end(t.Context(), service, cancelled, nil); err == nil || time.Since(began) != time.Second {
			t.Errorf("the job has returned %v after %s, want an error after 1s", err, time.Since(began))
		}
	})
}
