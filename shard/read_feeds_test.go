package shard

import (
	"testing"
	"testing/synctest"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

func TestAMarkStaysBelowAPreparedParticipant(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newLockTest(t, nil)
		wantMark := func(key string, want uint64) {
			t.Helper()
			p, err := c.leader(lockedShard).store.Feeds(wire.SpanOf(base.UserKey([]byte(key))))[0].Position()
			if err != nil || p.Mark != want {
				t.Fatalf("%q is at %+v (%v), want mark %d", key, p, err, want)
			}
		}
		prepared := c.want(c.send(preparePuts(1, 0, "b")), wire.OK).Arg
		wantMark("c", c.put(lockedShard, "c", "later").Arg)
		wantMark("b", prepared-1)
		c.want(c.send(resolveAttempt(1, prepared)), wire.OK)
		wantMark("b", c.put(lockedShard, "c", "last").Arg)
	})
}

func TestASnapshotRaisesTheFloorOfAHistory(t *testing.T) {
	c := newCluster(t, 4, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	h := c.nodes[4].store.OpenHistory(wire.SpanOf(base.UserKey([]byte("a"))))
	defer h.Close()
	missed := c.put(7, "a", "1").Arg
	c.learner(7, 4)
	c.everywhere(7, "a", "1")
	c.put(7, "b", "not watched")
	kept := c.put(7, "a", "2").Arg
	c.until("the change is recorded", func() bool { return len(h.Read([]uint64{0}).Chunks) > 0 })
	if got := h.Read([]uint64{0}); got.Floor[0].Value != missed || len(got.Chunks) != 1 || got.Chunks[0].Timestamp != kept {
		t.Fatalf("%+v, want the floor %d and one chunk at %d", got, missed, kept)
	}
}

func TestAnIngestionRaisesTheFloorOfItsSpan(t *testing.T) {
	c := newIngestTest(t, 1, 2, 3)
	h := c.leader(lockedShard).store.OpenHistory(wire.Span{Start: base.UserStart(), End: base.UserEnd()})
	defer h.Close()
	if err := c.ingest(c.cmd); err != nil {
		t.Fatal(err)
	}
	if floor := h.Read(nil).Floor; floor.At(c.cmd.Span.Start).Value < c.cmd.Version || floor.At(c.cmd.Span.End).Value >= c.cmd.Version {
		t.Fatalf("floor %v after an ingestion at %d", floor, c.cmd.Version)
	}
}
