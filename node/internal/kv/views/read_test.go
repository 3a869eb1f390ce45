package views

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func openEngine(t testing.TB, fs *engine.FS) *engine.Engine {
	e := must(engine.Open(engine.Options{Dir: "data", FS: fs, Fatal: func(err error) { t.Error(err) }}))
	t.Cleanup(func() {
		if err := e.Close(); err != nil {
			t.Error(err)
		}
	})
	return e
}

func write(t *testing.T, e *engine.Engine, f func(*engine.Batch)) {
	b := e.NewBatch()
	defer b.Close()
	f(b)
	if err := e.Commit(b, false); err != nil {
		t.Fatal(err)
	}
}

// Random rows, tombstones and an open batch are read in pages that end at every kind of limit, and compared with a map.
func TestReadsLayCountedParticipantsOverTheRows(t *testing.T) {
	const keys = 30
	e, rng, all := openEngine(t, engine.NewMemFS()), rand.New(rand.NewPCG(1, 2)), wire.UserSpan(nil, nil)
	key := func(i int) []byte { return base.UserKey(fmt.Appendf(nil, "%02d", i)) }
	text := func(rows []*pb.Row) (out []string) {
		for _, r := range rows {
			out = append(out, fmt.Sprintf("%s=%s@%d", r.Key, r.Value, r.Version))
		}
		return out
	}
	stored := make(map[int]*pb.Row)
	for round := range 200 {
		for range 5 {
			write(t, e, func(b *engine.Batch) {
				if i, value := rng.IntN(keys), fmt.Append(nil, round); rng.IntN(2) == 0 {
					b.Put(key(i), engine.ValueHeader{Version: 1}, value)
					stored[i] = &pb.Row{Key: key(i)[1:], Value: value, Version: 1}
				} else {
					b.Delete(key(i))
					delete(stored, i)
				}
			})
		}
		model, participant := maps.Clone(stored), wire.Participant{Spans: []wire.Span{all}}
		for n := range rng.IntN(16) {
			i := rng.IntN(keys)
			step := wire.Sub{Code: wire.OpCheckAbsent, Key: key(i)}
			switch rng.IntN(5) {
			case 0, 1:
				step.Code, step.Value = wire.OpPut, fmt.Append(nil, "step", n)
				model[i] = &pb.Row{Key: key(i)[1:], Value: step.Value, Version: 9}
			case 2:
				step.Code = wire.OpDelete
				delete(model, i)
			case 3:
				step.Code, step.Value = wire.OpDeleteRange, key(i+4)
				maps.DeleteFunc(model, func(k int, _ *pb.Row) bool { return k >= i && k < i+4 })
			}
			participant.Steps = step.Append(participant.Steps)
		}
		p := &pb.ViewPlan{Ranges: []*pb.ViewRange{{}}}
		for i, s := range []wire.Span{{Start: all.Start, End: key(15)}, {Start: key(15), End: all.End}} {
			write(t, e, func(b *engine.Batch) {
				b.PutParticipant(base.ShardID(2+i), engine.ParticipantName{}, participant.Encode())
				b.SetApplied(base.ShardID(2+i), &engine.AppliedState{})
			})
			p.Shards = append(p.Shards, &pb.ViewShard{ShardId: uint64(2 + i), Start: s.Start, End: s.End, Nodes: []uint64{1},
				Parts: []*pb.CountedPart{{Version: 9, Start: all.Start, End: all.End}}})
		}
		c := &viewCopy{node: 1, plan: newPlan(p), work: engine.Work{Keys: 1 + rng.IntN(40)},
			data: must(e.OpenMultiView([]*base.Descriptor{{Start: all.Start, End: all.End}}))}

		lo, hi := rng.IntN(16), 16+rng.IntN(15)
		var want []*pb.Row
		var asked [][]byte
		for i := lo; i < hi; i++ {
			if asked = append(asked, key(i)[1:]); model[i] != nil {
				want = append(want, model[i])
			}
		}
		if got := text(must(c.get(asked)).Rows); !slices.Equal(got, text(want)) {
			t.Errorf("round %d: get\n%v, want\n%v", round, got, text(want))
		}
		var walked []*pb.Row
		for _, sh := range p.Shards {
			span, _ := wire.Span{Start: key(lo), End: key(hi)}.Within(sh.Start, sh.End)
			err := c.walk(sh, span, func(r wire.Row) error {
				walked = append(walked, &pb.Row{Key: slices.Clone(r.Key[1:]), Value: slices.Clone(r.Value), Version: r.Version})
				return nil
			}, func() error { return nil })
			if state := must(c.state(sh)); err != nil || state != "" {
				t.Fatalf("round %d: state %q under an open batch; %v", round, state, err)
			}
		}
		if !slices.Equal(text(walked), text(want)) {
			t.Errorf("round %d: walk\n%v, want\n%v", round, text(walked), text(want))
		}
		for _, reverse := range []bool{false, true} {
			req := &pb.ScanViewRequest{Start: key(lo)[1:], End: key(hi)[1:], Reverse: reverse, Limit: rng.Uint32N(4)}
			var got []string
			for pages := 0; req.Start != nil && req.End != nil; pages++ {
				resp := must(c.scan(req, pageBytes))
				if pages > 3*keys || req.Limit > 0 && len(resp.Rows) > int(req.Limit) {
					t.Fatalf("round %d: page %d of %v is %v", round, pages, req, resp)
				}
				if got = append(got, text(resp.Rows)...); reverse {
					req.End = resp.Next
				} else {
					req.Start = resp.Next
				}
			}
			if !slices.Equal(got, text(want)) {
				t.Errorf("round %d: scan, reverse %t\n%v, want\n%v", round, reverse, got, text(want))
			}
			slices.Reverse(want)
		}
		c.data.Close()
	}
}
