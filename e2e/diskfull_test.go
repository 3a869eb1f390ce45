package e2e

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/test/testutil"
)

// Disks fill up: first that of one node, which hands its leaderships over and at last takes no appends any more, then
// all of them, when writes are refused by name while reads and deletes go on. With the space everything comes back.
func TestFullDisksRefuseWritesAndRecover(t *testing.T) {
	parallel(t)
	const disk, low, critical = 192 * mib, 64 * mib, 24 * mib
	const shards = 4
	c := harness.New(t, binaries(t), 3)
	var disks []*harness.Disk
	for i, n := range c.Nodes {
		disks = append(disks, c.PutOnDisk(i, disk))
		n.Args = append(n.Args, "--disk-low", "64MiB", "--disk-critical", "24MiB", "--disk-reserve", "8MiB",
			"--memtable", "4MiB", "--cache", "8MiB")
	}
	c.StartAll()
	c.Init(workload.Splits(shards))
	db := c.DB(client.WithTimeout(20 * time.Second))
	l := newRegisters(t, db, shards, 4)
	stop := l.Run(1)
	l.WaitWrites("with room")
	level := func(i int, want string) {
		t.Helper()
		c.Until(fmt.Sprintf("disk of node %d is %s", i, want), func(context.Context) error {
			if got := c.Info(i).GetDiskLevel(); got != want {
				return fmt.Errorf("it is %s with %d bytes free, %d as reported", got, disks[i].Free(),
					c.Info(i).GetDiskFreeBytes())
			}
			return nil
		})
	}

	disks[2].Fill((low + critical) / 2)
	level(2, "low")
	c.Until("leaderships have left the node that is short of space", func(context.Context) error {
		if n := c.Info(2).GetLeaders(); n > 0 {
			return fmt.Errorf("it leads %d shards", n)
		}
		return nil
	})
	l.WaitWrites("with one disk short of space")

	disks[2].Fill(critical / 2)
	level(2, "critical")
	l.WaitWrites("with one disk full")
	stop()

	key := func(i int) []byte { return fmt.Appendf(nil, "%02d/space", i) }
	for i := range shards {
		if _, err := db.All().Put(t.Context(), key(i), []byte("v")); err != nil {
			t.Fatal(err)
		}
	}
	disks[0].Fill((low + critical) / 2)
	disks[1].Fill((low + critical) / 2)
	level(0, "low")
	level(1, "low")
	for i := range shards {
		c.Until("a write is refused for want of space", func(ctx context.Context) error {
			ctx, cancel := context.WithTimeout(ctx, time.Second)
			defer cancel()
			_, err := db.All().Put(ctx, key(i), []byte("more"))
			if !errors.Is(err, client.ErrDiskFull) {
				return fmt.Errorf("a write gave %v", err)
			}
			return nil
		})
		if v, err := db.All().Get(t.Context(), key(i)); err != nil {
			t.Errorf("a read gave %q, %v", v.Bytes, err)
		}
		if err := db.All().Delete(t.Context(), key(i)); err != nil {
			t.Errorf("a delete gave %v", err)
		}
	}

	// Not a byte left, and a crash: the reserve lets the node come up again.
	disks[2].Fill(0)
	c.Kill(2)
	disks[2].Fill(0)
	c.Start(2)

	for i, d := range disks {
		d.Empty()
		level(i, "ok")
	}
	c.WaitHealthy()
	stop = l.Run(2)
	l.WaitWrites("with room again")
	stop()
	c.Verify()
	l.Judge(2)
}

// Two disks of three fill up to the last byte that a node may use, and stay full while all nodes restart: every shard is
// read and deletes are taken all the time, writes are refused at once and name the nodes, and space ends it by itself.
func TestTwoFullDisksOfThreeServeReadsAndDeletes(t *testing.T) {
	parallel(t)
	const disk, critical = 128 * mib, 24 * mib
	const shards = 4
	c := harness.New(t, binaries(t), 3)
	var disks []*harness.Disk
	for i, n := range c.Nodes {
		disks = append(disks, c.PutOnDisk(i, disk))
		n.Args = append(n.Args, "--disk-low", "48MiB", "--disk-critical", "24MiB", "--disk-reserve", "8MiB",
			"--memtable", "4MiB", "--cache", "8MiB")
	}
	c.StartAll()
	c.Init(workload.Splits(shards))
	db := c.DB(client.WithTimeout(20 * time.Second))
	key := func(i int, name string) []byte { return fmt.Appendf(nil, "%02d/%s", i, name) }
	for i := range shards {
		for _, name := range []string{"kept", "first", "second", "third"} {
			if _, err := db.All().Put(t.Context(), key(i, name), []byte(name)); err != nil {
				t.Fatal(err)
			}
		}
	}
	ids := []uint64{c.Info(0).GetNodeId(), c.Info(1).GetNodeId()}
	full := fmt.Sprintf("the disks of n%d and n%d are full", min(ids[0], ids[1]), max(ids[0], ids[1]))
	served := func(gone string) {
		t.Helper()
		for i := range shards {
			c.Until("a write is refused at once", func(ctx context.Context) error {
				start := time.Now()
				_, err := db.All().Put(ctx, key(i, "more"), []byte("more"))
				if took := time.Since(start); !errors.Is(err, client.ErrDiskFull) || took > 5*time.Second {
					return fmt.Errorf("a write gave %v after %s", err, took)
				}
				if !strings.Contains(err.Error(), full) {
					return fmt.Errorf("%v does not say that %s", err, full)
				}
				return nil
			})
			if v, err := db.All().Get(t.Context(), key(i, "kept")); err != nil || string(v.Bytes) != "kept" {
				t.Errorf("a read gave %q, %v", v.Bytes, err)
			}
			if err := db.All().Delete(t.Context(), key(i, gone)); err != nil {
				t.Errorf("a delete gave %v", err)
			}
		}
	}
	disks[0].Fill(critical / 2)
	disks[1].Fill(critical / 2)
	served("first")
	for i := range c.Nodes { // one after the other, with not a byte left
		c.Kill(i)
		if i < 2 {
			disks[i].Fill(0)
		}
		c.Start(i)
	}
	served("second")
	for i := range c.Nodes { // all at once, now without a reserve
		c.Kill(i)
	}
	c.StartAll()
	served("third")

	disks[0].Empty()
	disks[1].Empty()
	for i := range shards {
		c.Until("writes with room again", func(ctx context.Context) error {
			_, err := db.All().Put(ctx, key(i, "more"), []byte("more"))
			return err
		})
	}
	c.WaitHealthy()
	c.Verify()
}

// With default settings, a load at full speed is refused before a write to the disk fails.
func TestASmallVolumeHoldsMostlyRows(t *testing.T) {
	const valueBytes, writers = 64 << 10, 32
	c := harness.New(t, binaries(t), 1)
	disk := c.PutOnDisk(0, 1024*mib)
	c.StartAll()
	c.Init(workload.Splits(4))
	rows := c.DB().All()
	key := func(i int64) []byte { return fmt.Appendf(nil, "%02d/%06d", i%4, i) }
	var keys atomic.Int64
	var wg sync.WaitGroup
	for w := range writers {
		wg.Go(func() {
			value, noise := make([]byte, valueBytes), rand.NewChaCha8([32]byte{byte(w)})
			var err error
			for err == nil {
				_, _ = noise.Read(value) // it never fails
				_, err = rows.Put(t.Context(), key(keys.Add(1)), value)
			}
			if !errors.Is(err, client.ErrDiskFull) || !strings.Contains(err.Error(), "disk-low is") {
				t.Errorf("the load ends with: %v", err)
			}
		})
	}
	wg.Wait()
	taken := (keys.Load() - writers) * valueBytes
	t.Logf("the node took %d MB of rows, and %d MiB are free", taken/1e6, disk.Free()/mib)
	if taken < 400e6 {
		t.Error("want at least 400 MB")
	}

	c.Kill(0)
	c.Start(0)
	for i := range keys.Load() {
		if i%5 != 0 { // every file keeps live rows, which the node has to copy
			testutil.Must(t, rows.Delete(t.Context(), key(i)))
		}
	}
	c.MustCtl("nodes", "reclaim")
	c.Until("the space returns, and puts succeed", func(ctx context.Context) error {
		if free := disk.Free(); free < 512*mib {
			return fmt.Errorf("%d MiB are free", free/mib)
		}
		_, err := rows.Put(ctx, key(0), []byte("v"))
		return err
	})
	if strings.Contains(testutil.ReadFile(t, c.Nodes[0].LogPath), syscall.ENOSPC.Error()) {
		t.Error("a write has found the disk full")
	}
}
