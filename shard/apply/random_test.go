package apply

import (
	"bytes"
	"encoding/binary"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"reflect"
	"sort"
	"strings"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/wire"
)

// generator draws a log. It runs the model along, so that guesses of versions and values are often right.
type generator struct {
	rng   *rand.Rand
	model *model
	req   uint64
}

func newGenerator(seed uint64) *generator {
	return &generator{
		rng:   rand.New(rand.NewPCG(seed, 1)),
		model: newModel(testDescriptor(), engine.InitialIndex, engine.InitialTerm, 0),
	}
}

// item is one entry of the log and what the model made of it. A conf change has a descriptor instead of data.
type item struct {
	entry   raftpb.Entry
	desc    *base.Descriptor
	replies []reply
}

func (g *generator) next() item {
	m := g.model
	e := raftpb.Entry{Index: m.index + 1, Term: m.term}
	if g.rng.IntN(40) == 0 {
		e.Term++
	}
	switch n := g.rng.IntN(30); {
	case n == 0:
		return item{entry: e, replies: m.apply(e)}
	case n == 1:
		e.Type = raftpb.EntryConfChangeV2
		d := m.desc.Clone()
		d.Epoch.ConfVer++
		m.desc, m.index, m.term = d, e.Index, e.Term
		return item{entry: e, desc: d}
	}
	timestamp := m.timestamp + uint64(g.rng.IntN(20)) - min(m.timestamp, 10) // behind or ahead
	ops := make([]wire.Op, 1+g.rng.IntN(6))
	// Guesses about later operations come from the state before the entry, or from timestamps to come.
	for i := range ops {
		ops[i] = g.op(max(m.timestamp+1, timestamp) + uint64(i))
	}
	e.Data = entry(e.Index, e.Term, timestamp, ops...).Data
	return item{entry: e, replies: m.apply(e)}
}

// key draws from few keys, mostly inside the shard's [b, g).
func (g *generator) key() string {
	k := string(rune('b' + g.rng.IntN(5)))
	if g.rng.IntN(40) == 0 {
		k = string(rune('a' + 6*g.rng.IntN(2))) // a or g: outside
	}
	if g.rng.IntN(3) == 0 {
		k += string(rune('x' + g.rng.IntN(2)))
	}
	return k
}

func (g *generator) value() string { return fmt.Sprintf("v%d", g.rng.IntN(4)) }

func (g *generator) version(key string, soon uint64) uint64 {
	switch g.rng.IntN(4) {
	case 0:
		return 0
	case 1:
		return soon - uint64(g.rng.IntN(3))
	}
	return g.model.data["\x02"+key].version
}

func (g *generator) rangeKeys() (lo, hi string) {
	lo, hi = g.key(), g.key()
	if lo > hi && g.rng.IntN(10) > 0 {
		lo, hi = hi, lo
	}
	return lo, hi
}

func (g *generator) op(soon uint64) wire.Op {
	var o wire.Op
	switch n := g.rng.IntN(20); {
	case n < 8:
		o = op(wire.OpPut, g.key(), g.value())
	case n < 10:
		o = op(wire.OpDelete, g.key(), "")
	case n < 12:
		lo, hi := g.rangeKeys()
		o = op(wire.OpDeleteRange, lo, hi)
	default:
		steps := make([]wire.Sub, 1+g.rng.IntN(6))
		for i := range steps {
			steps[i] = g.step(soon)
		}
		o = batchOp(steps...)
	}
	if (o.Code == wire.OpPut || o.Code == wire.OpDelete) && g.rng.IntN(3) == 0 {
		o = ifVersion(o, g.version(string(o.Key[1:]), soon))
	}
	switch g.rng.IntN(60) {
	case 0:
		o.Version += uint64(g.rng.IntN(3)) - 1
	case 1:
		o.Shard++
	}
	g.req++
	o.Req = g.req
	return o
}

func (g *generator) step(soon uint64) wire.Sub {
	k := g.key()
	switch g.rng.IntN(12) {
	case 0:
		return step(wire.OpCheckAbsent, k, "")
	case 1, 2:
		return step(wire.OpCheckPresent, k, "")
	case 3:
		return checkVersion(k, g.version(k, soon))
	case 4:
		v := g.value()
		if cur, ok := g.model.data["\x02"+k]; ok && g.rng.IntN(4) > 0 {
			v = cur.value
		}
		return step(wire.OpCheckValue, k, v)
	case 5:
		return step(wire.OpDelete, k, "")
	case 6:
		lo, hi := g.rangeKeys()
		return step(wire.OpDeleteRange, lo, hi)
	}
	return step(wire.OpPut, k, g.value())
}

// model is the reference: a map, one operation at a time, a copy of everything before a Batch. It shares no code with
// the machine but the decoders.
type model struct {
	desc                        *base.Descriptor
	index, term, timestamp      uint64
	putBytes, putOps, deleteOps uint64
	data                        map[string]modelValue
}

type modelValue struct {
	version uint64
	value   string
}

func newModel(d *base.Descriptor, index, term, timestamp uint64) *model {
	return &model{desc: d, index: index, term: term, timestamp: timestamp, data: map[string]modelValue{}}
}

// reply is a response without its reason: texts are for people, the rest is the contract.
type reply struct {
	code    wire.Code
	req     uint64
	arg     uint64
	version uint64
	payload string // "" for Invalid
}

func replyOf(resp wire.Response) reply {
	r := reply{code: resp.Code, req: resp.Req, arg: resp.Arg, version: resp.Version, payload: string(resp.Payload)}
	if resp.Code == wire.Invalid {
		r.payload = ""
	}
	return r
}

// apply applies one entry that is known to be well-formed.
func (m *model) apply(e raftpb.Entry) []reply {
	m.index, m.term = e.Index, e.Term
	if len(e.Data) == 0 {
		return nil
	}
	h, b, err := wire.DecodeEntry(e.Data)
	if err != nil {
		panic(err)
	}
	var out []reply
	for len(b) > 0 {
		var op wire.Op
		if _, b, err = wire.DecodeOp(b, &op); err != nil {
			panic(err)
		}
		m.timestamp++
		if h.Timestamp > m.timestamp {
			m.timestamp = h.Timestamp
		}
		r := m.one(&op)
		r.req, r.version = op.Req, m.desc.Epoch.Version
		out = append(out, r)
	}
	return out
}

func (m *model) one(op *wire.Op) reply {
	invalid := reply{code: wire.Invalid}
	switch {
	case op.Validate() != nil, op.Shard != m.desc.Shard, !op.Code.IsWrite() && op.Version == m.desc.Epoch.Version:
		return invalid
	case op.Version != m.desc.Epoch.Version:
		return reply{code: wire.EpochMismatch, payload: string(m.desc.Append(nil))}
	}
	steps := []wire.Sub{{Code: op.Code, Key: op.Key, Value: op.Value}}
	if op.Code == wire.OpBatch {
		steps = decodeSteps(op.Value)
		if !m.inside(op.Key) {
			return invalid
		}
	} else if op.Flags == wire.FlagIfVersion {
		steps = append([]wire.Sub{{Code: wire.OpCheckVersion, Key: op.Key, Arg: op.Arg}}, steps...)
	}
	for _, s := range steps {
		if s.Code == wire.OpDeleteRange {
			if string(s.Key) < string(m.desc.Start) || string(s.Value) > string(m.desc.End) {
				return invalid
			}
		} else if !m.inside(s.Key) {
			return invalid
		}
	}
	before := *m
	before.data = map[string]modelValue{}
	for k, v := range m.data {
		before.data[k] = v
	}
	for i, s := range steps {
		v, present := m.data[string(s.Key)]
		ok := true
		switch s.Code {
		case wire.OpCheckAbsent:
			ok = !present
		case wire.OpCheckPresent:
			ok = present
		case wire.OpCheckVersion:
			ok = v.version == s.Arg
		case wire.OpCheckValue:
			ok = present && v.value == string(s.Value)
		case wire.OpPut:
			m.data[string(s.Key)] = modelValue{m.timestamp, string(s.Value)}
			m.putOps++
			m.putBytes += uint64(len(s.Key) + len(s.Value))
		case wire.OpDelete:
			delete(m.data, string(s.Key))
			m.deleteOps++
		case wire.OpDeleteRange:
			for k := range m.data {
				if k >= string(s.Key) && k < string(s.Value) {
					delete(m.data, k)
				}
			}
			m.deleteOps++
		}
		if !ok {
			*m = before
			failed := string(binary.BigEndian.AppendUint32(nil, uint32(i)))
			return reply{code: wire.ConditionFailed, arg: v.version, payload: failed}
		}
	}
	return reply{code: wire.OK, arg: m.timestamp}
}

func (m *model) inside(key []byte) bool {
	return bytes.Compare(key, m.desc.Start) >= 0 && bytes.Compare(key, m.desc.End) < 0
}

func decodeSteps(b []byte) []wire.Sub {
	var out []wire.Sub
	for len(b) > 0 {
		var s wire.Sub
		var err error
		if b, err = wire.DecodeSub(b, &s); err != nil {
			panic(err)
		}
		out = append(out, s)
	}
	return out
}

// dump renders everything that replicas must agree on; see store.dump.
func (m *model) dump() string {
	var b strings.Builder
	fmt.Fprintf(&b, "applied %d term %d stamp %d put %d/%d deletes %d\ndescriptor %s next %d\n",
		m.index, m.term, m.timestamp, m.putOps, m.putBytes, m.deleteOps, m.desc, m.desc.NextReplicaID)
	keys := make([]string, 0, len(m.data))
	for k := range m.data {
		keys = append(keys, k)
	}
	sort.Strings(keys)
	for _, k := range keys {
		fmt.Fprintf(&b, "%q @%d flags 0 expiry 0 = %q\n", k, m.data[k].version, m.data[k].value)
	}
	return b.String()
}

// A package variable of a test binary only: how many logs to try.
var metamorphicLogs = flag.Int("metamorphic-logs", 60, "random logs to apply under random cuts and crashes")

// TestCutsAndCrashesDoNotShow is rule S4: one log, applied under random cuts into calls and with crashes that lose an
// unsynced tail, gives the bytes and responses of the model that applies one operation at a time.
func TestCutsAndCrashesDoNotShow(t *testing.T) {
	first, n, named := uint64(seeds.One(t)), *metamorphicLogs, os.Getenv("SHARDD_SEED") != ""
	if named {
		n = 1
	} else if testing.Short() {
		n = min(n, 10)
	}
	codes := map[wire.Code]int{}
	crashes, lost := 0, 0
	for seed := first; seed < first+uint64(n); seed++ {
		t.Run(fmt.Sprintf("SHARDD_SEED=%d", seed), func(t *testing.T) {
			g := newGenerator(seed)
			log := make([]item, 80+g.rng.IntN(160))
			for i := range log {
				log[i] = g.next()
				for _, r := range log[i].replies {
					codes[r.code]++
				}
			}
			s := newStore(t)
			c, l := s.replay(log, rand.New(rand.NewPCG(seed, 2)))
			crashes, lost = crashes+c, lost+l
			if got, want := s.dump(), g.model.dump(); got != want {
				t.Errorf("stored\n%s\nwant\n%s", got, want)
			}
		})
	}
	// The test must have been about something.
	t.Logf("responses %v, %d crashes, %d entries lost and applied again", codes, crashes, lost)
	if !named {
		for _, c := range []wire.Code{wire.OK, wire.ConditionFailed, wire.EpochMismatch, wire.Invalid} {
			if codes[c] == 0 {
				t.Errorf("no response was %s", c)
			}
		}
		if crashes == 0 || lost == 0 {
			t.Errorf("%d crashes lost %d entries", crashes, lost)
		}
	}
}

// replay applies the log to its end and checks every response, those of repeated entries too. It returns the number of
// crashes and of entries that they lost.
func (s *store) replay(log []item, rng *rand.Rand) (crashes, lost int) {
	s.tb.Helper()
	first, synced := log[0].entry.Index, uint64(engine.InitialIndex)
	for at := 0; at < len(log); {
		sync := rng.IntN(6) == 0
		if log[at].desc != nil {
			s.confChange(log[at], sync)
			at++
		} else {
			n := 0
			for limit := 1 + rng.IntN(12); n < limit && at+n < len(log) && log[at+n].desc == nil; n++ {
			}
			s.applyItems(log[at:at+n], sync)
			at += n
		}
		applied := s.m.Applied().Index
		if sync {
			synced = applied
		}
		if rng.IntN(10) == 0 {
			s.crash([]int{0, 50, 100}[rng.IntN(3)], rng.Int64())
			crashes++
			now := s.m.Applied().Index
			if now < synced || now > applied {
				s.tb.Fatalf("applied %d after a crash, was %d, synced up to %d", now, applied, synced)
			}
			lost += int(applied - now)
			at, synced = int(now+1-first), now
		}
	}
	return crashes, lost
}

func (s *store) confChange(it item, sync bool) {
	s.tb.Helper()
	conf := engine.ConfStateOf(it.desc)
	b := s.engine.NewBatch()
	if err := s.m.ApplyConfState(b, it.entry.Index, it.entry.Term, &conf, it.desc); err != nil {
		s.tb.Fatal(err)
	}
	s.commit(b, sync)
}

func (s *store) applyItems(items []item, sync bool) {
	s.tb.Helper()
	ents := make([]raftpb.Entry, len(items))
	for i := range items {
		ents[i] = items[i].entry
	}
	for i, responses := range s.apply(ents, sync) {
		var got []reply
		for _, resp := range responses {
			got = append(got, replyOf(resp))
		}
		if !reflect.DeepEqual(got, items[i].replies) {
			s.tb.Fatalf("entry %d: responses %+v, want %+v", ents[i].Index, got, items[i].replies)
		}
	}
}

// Who waits for responses must not change what is stored.
func TestSinkDoesNotShow(t *testing.T) {
	seed := uint64(seeds.One(t))
	g := newGenerator(seed)
	s := newStore(t)
	for range 200 {
		it := g.next()
		if it.desc != nil {
			s.confChange(it, false)
			continue
		}
		b := s.engine.NewBatch()
		if err := s.m.Apply(b, []raftpb.Entry{it.entry}, nil); err != nil {
			t.Fatal(err)
		}
		s.commit(b, false)
	}
	if got, want := s.dump(), g.model.dump(); got != want {
		t.Fatalf("stored\n%s\nwant\n%s", got, want)
	}
}
