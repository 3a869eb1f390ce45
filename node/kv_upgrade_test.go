package node

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/test/testutil"
)

// Locks enter no log, so they work at once. The new steps wait until every replica can apply them.
func TestLocksGroupsAndIndexesDuringAnUpgrade(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c, upgrade := newArchiveStorage(t).startAtVersion8(t, "p")
		p, ctx := c.procs[0], testContext(t)
		splitByJob(p, "m")
		indexed := client.NewBatch().PutStamped([]byte("log/"), nil).IndexStamped([]byte("z"))
		if _, err := c.db.All().Batch(ctx, indexed); !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), "finish the upgrade") {
			t.Errorf("an index before the upgrade: %v", err)
		}
		var wg sync.WaitGroup
		for i := range 8 {
			wg.Go(func() {
				err := c.db.Update(ctx, func(tx *client.Txn) error {
					_, err := tx.Lock(fmt.Append(nil, "k", i%4))
					time.Sleep(time.Millisecond)
					return errors.Join(err, tx.Put(fmt.Append(nil, "k", i%4), nil), tx.Add([]byte("total"), 1))
				})
				add := &pb.BatchStep{Step: &pb.BatchStep_Modify{Modify: &pb.ModifyStep{Key: []byte("total"), Operation: &pb.ModifyStep_Add{Add: 1}}}}
				_, other := p.kv().Batch(ctx, &pb.BatchRequest{Steps: []*pb.BatchStep{putStep(fmt.Sprint("b", i), ""), add}, RequestId: "1"})
				if err := errors.Join(err, other); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		upgrade()
		testutil.Result(c.db.All().Batch(testContext(t), indexed.IfValue([]byte("total"), []byte("16"))))(t)
	})
}
