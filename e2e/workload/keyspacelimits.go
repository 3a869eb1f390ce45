package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/e2e/history"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

const (
	// LimitedKeyspaceName is the name with which a LimitedKeyspace calls its Pacer.
	LimitedKeyspaceName = "limited keyspace"
	// LimitedQuota and LimitedHistoryAge are the limits that the keyspace of a LimitedKeyspace must have.
	LimitedQuota      = 32 << 10
	LimitedHistoryAge = time.Minute

	// The writer puts limitedKeys keys. With values of paddedBytes, they take a fifth of the quota.
	limitedKeys, paddedBytes = 3, 2 << 10
	// acceptedWithin bounds how long the quota may refuse the writer. The history age must not be what ends the refusal.
	acceptedWithin = LimitedHistoryAge / 4
	// agedWithin bounds the time from a write to the compaction of its predecessors.
	agedWithin = 3 * LimitedHistoryAge
)

// LimitedKeyspace is a workload for a keyspace that has a quota and a history age. No client compacts, so the keyspace has to do
// that itself. history.CheckEtcd checks that it compacts nothing that the limits do not explain.
//
// The checker needs every revision, but the keyspace does not wait for the watcher that records them. So there is only one writer,
// and each of its puts requires that the watcher has recorded all earlier revisions.
type LimitedKeyspace struct {
	k *Keyspace
	// oldest is a lower bound of the oldest revision that can be read. It belongs to the writer.
	oldest int64
}

// NewLimitedKeyspace returns a workload that is not running. connect is as for NewKeyspace.
func NewLimitedKeyspace(t testing.TB, seed uint64, pace Pacer, connect func(*rand.Rand) grpc.ClientConnInterface) *LimitedKeyspace {
	k := NewKeyspace(t, seed, pace, connect)
	k.name, k.watchers = LimitedKeyspaceName, k.watchers[:1]
	k.limits = history.EtcdLimits{Quota: LimitedQuota, HistoryAge: LimitedHistoryAge}
	return &LimitedKeyspace{k: k, oldest: 1}
}

// Run starts the writer and a watcher. In even rounds, it writes so much that the quota bounds the history. Call finish once
// all faults have ended. It stops the clients, checks that the quota does not refuse the writer for long, and checks the history.
func (l *LimitedKeyspace) Run(round int) (finish func()) {
	padding, longestBurst := 0, 3
	if round%2 == 0 {
		padding, longestBurst = paddedBytes, 10
	}
	ctx, clients := newClientGroup(context.Background(), l.k.t)
	writer, watcher := l.k.newClient(ctx), l.k.newClient(ctx)
	clients.Go(func() {
		for writer.wait() {
			writer.reconnect()
			var err error
			for n := 1 + writer.rnd.IntN(longestBurst); n > 0 && err == nil; n-- {
				err = l.write(writer, padding)
			}
			_ = l.findOldest(writer) // the checker judges the errors
		}
	})
	clients.Go(func() { watcher.follow(l.k.watchers[0]) })
	return func() {
		clients.stop()
		c := l.k.newClient(l.k.t.Context())
		for written := 0; padding > 0 && written < 3*LimitedQuota/2; written += padding {
			c.until("a writer with few keys is accepted", acceptedWithin, func() error { return l.write(c, padding) })
		}
		c.until("the oldest revision is found", WaitTimeout, func() error { return l.findOldest(c) })
		l.k.check(c, nil)
	}
}

// write lets the recorder catch up, and then puts a key.
func (l *LimitedKeyspace) write(c *etcdClient, padding int) error {
	if err := c.watchThrough(c.recorder, c.Revision()); err != nil {
		return err
	}
	op := c.putOp(KeyspaceKeys()[c.rnd.IntN(limitedKeys)], 0)
	put := op.GetRequestPut()
	put.Value = append(put.Value, make([]byte, padding)...)
	allRecorded := modifiedAt(sharedKeys, c.recorder.reached()+1)
	allRecorded[0].RangeEnd, allRecorded[0].Result = sharedKeysEnd, etcdpb.Compare_LESS
	call := c.txn("put", &etcdpb.TxnRequest{Compare: allRecorded, Success: ops(op)})
	if call.Err == nil && !call.Response.(*etcdpb.TxnResponse).Succeeded {
		return errors.New("an earlier put has happened after its call had failed")
	}
	return call.Err
}

// findOldest updates l.oldest by a binary search. Its reads show the checker how far the keyspace has compacted.
func (l *LimitedKeyspace) findOldest(c *etcdClient) error {
	for rev, readable := l.oldest, c.Revision(); l.oldest < readable; rev = (l.oldest + readable) / 2 {
		err := c.one("read of the past", rangeOp(&etcdpb.RangeRequest{Key: sharedKeys, RangeEnd: sharedKeysEnd, Revision: rev})).Err
		switch {
		case err == nil:
			readable = rev
		case errors.Is(err, etcdpb.ErrCompacted):
			c.count("read of a compacted revision", true)
			l.oldest = rev + 1
		default:
			return err
		}
	}
	return nil
}

// CheckHistoryAge checks that the keyspace compacts what is old, and nothing else, although the wall clocks are wrong by each of the
// offsets for a moment. setClocks sets the error of all clocks. No round may be running, and no other fault.
func (l *LimitedKeyspace) CheckHistoryAge(setClocks func(offset time.Duration), offsets ...time.Duration) {
	// The moment is long enough for the keyspace to look for old revisions, which it does ten times in a history age.
	const moment = LimitedHistoryAge / 8
	c := l.k.newClient(l.k.t.Context())
	write := func() { c.until("a put succeeds", WaitTimeout, func() error { return l.write(c, 0) }) }
	awaitCompaction := func() {
		c.until("the old revisions are compacted", agedWithin, func() error {
			if err := l.findOldest(c); err != nil || l.oldest == c.Revision() {
				return err
			}
			return fmt.Errorf("revision %d of %d can still be read", l.oldest, c.Revision())
		})
	}
	awaitCompaction() // while the history is large, the quota explains any compaction
	for _, offset := range offsets {
		write()
		setClocks(offset)
		write()
		time.Sleep(moment)
		write()
		setClocks(0)
		time.Sleep(moment)
		write()
		awaitCompaction()
		l.k.check(c, nil)
	}
}

// Keys returns the live keys, and the revision. No round may be running.
func (l *LimitedKeyspace) Keys() (live []*etcdpb.KeyValue, revision int64) {
	live = l.k.newClient(l.k.t.Context()).readAll()
	return live, l.k.Revision()
}

// Skip is Keyspace.Skip.
func (l *LimitedKeyspace) Skip(d time.Duration) { l.k.Skip(d) }

// Succeeded is Keyspace.Succeeded.
func (l *LimitedKeyspace) Succeeded() map[string]int { return l.k.Succeeded() }
