package isolation

import (
	"testing"
	"testing/synctest"

	"github.com/shardd/shardd/internal/wire"
)

// withLeader runs a test on a new shard, in virtual time.
func withLeader(t *testing.T, test func(l *leader)) {
	synctest.Test(t, func(t *testing.T) { test(newLeader(t)) })
}

func want(t *testing.T, what string, got, want uint64) {
	t.Helper()
	if got != want {
		t.Fatalf("%s is %d, want %d", what, got, want)
	}
}

// mustRead returns a read that must pass the gate.
func (l *leader) mustRead(key string, mode wire.PastMode, at uint64) passage {
	l.t.Helper()
	p := l.read(readOf(key, mode, at))
	if !p.ok {
		l.t.Fatalf("the read of %s at %d is refused with flags %#x", key, at, p.refusal.Flags)
	}
	return p
}

// The numbers are those of the steps in doc.go. The wall clocks stay at 0, so the test sets the times of the nodes.
func TestTheTransactionOfThePackageComment(t *testing.T) {
	withLeader(t, func(one *leader) {
		t, two := one.t, newLeader(one.t)
		one.RaiseFloor(39)
		one.do(op(wire.OpPut, "limit/ada"))
		one.do(op(wire.OpPut, "stock/pear"))
		two.do(op(wire.OpPut, "order/7"))

		one.store.NoteTimestamp(100)
		limit := one.mustRead("limit/ada", wire.ReadLatest, 0)
		want(t, "1: the version of the read", limit.Version, 100)
		want(t, "1: the version of the limit", limit.row, 40)

		want(t, "2: the version of the put", one.do(op(wire.OpPut, "stock/pear")), 101)

		one.store.NoteTimestamp(105)
		want(t, "3: the version of the stock", one.mustRead("stock/pear", wire.ReadLatest, 100).row, 101)
		limit = one.mustRead("limit/ada", wire.ReadLatest, 105)
		want(t, "3: the version of the read", limit.Version, 105)
		want(t, "3: the version of the limit", limit.row, 40)

		two.store.NoteTimestamp(109)
		in := two.intend("order/7")
		want(t, "4: the version of the intent", in.Version(), 110)
		two.mustRead("order/7", wire.ReadAt, 109)
		if p := two.read(readOf("order/7", wire.ReadAt, 110)); !p.locked() {
			t.Fatal("4: a read at 110 has passed the intent")
		}
		reader, writer := two.await(readOf("order/7", wire.ReadAt, 110)), two.send(op(wire.OpPut, "order/7"))

		want(t, "5: the version of the limit", one.mustRead("limit/ada", wire.Recheck, 110).row, 40)
		want(t, "5: the version of the stock", one.mustRead("stock/pear", wire.Recheck, 110).row, 101)
		want(t, "5: the version of a later stock", one.do(op(wire.OpPut, "stock/pear")), 111)

		two.RaiseFloor(111)
		want(t, "6: the version of the other order", two.do(op(wire.OpPut, "order/8")), 112)
		if reader.done || writer.done {
			t.Fatal("6: a request has passed the intent")
		}

		batch := two.commit(in, "order/7")
		two.settle()
		want(t, "7: the version of the order", batch.Arg, 110)
		if two.HasIntents() || !reader.done || reader.Code != wire.OK || writer.Arg <= 112 {
			t.Fatalf("7: the intent is open: %t, the reader has %+v and the writer %+v", two.HasIntents(), reader, writer)
		}
	})
}

func TestAReadWaitsOnlyForTheEntriesThatMayWriteItsKeyUpToItsVersion(t *testing.T) {
	withLeader(t, func(l *leader) {
		l.RaiseFloor(100)
		l.send(op(wire.OpPut, "a"))
		l.propose()
		l.mustRead("a", wire.ReadAt, 100)
		l.mustRead("b", wire.ReadAt, 200)
		want(l.t, "the latest version of the key", l.mustRead("a", wire.ReadLatest, 0).Version, 100)
		if p := l.read(readOf("a", wire.ReadAt, 101)); !p.needsEntry() {
			l.t.Error("a read has passed a write in flight")
		}

		split := Entry{Boundary: true}
		l.Propose(&split, 0)
		if p := l.read(readOf("b", wire.ReadAt, 200)); !p.needsEntry() {
			l.t.Error("a read relies on the floor of a shard that is being split")
		}
		split.End()
		l.mustRead("b", wire.ReadAt, 200)
	})
}

func TestAWriteIsVisibleOnlyOnceItIsPublished(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLeader(t)
		for ms := range int64(3) {
			l.clock.wall.Store(100 + ms)
			l.send(op(wire.OpPut, "a"))
			l.propose()
		}
		for _, want := range []uint64{100*milli - 1, 101*milli - 1, 102*milli - 1} {
			publish := l.begin()
			if got := l.store.Visible(200 * milli); got != want {
				t.Errorf("visible up to %d, want %d", got, want)
			}
			publish()
		}
		if visible, later := l.store.Visible(200*milli), l.do(op(wire.OpPut, "a")); visible != 200*milli || later <= visible {
			t.Errorf("visible up to %d, and a later write at %d", visible, later)
		}
	})
}

func TestAnIntentOvertakesTheEntriesInFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLeader(t)
		l.send(op(wire.OpPut, "a"))
		l.propose()
		before := l.store.Logged()
		if !l.Ordered(before) {
			t.Error("plain writes are out of order")
		}
		in := l.intend("b")
		l.commit(in, "b")
		l.settle()
		if l.Ordered(before) || !l.Ordered(in.Version()) {
			t.Errorf("ordered before the intent: %t; with it: %t", l.Ordered(before), l.Ordered(in.Version()))
		}
	})
}

func TestAReadAboveTheCeilingNeedsOneEntry(t *testing.T) {
	withLeader(t, func(l *leader) {
		l.ceiling = 99
		if p := l.read(readOf("a", wire.ReadAt, 100)); !p.needsEntry() {
			l.t.Fatal("a read relies on a floor that the next leader may not know")
		}
		l.logEntry()
		l.settle()
		l.mustRead("a", wire.ReadAt, 100)
	})
}

// A batch is acknowledged once it is prepared everywhere. Its version may come from a shard whose clock is far ahead.
func TestTheLatestVersionIncludesACommittedBatch(t *testing.T) {
	withLeader(t, func(l *leader) {
		l.ceiling = 0
		l.do(prepareOf(1, "a"))
		get := readOf("a", wire.ReadLatest, 0)
		get.Began = l.applied.Timestamp // it has had an entry logged, and has then waited for the lock
		l.send(resolveOf(1, 5000))
		p := l.read(get)
		if p.needsEntry() {
			get.NoteWait(&p.refusal)
			l.logEntry()
			l.settle()
			p = l.read(get)
		}
		if !p.ok || p.row != 5000 || p.Version < p.row {
			l.t.Errorf("passed %t, at version %d with the row at %d", p.ok, p.Version, p.row)
		}
	})
}

func TestAReadHeedsALockThatIsAnnouncedButNotPublished(t *testing.T) {
	withLeader(t, func(l *leader) {
		l.send(prepareOf(1, "m"))
		l.propose()
		publish := l.begin()
		scan := op(wire.OpScan, "a")
		scan.Value = spanOf("z").Start
		var g Gate
		l.Enter(&g, &scan)
		g.Opened()
		if _, ok := g.Check(scan.Span(), 0); ok || g.Free() {
			l.t.Error("a page has passed a lock that its view may follow")
		}
		l.mustRead("m", wire.Present, 0) // the batch happens after the get began
		publish()
		if p := l.read(readOf("m", wire.Present, 0)); !p.locked() {
			l.t.Error("a get has passed a published lock")
		}
	})
}

// Each waiting write checks all waiting reads before it passes a lock, so the response for a read must not be computed again.
func TestAWaitingGetSearchesACommittedParticipantOnce(t *testing.T) {
	withLeader(t, func(l *leader) {
		l.send(resolveOf(1, l.do(prepareOf(1, "b"))))
		q, participant, read := &l.locks.Load().queue, *l.Participants().Locked()[0], op(wire.OpGet, "b")
		get := &queued{code: wire.OpGet, keys: read.Footprint()}
		if !q.passesLocked(get, &participant) {
			l.t.Fatal("a Get does not pass the lock of a committed batch")
		}
		participant.Steps = nil
		if !q.passesLocked(get, &participant) {
			l.t.Error("the steps of the participant were searched again")
		}
		if other := participant; q.passesLocked(get, &other) {
			l.t.Error("the result for one participant was used for another")
		}
	})
}

func TestAnIntentIsRefusedWhereItWouldHaveToWait(t *testing.T) {
	for name, obstacle := range map[string]func(l *leader){
		"a follower":                   func(l *leader) { l.status.Leads = false },
		"a frozen shard":               func(l *leader) { l.status.Frozen = true },
		"entries of an earlier leader": func(l *leader) { l.status.Term++ },
		"a split in flight":            func(l *leader) { l.Propose(&Entry{Boundary: true}, 0) },
		"a write of the key in flight": func(l *leader) { l.send(op(wire.OpPut, "a")); l.propose() },
		"a participant with the key":   func(l *leader) { l.do(prepareOf(1, "a")) },
		"another intent with the key":  func(l *leader) { l.intend("a") },
	} {
		withLeader(t, func(l *leader) {
			obstacle(l)
			if l.intend("a") != nil {
				l.t.Errorf("an intent has passed %s", name)
			}
		})
	}
}

func TestAnIntentIsSpoiledByWhatTheQueueDoesNotKnow(t *testing.T) {
	for name, overtake := range map[string]func(l *leader){
		"a write in an earlier entry": (*leader).propose,
		"a write in the same entry":   func(*leader) {},
		"a split":                     func(l *leader) { l.inbox = nil; l.Propose(&Entry{Boundary: true}, 0) },
		"an election":                 func(l *leader) { l.inbox = nil; l.status.Term++ },
	} {
		withLeader(t, func(l *leader) {
			l.send(op(wire.OpPut, "a"))
			in := l.intend("a")
			overtake(l)
			batch := l.commit(in, "a")
			l.settle()
			if batch.Code != wire.Sealed || l.HasIntents() {
				l.t.Errorf("after %s, the result is %s and the intent is open: %t", name, batch.Code, l.HasIntents())
			}
		})
	}
}

func TestAReleasedIntentDoesNotHoldTheWatermarkBack(t *testing.T) {
	withLeader(t, func(l *leader) {
		l.intend("a").Release()
		want(l.t, "the number of entries for an intent that the log does not know", uint64(l.asked), 0)
		in := l.intend("a")
		l.RaiseFloor(100)
		l.do(op(wire.OpPut, "b"))
		in.Release()
		want(l.t, "the number of entries", uint64(l.asked), 1)
		l.logEntry()
		l.settle()
	})
}

func TestAnIntentThatWasLeftToTheNextLeaderStaysUntilThatHasDecided(t *testing.T) {
	withLeader(t, func(l *leader) {
		l.intend("a").Decided(wire.Response{Code: wire.Ambiguous})
		l.Advance()
		if p := l.read(readOf("a", wire.Present, 0)); !p.locked() {
			l.t.Error("a read has passed a batch that may have committed")
		}
		l.applied.Term++
		l.Advance()
		l.mustRead("a", wire.Present, 0)
	})
}

func TestAFollowersIndexWaitsOnlyForTheIntentsThatAreOpen(t *testing.T) {
	withLeader(t, func(l *leader) {
		l.do(prepareOf(1, "p"))
		first, index := l.intend("a"), &outcome{}
		l.AwaitIntents(index.request())
		if l.intend("b") == nil || index.done {
			l.t.Fatalf("the request keeps later intents out, or has not waited (%t)", index.done)
		}
		first.Release()
		if !index.done || index.Code != wire.OK {
			l.t.Errorf("the request has %+v", index)
		}
	})
}

// The batch has been acknowledged, and its key lies beyond the first page of the scan.
func TestAnOpeningIncludesABatchOrSeesItsLock(t *testing.T) {
	const committed = 1000
	for resolveAt := range 3 {
		withLeader(t, func(l *leader) {
			l.do(prepareOf(1, "z"))
			scan := op(wire.OpScan, "a")
			scan.Value = spanOf("z").End
			var gate Gate
			var opening wire.Opening
			for i, step := range []func(){func() { l.Enter(&gate, &scan) }, func() { opening = gate.Opening() }, func() { gate.Opened() }} {
				if i == resolveAt {
					l.do(resolveOf(1, committed))
				}
				step()
			}
			given := gate.Clear(scan.Span())
			if given != (resolveAt == 0) || given && opening.Version < committed {
				l.t.Errorf("with a Resolve before step %d: version %d, given %t", resolveAt, opening.Version, given)
			}
		})
	}
}
