package apply

import (
	"fmt"
	"reflect"
	"strings"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/golden"
	"github.com/shardd/shardd/internal/wire"
)

// commands is a log with every operation and every step, with each outcome.
func commands() []struct {
	name string
	data []byte
} {
	put := func(k, v string) wire.Sub { return step(wire.OpPut, k, v) }
	stale := op(wire.OpPut, "c", "stale route")
	stale.Version--
	logs := []struct {
		name      string
		timestamp uint64
		ops       []wire.Op
	}{
		{"put", 1000, []wire.Op{op(wire.OpPut, "c", "one"), op(wire.OpPut, "d", "two"), op(wire.OpPut, "e", "three")}},
		{"put if version", 1100, []wire.Op{
			ifVersion(op(wire.OpPut, "c", "four"), 1000), ifVersion(op(wire.OpPut, "c", "five"), 1000),
		}},
		{"delete", 1050, []wire.Op{op(wire.OpDelete, "d", "")}}, // a clock that went back
		{"delete if version", 1200, []wire.Op{
			ifVersion(op(wire.OpDelete, "e", ""), 1001), ifVersion(op(wire.OpDelete, "e", ""), 1002),
		}},
		{"delete range", 1300, []wire.Op{op(wire.OpPut, "cc", "gone"), op(wire.OpDeleteRange, "ca", "cd")}},
		{"batch", 1400, []wire.Op{batchOp(
			step(wire.OpCheckAbsent, "d", ""), step(wire.OpCheckPresent, "c", ""), checkVersion("c", 1100),
			step(wire.OpCheckValue, "c", "four"), put("d", "six"), put("f", "seven"), put("fa", "eight"),
			step(wire.OpDelete, "f", ""), step(wire.OpDeleteRange, "f", "fz"), put("fb", "nine"),
		)}},
		{"batch, failing", 1500, []wire.Op{batchOp(put("c", "no"), step(wire.OpCheckAbsent, "d", ""))}},
		{"refused", 1600, []wire.Op{stale, op(wire.OpPut, "zzz", "out of range"), op(wire.OpDeleteRange, "f", "c")}},
	}
	var out []struct {
		name string
		data []byte
	}
	for i, l := range logs {
		out = append(out, struct {
			name string
			data []byte
		}{l.name, entry(engine.InitialIndex+1+uint64(i), 6, l.timestamp, l.ops...).Data})
	}
	return append(out, struct {
		name string
		data []byte
	}{"empty entry", nil})
}

// TestCommandsAreGolden pins the bytes of the log and what they mean: responses and state.
func TestCommandsAreGolden(t *testing.T) {
	var bytes, meaning golden.File
	s := newStore(t)
	for i, c := range commands() {
		bytes.Add(c.name, c.data)
		e := raftpb.Entry{Index: engine.InitialIndex + 1 + uint64(i), Term: 6, Data: c.data}
		var text strings.Builder
		for _, resp := range s.apply([]raftpb.Entry{e}, false)[0] {
			fmt.Fprintf(&text, "%s req %d arg %d epoch %d", resp.Code, resp.Req, resp.Arg, resp.Version)
			if resp.Code != wire.Invalid && len(resp.Payload) > 0 { // a reason is for people and may be reworded
				fmt.Fprintf(&text, " %x", resp.Payload)
			}
			text.WriteByte('\n')
		}
		meaning.Text(c.name, text.String())
	}
	meaning.Text("state", s.dump())
	bytes.Check(t, "commands.golden")
	meaning.Check(t, "outcomes.golden")
}

// FuzzApply feeds arbitrary entry bytes. Either both of two calls fail with nothing stored, or the responses and the
// stored bytes are the model's, in one call of two entries as in two calls of one.
func FuzzApply(f *testing.F) {
	for _, c := range commands() {
		f.Add(c.data)
	}
	g := newGenerator(1)
	for range 50 {
		f.Add(g.next().entry.Data)
	}
	s := newStore(f)
	runs := 0
	f.Fuzz(func(t *testing.T, data []byte) {
		s.tb = t
		if runs++; runs%256 == 0 { // thousands of range tombstones in one memtable make every read slow
			s.close()
			s.create()
		}
		start := s.reset()
		ents := []raftpb.Entry{
			{Index: start.index + 1, Term: start.term, Data: data}, {Index: start.index + 2, Term: start.term, Data: data},
		}
		one, oneErr := s.try(ents)
		oneDump := s.dump()

		s.reset()
		first, twoErr := s.try(ents[:1])
		second, err := s.try(ents[1:])
		if (oneErr == nil) != (twoErr == nil && err == nil) {
			t.Fatalf("in one call: %v; in two: %v, %v", oneErr, twoErr, err)
		}
		if oneErr != nil {
			return
		}
		want := append(start.apply(ents[0]), start.apply(ents[1])...)
		if !reflect.DeepEqual(one, want) || !reflect.DeepEqual(append(first, second...), want) {
			t.Fatalf("responses %+v and %+v, %+v, want %+v", one, first, second, want)
		}
		if two := s.dump(); oneDump != start.dump() || two != oneDump {
			t.Fatalf("stored %s\nand %s\nwant %s", oneDump, two, start.dump())
		}
	})
}

// reset brings the shard back to its first state with two keys, and returns the model of it.
func (s *store) reset() *model {
	d := testDescriptor()
	st := engine.AppliedState{
		Index: engine.InitialIndex, Term: engine.InitialTerm, Timestamp: 1000, Conf: engine.ConfStateOf(d),
	}
	m := newModel(d, st.Index, st.Term, st.Timestamp)
	b := s.engine.NewBatch()
	b.DeleteRange(base.UserStart(), base.UserEnd())
	b.SetDescriptor(d)
	b.SetApplied(d.Shard, &st)
	for i, k := range []string{"\x02c", "\x02d"} {
		v := modelValue{version: 999 + uint64(i), value: "value of " + k}
		b.Put([]byte(k), engine.ValueHeader{Version: v.version}, []byte(v.value))
		m.data[k] = v
	}
	s.commit(b, false)
	s.m = New(s.engine, d, st)
	return m
}

// try is apply for entries that may fault; then nothing is committed.
func (s *store) try(ents []raftpb.Entry) ([]reply, error) {
	var out []reply
	b := s.engine.NewBatch()
	err := s.m.Apply(b, ents, func(_, _ int, _ uint64, resp wire.Response) { out = append(out, replyOf(resp)) })
	if err != nil {
		b.Close()
		return nil, err
	}
	s.commit(b, false)
	return out, nil
}
