package rowcache

import (
	"fmt"
	"testing"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/base"
)

func TestAnEmptiedBatchKeepsLittle(t *testing.T) {
	c, ch := New(1<<20), &Changes{}
	for i := range maxKeptHashes + 1 {
		c.NoteKey(ch, userKey(i))
	}
	c.NoteRange(ch, userKey(1), userKey(2))
	ch.Reset()
	if cap(ch.hashes) > maxKeptHashes || len(ch.ranges) > 0 {
		t.Fatalf("room for %d rows, %d ranges", cap(ch.hashes), len(ch.ranges))
	}
}

func TestARowThatWasLookedUpBeforeAChangeDoesNotComeIn(t *testing.T) {
	for _, asRange := range []bool{false, true} {
		c, key, ch := New(1<<20), userKey(1), Changes{}
		if asRange {
			c.NoteRange(&ch, key, userKey(2))
		} else {
			c.NoteKey(&ch, key)
		}
		tickets := func(when string, open bool) Ticket {
			t.Helper()
			_, ticket := c.Get(key)
			if ticket.open != open {
				t.Fatalf("%s a change, range %t: open %t", when, asRange, ticket.open)
			}
			return ticket
		}
		before := tickets("before", true)
		c.Begin(&ch)
		c.Put(before, key, layout.ValueHeader{}, []byte("old")) // while it is in flight
		during := tickets("during", false)
		c.End(&ch)
		c.Put(before, key, layout.ValueHeader{}, []byte("old"))
		c.Put(during, key, layout.ValueHeader{}, []byte("old"))
		if r, _ := c.Get(key); r != nil {
			t.Fatalf("range %t: an old row came in", asRange)
		}
		c.Put(tickets("behind", true), key, layout.ValueHeader{}, []byte("new"))
		if r, _ := c.Get(key); r == nil || string(r.data[r.keyLen:]) != "new" {
			t.Fatalf("range %t: the new row did not come in", asRange)
		}
	}
}

func TestRangesDropTheirOwnRowsAndThoseThatNobodyReads(t *testing.T) {
	c := New(1 << 20)
	const hot, deletedFirst, deletedLast, unread = 1, 2, 3, 4
	cached := func(i int) bool {
		r, ticket := c.Get(userKey(i))
		c.PutAbsent(ticket, userKey(i))
		return r != nil
	}
	deleteRanges := func(from, to int) {
		var ch Changes
		for i := from; i < to; i++ {
			c.NoteRange(&ch, userKey(i), userKey(i+1))
		}
		c.Begin(&ch)
		c.End(&ch)
	}
	for i := range unread + 1 {
		cached(i)
	}
	for round := range 3 {
		deleteRanges(deletedFirst, deletedFirst+1)
		deleteRanges(100, 100+KeptRanges-2)
		deleteRanges(deletedLast, deletedLast+1)
		if h, first, last := cached(hot), cached(deletedFirst), cached(deletedLast); !h || first || last {
			t.Fatalf("round %d: the hot row is cached: %t; the deleted rows: %t, %t", round, h, first, last)
		}
	}
	if cached(unread) {
		t.Error("a row is trusted although the ranges since its last read are forgotten")
	}
	deleteRanges(hot, hot+3*KeptRanges)
	if kept := len(c.ranges.state.Load().last); cached(hot) || kept != KeptRanges {
		t.Errorf("after a large batch, %d ranges are kept, or the row of its first range", kept)
	}
}

func TestTwoChangesOfOneRowKeepTheGateClosedUntilBothAreVisible(t *testing.T) {
	c, key := New(1<<20), userKey(1)
	ch := Changes{hashes: []uint64{c.hash(key)}}
	c.Begin(&ch)
	c.Begin(&ch)
	c.End(&ch)
	if _, ticket := c.Get(key); ticket.open {
		t.Fatal("open while a change is in progress")
	}
	c.End(&ch)
	if _, ticket := c.Get(key); !ticket.open {
		t.Fatal("closed for good")
	}
}

func TestTwoKeysOfOneHashDoNotMeet(t *testing.T) {
	c := New(1 << 20)
	hash := c.hash(userKey(1))
	c.Put(Ticket{hash: hash, open: true, again: true}, userKey(2), layout.ValueHeader{}, []byte("two"))
	if r, _ := c.Get(userKey(1)); r != nil {
		t.Fatal("the row of another key")
	}
	c.Put(Ticket{hash: hash, open: true, again: true}, userKey(1), layout.ValueHeader{}, []byte("one"))
	if r, _ := c.Get(userKey(1)); r == nil || string(r.data[r.keyLen:]) != "one" || len(c.stripe(hash).clock) != 1 {
		t.Fatal("the row did not take the place of the other")
	}
}

func userKey(i int) []byte { return fmt.Appendf([]byte{base.SpaceUser}, "key%06d", i) }
