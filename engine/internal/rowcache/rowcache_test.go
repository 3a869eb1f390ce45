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
	if cap(ch.hashes) > maxKeptHashes || ch.wide() {
		t.Fatalf("room for %d rows, ranges %t", cap(ch.hashes), ch.wide())
	}
}

func TestARowThatWasLookedUpBeforeAChangeDoesNotComeIn(t *testing.T) {
	for _, all := range []bool{false, true} {
		c, key := New(1<<20), userKey(1)
		ch := Changes{hashes: []uint64{c.hash(key)}, All: all}
		tickets := func(when string, open bool) Ticket {
			t.Helper()
			_, ticket := c.Get(key)
			if ticket.open != open {
				t.Fatalf("%s a change, all %t: open %t", when, all, ticket.open)
			}
			return ticket
		}
		before := tickets("before", true)
		c.Begin(&ch)
		c.Put(before, key, layout.ValueHeader{}, []byte("old")) // while it is under way
		during := tickets("during", false)
		c.End(&ch)
		c.Put(before, key, layout.ValueHeader{}, []byte("old"))
		c.Put(during, key, layout.ValueHeader{}, []byte("old"))
		if r, _ := c.Get(key); r != nil {
			t.Fatalf("all %t: an old row came in", all)
		}
		c.Put(tickets("behind", true), key, layout.ValueHeader{}, []byte("new"))
		if r, _ := c.Get(key); r == nil || string(r.data[r.keyLen:]) != "new" {
			t.Fatalf("all %t: the new row did not come in", all)
		}
	}
}

func TestTwoChangesOfOneRowKeepTheGateClosedUntilBothAreVisible(t *testing.T) {
	c, key := New(1<<20), userKey(1)
	ch := Changes{hashes: []uint64{c.hash(key)}}
	c.Begin(&ch)
	c.Begin(&ch)
	c.End(&ch)
	if _, ticket := c.Get(key); ticket.open {
		t.Fatal("open while a change is under way")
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
