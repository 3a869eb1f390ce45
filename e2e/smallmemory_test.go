package e2e

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
)

// Hazard: a few hundred clients with large values took all the memory of a small container, and the kernel killed the node.
// Here they scan, read and write in every way that there is while a snapshot goes from one node to the other.
// The test runs alone because it saturates the CPU.
func TestNodesWithLittleMemoryLive(t *testing.T) {
	const values, size, conns = 96, 500 << 10, 12
	c := harness.New(t, binaries(t), 2)
	var groups []*harness.MemoryGroup
	for i := range c.Nodes {
		groups = append(groups, c.LimitMemory(i, 256<<20))
	}
	c.Start(0)
	c.InitOn(nil, 0)
	value := make([]byte, size)
	_, _ = rand.Read(value) // never fails
	key := func(i int) []byte { return fmt.Appendf(nil, "big/%03d", i%values) }
	db := c.DB()
	for i := range values {
		c.Until("put", func(ctx context.Context) error {
			_, err := db.All().Put(ctx, key(i), value)
			return err
		})
	}
	extra := c.Join(1)

	var done [6]atomic.Int64 // by kind of operation
	ctx, stop := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	for n := range conns {
		cc, err := grpc.NewClient("passthrough:///"+c.Nodes[0].Addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			t.Fatal(err)
		}
		defer cc.Close()
		kv, own := pb.NewKVServiceClient(cc), db
		if n%4 == 0 {
			own = c.DB()
		}
		for kind := range done {
			wg.Go(func() {
				for i := n; ctx.Err() == nil; i++ {
					if err := largeOperation(ctx, kind, kv, own, key(i), value); err == nil {
						done[kind].Add(1)
					}
				}
			})
		}
	}
	snapshot := harness.Add(c.Shards()[1].GetShardId(), extra) // the first one is the system's own
	snapshot.Learner = true
	c.Do(snapshot)
	c.Until("all kinds of operations are served", func(context.Context) error {
		for kind := range done {
			if done[kind].Load() < 3 {
				return fmt.Errorf("%d of kind %d", done[kind].Load(), kind)
			}
		}
		return nil
	})
	stop()
	wg.Wait()
	for i, g := range groups {
		t.Logf("node %d: %d MiB after the load", i, g.Anonymous()>>20)
		if g.Killed() > 0 || !c.Nodes[i].Proc.Running() {
			t.Errorf("node %d was killed %d times for want of memory", i, g.Killed())
		}
	}
	c.WaitHealthy()
}

// largeOperation is one of all that move much at once, by single calls and by the client's streams.
func largeOperation(ctx context.Context, kind int, kv pb.KVServiceClient, db *client.DB, key, value []byte) (err error) {
	switch kind {
	case 0:
		_, err = kv.Get(ctx, &pb.GetRequest{Key: key})
	case 1:
		_, err = kv.Scan(ctx, &pb.ScanRequest{Start: key})
	case 2:
		_, err = kv.Put(ctx, &pb.PutRequest{Key: key, Value: value})
	case 3:
		_, err = db.All().Get(ctx, key)
	case 4:
		_, err = db.All().Put(ctx, key, value)
	case 5:
		rows := 0
		for _, e := range db.All().Scan(ctx, client.Limit(10)) {
			err = errors.Join(err, e)
			rows++
		}
		if rows == 0 && err == nil {
			err = errors.New("no rows")
		}
	}
	return err
}
