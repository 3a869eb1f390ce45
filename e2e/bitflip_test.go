package e2e

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
)

const damagedFill = 3 * mib // bytes of a shard

// damaged starts three nodes with some data, in tables or still in the log of the last one, which it leaves killed.
func damaged(t *testing.T, tables bool) (c *harness.Cluster, l *workload.Registers, victim int) {
	t.Helper()
	const shards = 4
	victim = 2
	c = harness.New(t, binaries(t), 3)
	for _, n := range c.Nodes {
		n.Args = append(n.Args, "--memtable", "4MiB")
	}
	c.StartAll()
	c.Init(workload.Splits(shards))
	db := c.DB(client.WithTimeout(20 * time.Second))
	l = newRegisters(t, db, shards, 6)
	stop := l.Run(1)
	for i := range shards {
		workload.Fill(t, db, i, damagedFill)
	}
	l.WaitWrites("to fill the cluster")
	stop()
	c.Kill(victim)
	if tables { // a start writes the log out
		c.Start(victim)
		c.WaitHealthy()
		c.Kill(victim)
	}
	return c, l, victim
}

// flip changes one bit of a file, at a part of its used length.
func flip(t *testing.T, path string, part float64) {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	used := len(bytes.TrimRight(b, "\x00")) // a recycled or preallocated log ends in zeroes
	at := int(part * float64(used))
	b[at] ^= 0x10
	if err := os.WriteFile(path, b, 0o644); err != nil {
		t.Fatal(err)
	}
	t.Logf("flipped a bit of byte %d of %d of %s", at, used, filepath.Base(path))
}

// large returns the files with a suffix in a node's directory that have at least so many bytes.
func large(t *testing.T, dir, suffix string, bytes int64) (paths []string) {
	t.Helper()
	if paths = filesOf(t, dir, suffix, bytes); len(paths) == 0 {
		t.Fatalf("no %s file of %d bytes in %s", suffix, bytes, dir)
	}
	return paths
}

// filesOf is large, where there may be none.
func filesOf(t *testing.T, dir, suffix string, bytes int64) (paths []string) {
	t.Helper()
	err := filepath.WalkDir(dir, func(path string, d os.DirEntry, err error) error {
		if err != nil || d.IsDir() || !strings.HasSuffix(path, suffix) {
			return err
		}
		if st, err := d.Info(); err == nil && st.Size() >= bytes {
			paths = append(paths, path)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return paths
}

// startDamaged starts a node whose files were damaged, and waits until it serves or has ended. A response alone says nothing: a
// node answers before it has loaded its replicas, and may meet the damage then.
func startDamaged(c *harness.Cluster, i int) (serves bool) {
	c.Launch(i)
	n := c.Nodes[i]
	c.Until("the damaged node serves or ends", func(ctx context.Context) error {
		if serves = n.Proc.Running(); !serves {
			return nil
		}
		st, err := c.Admin.At(n.Addr).NodeStatus(ctx)
		if err == nil && st.GetWaiting() != "" {
			err = errors.New(st.GetWaiting())
		}
		return err
	})
	return serves
}

// heal replaces what a damaged node has lost: all of it if the node ended, else the replicas that have stopped. It
// returns how many replicas that were.
func heal(t *testing.T, c *harness.Cluster, l *workload.Registers, victim int, id uint64) int {
	t.Helper()
	if n := c.Nodes[victim]; !n.Proc.Running() {
		code, _ := n.Proc.Wait(0)
		if code != 13 {
			t.Errorf("the damaged node ended with %d, want 13:\n%s", code, harness.Tail(n.LogPath, 10))
		}
		t.Logf("the node ended with %d: replaced as a whole", code)
		c.Wipe(victim)
		now := c.Join(victim)
		var moves []*sharddv1.JobSpec
		for _, s := range c.Shards() {
			moves = append(moves, harness.Move(s.GetShardId(), id, now))
		}
		c.Do(moves...)
		return len(moves)
	}
	var lost []uint64
	for _, s := range c.Shards() {
		c.Until("describe shard", func(ctx context.Context) error {
			d, err := c.Admin.DescribeShard(ctx, s.GetShardId())
			for _, r := range d.GetReplicas() {
				switch {
				case r.GetNodeId() != id:
				case r.GetError() != "": // no response says nothing about the replica
					return errors.New(r.GetError())
				case r.GetFaulted() != "":
					t.Logf("s%d/%d: %s", s.GetShardId(), r.GetReplicaId(), r.GetFaulted())
					lost = append(lost, s.GetShardId())
				}
			}
			return err
		})
	}
	l.WaitWrites("with damaged replicas")
	for _, s := range lost {
		c.Do(harness.Remove(s, id))
		c.Do(harness.Add(s, id))
	}
	return len(lost)
}

// leadFrom gives a node the leadership of all user shards, as far as its replicas can take it.
func leadFrom(t *testing.T, c *harness.Cluster, id uint64) {
	t.Helper()
	for _, s := range c.Shards() {
		if s.GetShardId() == 1 {
			continue
		}
		err := workload.Until(t.Context(), harness.WaitTimeout, func(ctx context.Context) error {
			_, err := c.Admin.TransferLeader(ctx, s.GetShardId(), id)
			if errors.Is(err, admin.ErrConflict) {
				t.Logf("s%d: %v", s.GetShardId(), err) // it has met the damage already
				return nil
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
}

// verifyOnce reads every replica to its end; what it says does not matter here.
func verifyOnce(t *testing.T, c *harness.Cluster) *sharddv1.Job {
	t.Helper()
	id, err := c.Begin(t.Context(), &sharddv1.JobSpec{Kind: admin.KindVerify, BytesPerSecond: 1 << 30})
	if err != nil {
		t.Fatal(err)
	}
	j, err := c.Await(t.Context(), id, 2*harness.WaitTimeout)
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("verify: %s, %q", j.GetState(), j.GetFindings())
	return j
}

func TestADamagedTableIsQuarantinedAndReplaced(t *testing.T) {
	parallel(t)
	c, l, victim := damaged(t, true)
	id := damagedID(t, c, victim)
	// Large values lie in files of their own, beside the tables of keys. The tables of the same size are those of the Raft
	// logs; a start that meets damage there may take a minute, so they are left to the long run.
	for _, values := range large(t, c.Nodes[victim].Dir, ".blob", 256<<10) {
		flip(t, values, 0.4)
	}
	if long() {
		for _, table := range large(t, c.Nodes[victim].Dir, ".sst", 256<<10) {
			flip(t, table, 0.4)
		}
	}
	startDamaged(c, victim)
	stop := l.Run(2)
	l.WaitWrites("with a damaged table")
	if c.Nodes[victim].Proc.Running() {
		leadFrom(t, c, id)
	}
	for i := range l.Shards { // an error for a while perhaps, until another replica leads; never a wrong value
		workload.CheckFill(t, l.DBs[0], i, damagedFill)
	}
	if c.Nodes[victim].Proc.Running() {
		if j := verifyOnce(t, c); j.GetState() == admin.JobDone && len(j.GetFindings()) == 0 {
			t.Errorf("verify found nothing wrong with a damaged table: %s", harness.Steps(j))
		}
	}
	if heal(t, c, l, victim, id) == 0 {
		t.Error("no replica was stopped for the damage")
	}
	stop()
	c.WaitHealthy()
	c.Verify()
	for i := range l.Shards {
		workload.CheckFill(t, l.DBs[0], i, damagedFill)
	}
	l.Judge(2)
}

func TestADamagedLogIsNeverBelieved(t *testing.T) {
	parallel(t)
	c, l, victim := damaged(t, false)
	id := damagedID(t, c, victim)
	for _, log := range large(t, c.Nodes[victim].Dir, ".wal", 4<<10) {
		flip(t, log, 0.3)
		flip(t, log, 0.9)
	}
	startDamaged(c, victim)
	stop := l.Run(2)
	l.WaitWrites("with a damaged log")
	if c.Nodes[victim].Proc.Running() {
		verifyOnce(t, c)
	}
	n := heal(t, c, l, victim, id)
	t.Logf("%d replicas replaced", n)
	stop()
	c.WaitHealthy()
	c.Verify()
	for i := range l.Shards {
		workload.CheckFill(t, l.DBs[0], i, damagedFill)
	}
	l.Judge(2)
}

// damagedID is the id of a node that does not run.
func damagedID(t *testing.T, c *harness.Cluster, i int) uint64 {
	t.Helper()
	var id uint64
	c.Until("id of the damaged node", func(ctx context.Context) error {
		nodes, err := c.Admin.ListNodes(ctx)
		if err != nil {
			return err
		}
		for _, n := range nodes {
			if n.GetAddress() == c.Nodes[i].Public() {
				id = n.GetNodeId()
				return nil
			}
		}
		return fmt.Errorf("no node at %s", c.Nodes[i].Public())
	})
	return id
}
