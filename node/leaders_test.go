package node

import (
	"context"
	"fmt"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

const lowDiskShards = 9

// startWithDiskLow starts three nodes with a placement driver, whose disks are low below 1 GiB.
func startWithDiskLow(t *testing.T) (ps []*proc) {
	for i := range 3 {
		p := newProc(t, fmt.Sprint("p", i))
		p.tune = func(c *Config) { c.Settings.NoBalance, c.Settings.LowSpaceBytes = false, 1<<30 }
		p.Disk().SetFree(1 << 40)
		ps = append(ps, p.start())
	}
	initAll(t, ps[0], ps, lowDiskShards)
	settled(t, ps[0], lowDiskShards)
	return ps
}

// putToEachShard leaves each put too little time to outlast a refusal.
func (p *proc) putToEachShard(ctx context.Context) error {
	for i := range lowDiskShards {
		ctx, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
		_, err := p.kv().Put(ctx, &pb.PutRequest{Key: fmt.Appendf(nil, "k%03d", i), Value: []byte("v")})
		cancel()
		if err != nil {
			return err
		}
	}
	return nil
}

func TestPutsSucceedWhileAnyVoterHasDiskSpace(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startWithDiskLow(t)
		try := func(what string, free ...uint64) {
			for i, p := range ps {
				p.Disk().SetFree(free[i])
			}
			began := time.Now()
			var lastFailure time.Duration
			for ; time.Since(began) < 30*time.Second; time.Sleep(500 * time.Millisecond) {
				err := ps[0].putToEachShard(t.Context())
				if err != nil {
					lastFailure = time.Since(began)
				}
				if lastFailure >= 10*time.Second {
					t.Fatalf("%s: after %s: %v", what, lastFailure, err)
				}
			}
			t.Logf("%s: no put has failed after %s", what, lastFailure)
		}
		const low, ample = 900 << 20, 1 << 40
		try("one low disk", low, ample, ample)
		try("two low disks", low, low, ample)
		try("two other low disks", ample, low, low)
		spec := &pb.JobSpec{Kind: "drain", FromNode: uint64(ps[1].store())}
		ps[0].job(spec)
		try("space only on a drained node", low, ample, low)
	})
}

func TestANewNodeRelievesAllFullOnes(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startWithDiskLow(t)
		for _, p := range ps {
			p.Disk().SetFree(900 << 20)
		}
		time.Sleep(5 * time.Second)
		if ps[0].putToEachShard(t.Context()) == nil {
			t.Fatal("nodes with low disks accept puts")
		}
		fresh := newProc(t, "fresh")
		fresh.tune, fresh.join = ps[0].tune, addrs(ps)
		// That is inside the margin above disk-low, which an explicit setting does not keep free on so small a disk.
		fresh.Disk().SetCapacity(2 << 30)
		fresh.Disk().SetFree(1800 << 20)
		fresh.start()
		eventually(t, "each full node has given up its share", func(context.Context) error {
			for _, p := range ps {
				if replicas := p.member().store.Census().Replicas; replicas > lowDiskShards-1 {
					return fmt.Errorf("%s has %d replicas", p.name, replicas)
				}
			}
			return nil
		})
		eventually(t, "all shards accept puts", ps[0].putToEachShard)
	})
}
