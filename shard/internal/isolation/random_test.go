package isolation

import (
	"math/rand/v2"
	"slices"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/wire"
)

// world takes random steps on one shard, whose clock jumps both ways and whose leaders forget the floor.
type world struct {
	*leader
	rng      *rand.Rand
	publish  func() // of the entry that is being applied, or nil
	writers  []*writer
	reads    []pastRead
	attempts int
}

// writer is a put, a participant or an intent that has not ended.
type writer struct {
	key     string
	result  *outcome // nil while an intent is open
	intent  *Intent
	attempt int      // of a participant
	decided bool     // the participant's batch
	version uint64   // of that batch; 0 aborts
	resolve *outcome // the last Resolve
}

// pastRead is a read at a version that has passed the gate, and the version of the row that it has returned.
type pastRead struct {
	key     string
	at, row uint64
}

func (w *writer) ended() bool {
	if w.resolve != nil {
		return w.resolve.done && w.resolve.Code == wire.OK
	}
	return w.result != nil && w.result.done && (w.attempt == 0 || w.result.Code != wire.OK)
}

// rowAt returns the version of the last applied change of a key up to a version.
func (w *world) rowAt(key string, at uint64) (row uint64) {
	for _, c := range w.changes {
		if c.key == key && c.version <= at {
			row = c.version
		}
	}
	return row
}

func (w *world) step() {
	w.writers = slices.DeleteFunc(w.writers, (*writer).ended)
	key := string(rune('a' + w.rng.IntN(5)))
	free := !slices.ContainsFunc(w.writers, func(o *writer) bool { return o.key == key })
	switch n := w.rng.IntN(100); {
	case n < 12 && len(w.writers) < 5:
		w.write(key, free)
	case n < 35 && len(w.writers) > 0:
		w.goOn(w.writers[w.rng.IntN(len(w.writers))])
	case n < 60:
		w.readAt(key, free)
	case n < 70:
		w.propose()
	case n < 92:
		w.apply()
	case n < 96:
		w.clock.wall.Store(max(0, w.clock.wall.Load()+int64(w.rng.IntN(6)-2)))
	case n < 99:
		w.ceiling = max(w.ceiling, w.store.Now()+w.rng.Uint64N(3*milli))
	default:
		w.elect()
	}
}

func (w *world) write(key string, free bool) {
	o, sent := &writer{key: key}, false
	switch w.rng.IntN(3) {
	case 0:
		o.result = w.send(op(wire.OpPut, key))
	case 1:
		w.attempts++
		o.attempt, o.result = w.attempts, w.send(prepareOf(w.attempts, key))
	default:
		o.intent = w.intend(key)
		sent = o.intent != nil
	}
	sent = sent || slices.ContainsFunc(w.inbox, func(in write) bool { return in.op.Code != wire.OpResolve && string(in.op.Key[1:]) == key })
	if free && !sent {
		w.t.Fatalf("a write of %s waits for other keys", key)
	}
	if o.result != nil || o.intent != nil {
		w.writers = append(w.writers, o)
	}
}

// goOn commits or aborts an intent, or a participant that is prepared.
func (w *world) goOn(o *writer) {
	commits := w.rng.IntN(4) > 0
	switch {
	case o.result == nil && commits:
		o.result = w.commit(o.intent, o.key)
	case o.result == nil:
		o.intent.Release()
		o.result = &outcome{done: true}
	case o.attempt != 0 && o.result.done && (o.resolve == nil || o.resolve.done):
		if !o.decided && commits {
			o.version = o.result.Arg + w.rng.Uint64N(2)*w.rng.Uint64N(2*milli) // another participant may have a higher version
		}
		o.decided, o.resolve = true, w.send(resolveOf(o.attempt, o.version))
	}
}

func (w *world) readAt(key string, free bool) {
	mode := []wire.PastMode{wire.ReadAt, wire.ReadLatest, wire.Recheck, wire.PastRead}[w.rng.IntN(4)]
	near := []uint64{w.applied.Timestamp, w.floor, w.store.Now(), w.store.Now() + milli}[w.rng.IntN(4)]
	at := max(near+w.rng.Uint64N(8), 5) - 4
	covered := mode != wire.PastRead && max(at, w.store.Now()) <= w.ceiling
	switch p := w.read(readOf(key, mode, at)); {
	case p.ok && p.Committed.Version != 0 && p.Committed.Version <= p.Version:
		w.reads = append(w.reads, pastRead{key, p.Version, p.Committed.Version})
	case p.ok:
		w.reads = append(w.reads, pastRead{key, p.Version, w.rowAt(key, p.Version)})
	case free && covered:
		w.t.Fatalf("a read of %s in mode %d waits for other keys", key, mode)
	case p.needsEntry():
		w.logEntry()
	}
}

// apply takes one of the two steps that apply an entry.
func (w *world) apply() {
	if publish := w.publish; publish != nil {
		w.publish = nil
		publish()
	} else if len(w.log) > 0 {
		w.publish = w.begin()
	}
}

// elect begins a new term, whose leader has only some of the entries in flight, and starts at the ceiling.
func (w *world) elect() {
	for kept := w.rng.IntN(len(w.log) + 1); w.publish != nil || len(w.log) > kept; {
		w.apply()
	}
	w.ensureLocks().resolves.flush()
	lost := w.inbox
	for _, p := range w.log {
		p.entry.End()
		lost = append(lost, p.writes...)
	}
	w.inbox, w.log, w.floor = nil, nil, w.ceiling
	w.status.Term++
	b := w.engine.NewBatch()
	defer b.Close()
	if err := w.machine.Apply(b, []raftpb.Entry{{Index: w.machine.Applied().Index + 1, Term: w.status.Term}}, nil); err != nil {
		w.t.Fatal(err)
	}
	w.applied.Term, w.applied.OpenIntent = w.status.Term, w.machine.Applied().Atomic.OpenIntent
	for _, o := range lost {
		o.complete(wire.Response{Code: wire.NotLeader})
	}
}

// Rules T18 to T20. The steps also check that a wait for one key delays no other key.
func TestNoWriteGetsAVersionUpToAReadThatHasPassed(t *testing.T) {
	seeds.Each(t, 20, func(t *testing.T, seed int64) {
		withLeader(t, func(l *leader) {
			w := &world{leader: l, rng: rand.New(rand.NewPCG(uint64(seed), 0))}
			l.ceiling = 0
			for range 4000 {
				w.step()
			}
			for len(w.writers) > 0 { // a read may have returned a row that is not applied yet
				for w.publish != nil {
					w.apply()
				}
				w.goOn(w.writers[w.rng.IntN(len(w.writers))])
				w.settle()
				w.writers = slices.DeleteFunc(w.writers, (*writer).ended)
			}
			if len(w.reads) < 100 || len(w.changes) < 100 {
				l.t.Fatalf("only %d reads and %d writes", len(w.reads), len(w.changes))
			}
			for _, r := range w.reads {
				if row := w.rowAt(r.key, r.at); row != r.row {
					l.t.Fatalf("a read of %s at %d has returned version %d, but the row at that version is now %d", r.key, r.at, r.row, row)
				}
			}
			last := map[string]uint64{}
			for _, c := range w.changes {
				if c.version <= last[c.key] {
					l.t.Fatalf("%s has got version %d after %d", c.key, c.version, last[c.key])
				}
				last[c.key] = c.version
			}
		})
	})
}
