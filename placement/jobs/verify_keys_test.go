package jobs

import (
	"context"
	"slices"
	"sync"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
)

func TestAVerifyFollowsKeysThatMoveToAnotherShard(t *testing.T) {
	damaged := base.UserKey([]byte("m")) // in s3 at first
	for name, change := range map[string]func(context.Context, *fakeCluster) error{
		"split": func(ctx context.Context, c *fakeCluster) error {
			d, err := c.Find(ctx, damaged)
			if err != nil {
				return err
			}
			return c.Split(ctx, SplitCommand{Desc: d, Keys: [][]byte{base.UserKey([]byte("h")), base.UserKey([]byte("k"))}})
		},
		"merge": func(ctx context.Context, c *fakeCluster) error { return c.Merge(ctx, 2, 3, func(string) {}) },
	} {
		t.Run(name, func(t *testing.T) {
			b := newBench(t)
			var once sync.Once
			b.fakeCluster.mu.verify = func(ctx context.Context, id base.ShardID, _ func(placement.VerifyProgress)) ([]string, error) {
				if id == 3 {
					once.Do(func() {
						if err := change(ctx, b.fakeCluster); err != nil {
							t.Error(err)
						}
					})
				}
				s, err := b.Shard(ctx, id)
				if err == nil && s.Desc.Contains(damaged) {
					return []string{"m differs"}, nil
				}
				return nil, err
			}
			r, _ := b.runner(4)
			j := b.await(b.start(r, placement.JobSpec{Kind: placement.JobVerify}).ID, placement.JobDone)
			if !slices.Equal(j.Findings, []string{"m differs"}) {
				t.Errorf("findings %q", j.Findings)
			}
		})
	}
}
