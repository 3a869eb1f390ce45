package harness

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

// Churn disturbs a keyspace in the background. In each round it
//
//  1. splits the keyspace at one of its rows,
//  2. moves a replica of one of its shards to another node,
//  3. kills a node, and starts it again once the other nodes lead all shards.
//
// The first round and every second one after it kill the node that runs the keyspace's sequencer. The others kill a random node.
// A step that fails makes the test fail, so the counts are of faults that really happened.
type Churn struct {
	t        testing.TB
	c        *Cluster // a copy of the test's cluster that may be used in the background
	db       *client.DB
	keyspace string
	calm     time.Duration
	random   *rand.Rand

	stopping context.Context
	stop     context.CancelFunc
	done     chan struct{}
	rounds   atomic.Int64
	faults   Faults // belongs to the goroutine until done is closed
}

// Faults counts what a Churn has done.
type Faults struct{ Splits, Moves, Kills, SequencerKills int }

// StartChurn starts a Churn that waits for the time calm before each step. It reads the rows of the keyspace through db. If
// passwords hide them, db is nil, and the Churn splits nothing. The cluster needs at least four nodes. Until Stop returns,
// the test must not start or stop nodes, or ask which of them run.
func (c *Cluster) StartChurn(db *client.DB, keyspace string, calm time.Duration) *Churn {
	background := *c
	background.t = backgroundTest{c.t}
	ch := &Churn{t: c.t, c: &background, db: db, keyspace: keyspace, calm: calm, random: rand.New(rand.NewPCG(1, 1)),
		done: make(chan struct{})}
	ch.stopping, ch.stop = context.WithCancel(c.t.Context())
	go ch.run()
	c.t.Cleanup(func() { <-ch.done })
	return ch
}

// SplitKeyspace splits a keyspace n times, at rows that it picks as a Churn does.
func (c *Cluster) SplitKeyspace(db *client.DB, keyspace string, n int) {
	c.t.Helper()
	ch := &Churn{t: c.t, c: c, db: db, keyspace: keyspace, random: rand.New(rand.NewPCG(2, 2))}
	for range n {
		ch.split()
	}
}

// Rounds returns the number of complete rounds. It ends the test if the Churn has failed.
func (ch *Churn) Rounds() int {
	ch.t.Helper()
	select {
	case <-ch.done:
		if ch.stopping.Err() == nil {
			ch.t.FailNow()
		}
	default:
	}
	return int(ch.rounds.Load())
}

// During calls work again and again, until a whole round has begun and ended meanwhile.
func (ch *Churn) During(work func()) {
	ch.t.Helper()
	for end := ch.Rounds() + 2; ch.Rounds() < end; {
		work()
	}
}

// Stop lets the current round finish, and returns the counts. All nodes run afterwards.
func (ch *Churn) Stop() Faults {
	ch.t.Helper()
	ch.stop()
	<-ch.done
	if ch.t.Failed() {
		ch.t.FailNow()
	}
	return ch.faults
}

func (ch *Churn) run() {
	defer close(ch.done)
	for ch.stopping.Err() == nil {
		for _, step := range []func(){ch.split, ch.move, ch.kill} {
			ctxutil.Sleep(ch.stopping, ch.calm)
			step()
		}
		ch.rounds.Add(1)
	}
}

// split picks a table of the keyspace first and then a row, so that small tables such as the head are split off too.
func (ch *Churn) split() {
	if ch.db == nil {
		return
	}
	prefix := base.KeyspacePrefix(ch.keyspace)
	shards := ch.shards()
	var tables [][][]byte
	ch.c.Until("list the rows of the keyspace", func(ctx context.Context) error {
		tables = nil
		var table []byte
		for row, err := range ch.db.Prefix(prefix).Scan(ctx, client.KeysOnly(), client.Limit(50_000)) {
			if err != nil {
				return err
			}
			key := bytes.Clone(row.Key)
			if slices.ContainsFunc(shards, func(s *sharddv1.ShardInfo) bool { return bytes.Equal(s.GetStart(), base.UserKey(key)) }) {
				continue
			}
			if table == nil || !bytes.HasPrefix(key, table) {
				// The prefix is followed by an id, a slash and the letter of the table.
				table = key[:len(prefix)+bytes.IndexByte(key[len(prefix):], '/')+2]
				tables = append(tables, nil)
			}
			tables[len(tables)-1] = append(tables[len(tables)-1], key)
		}
		if len(tables) == 0 {
			return fmt.Errorf("keyspace %s has no row that does not begin a shard", ch.keyspace)
		}
		return nil
	})
	key := pick(ch.random, pick(ch.random, tables))
	ch.c.Do(Split(0, key))
	ch.c.WaitTiles()
	ch.faults.Splits++
	ch.logf("split at %.60q", key)
}

func (ch *Churn) move() {
	shard := pick(ch.random, ch.shards())
	var holders, others []uint64
	for i := range ch.c.Nodes {
		id := ch.c.ID(i)
		if slices.ContainsFunc(shard.GetReplicas(), func(r *sharddv1.ReplicaInfo) bool { return r.GetNodeId() == id }) {
			holders = append(holders, id)
		} else {
			others = append(others, id)
		}
	}
	if len(others) == 0 {
		ch.c.t.Fatalf("every node has a replica of s%d: start more nodes", shard.GetShardId())
	}
	from, to := pick(ch.random, holders), pick(ch.random, others)
	ch.c.Do(Move(shard.GetShardId(), from, to))
	ch.faults.Moves++
	ch.logf("moved s%d from n%d to n%d", shard.GetShardId(), from, to)
}

func (ch *Churn) kill() {
	victim, sequencer := ch.random.IntN(len(ch.c.Nodes)), ch.sequencer()
	if ch.faults.Kills%2 == 0 {
		victim = sequencer
	}
	ch.c.Kill(victim)
	ch.faults.Kills++
	if victim == sequencer {
		ch.faults.SequencerKills++
	}
	ch.logf("killed node %d, while node %d was the sequencer", victim, sequencer)
	ch.c.WaitServing()
	ctxutil.Sleep(ch.stopping, ch.calm)
	ch.c.Start(victim)
	ch.c.WaitHealthy()
	ch.logf("node %d is back", victim)
}

// sequencer returns the index of the node that leads the keyspace's last shard, which holds the head.
func (ch *Churn) sequencer() (index int) {
	ch.c.Until("find the leader of the keyspace's head", func(ctx context.Context) error {
		shards := ch.shards()
		d, err := ch.c.Admin.DescribeShard(ctx, shards[len(shards)-1].GetShardId())
		if err != nil {
			return err
		}
		for _, r := range d.GetReplicas() {
			for index = range ch.c.Nodes {
				if r.GetRaftState() == "leader" && r.GetNodeId() == ch.c.ID(index) {
					return nil
				}
			}
		}
		return fmt.Errorf("s%d has no leader", d.GetShard().GetShardId())
	})
	return index
}

// shards returns the shards of the keyspace, in the order of their keys.
func (ch *Churn) shards() []*sharddv1.ShardInfo {
	start := base.UserKey(base.KeyspacePrefix(ch.keyspace))
	end := append(slices.Clone(start), 0xff)
	shards := slices.DeleteFunc(ch.c.Shards(), func(s *sharddv1.ShardInfo) bool {
		return bytes.Compare(s.GetEnd(), start) <= 0 || bytes.Compare(s.GetStart(), end) >= 0
	})
	slices.SortFunc(shards, func(a, b *sharddv1.ShardInfo) int { return bytes.Compare(a.GetStart(), b.GetStart()) })
	return shards
}

func (ch *Churn) logf(format string, args ...any) {
	ch.t.Logf("%s churn: %s", time.Now().Format("15:04:05.000"), fmt.Sprintf(format, args...))
}

func pick[T any](random *rand.Rand, from []T) T { return from[random.IntN(len(from))] }

// backgroundTest lets the methods of Cluster run outside the test's goroutine, where the real Fatal must not be called.
type backgroundTest struct{ testing.TB }

func (t backgroundTest) Fatal(args ...any) { t.Fatalf("%s", fmt.Sprint(args...)) }

func (t backgroundTest) Fatalf(format string, args ...any) {
	if t.Context().Err() == nil { // otherwise the error only says that the test has ended
		t.Errorf(format, args...)
	}
	runtime.Goexit()
}
