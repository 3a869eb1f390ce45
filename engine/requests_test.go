package engine

import (
	"bytes"
	"fmt"
	"testing"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// putRequests stores n request records of each generation at the start of a shard, and some under its longest key.
func putRequests(b *Batch, d *base.Descriptor, n int, record []byte) {
	longest := append(bytes.Clone(d.Start), make([]byte, base.MaxKeySize+1-len(d.Start))...)
	for g := range uint8(RequestGenerations) {
		for i := range n {
			b.PutRequest(g, d.Start, wire.RequestID{byte(i), byte(len(record))}, record)
		}
		b.PutRequest(g, longest, wire.RequestID{byte(len(record))}, record)
	}
}

func requestsOf(t testing.TB, e *Engine, d *base.Descriptor) (rows []row) {
	for _, span := range layout.RequestSpans(d.Start, d.End) {
		rows = append(rows, rowsIn(t, e, span.Start, span.End)...)
	}
	return rows
}

func TestARequestRecordBelongsToTheRangeOfItsAnchor(t *testing.T) {
	keys := []string{"a", "a\x00", "a\x00\x00", "a\x00\x01", "a\x00\xff", "a\x01", "a\xff", "b"} // ascending
	for i, anchor := range keys {
		for bound := range keys {
			for _, id := range []wire.RequestID{{}, {0xff, 0xff}} {
				key := layout.AppendRequestKey(nil, 1, []byte(anchor), id)
				if in := layout.RequestSpans([]byte(keys[bound]), []byte("c"))[1].Contains(key); in != (i >= bound) {
					t.Errorf("the record of %q is in the range from %q: %t", anchor, keys[bound], in)
				}
			}
		}
	}
}

func TestASnapshotReplacesTheRequestRecordsOfItsRangeAndARemovalDeletesThem(t *testing.T) {
	for _, c := range installCases {
		for n := range 4 {
			asBatch, hasRecords := n&1 != 0, n&2 != 0
			t.Run(fmt.Sprintf("%s, as a batch %t, with records %t", c.name, asBatch, hasRecords), func(t *testing.T) {
				src, d := newEngine(t), ranged(7, c.lo, c.hi)
				st := AppliedState{Index: 50, Term: 8, Conf: ConfStateOf(d), Atomic: Atomic{Rotations: 5, Generations: 3}}
				commit(t, src, true, func(b *Batch) {
					b.CreateReplica(d, 1, 1, nil)
					b.SetApplied(7, &st)
					b.Put(dataKey(c.lo, 1), ValueHeader{Version: 7}, nil)
					putRequests(b, ranged(8, c.hi, "z"), 1, []byte("of a neighbour"))
					if hasRecords {
						putRequests(b, d, 20, []byte("new record"))
					}
				})
				v := mustView(t, src, 7)
				defer closeView(t, v)

				fs := NewMemFS()
				dst := mustOpen(t, installedBy(testOptions(t, fs), asBatch))
				in := c.prepare(t, dst)
				states, err := dst.LoadReplicas()
				if err != nil {
					t.Fatal(err)
				}
				commit(t, dst, true, func(b *Batch) {
					for _, st := range states {
						if st.Desc != nil {
							putRequests(b, st.Desc, 30, []byte("old"))
						}
					}
				})
				between := ranged(7, "Z", "g") // the neighbours' ranges end and start here
				neighbours := func(e *Engine) []row {
					return append(requestsOf(t, e, ranged(6, "A", "Z")), requestsOf(t, e, ranged(8, "g", "h"))...)
				}
				untouched := neighbours(dst)
				in.Staging = mustStage(t, dst, metaOf(v), allChunks(t, v, sized(400)))
				mustInstall(t, dst, in)
				crashed := mustOpen(t, testOptions(t, fs.CrashClone(0, 1)))
				mustClose(t, dst)
				defer mustClose(t, crashed)
				sameRows(t, "the records after the snapshot", requestsOf(t, crashed, between), requestsOf(t, src, d))
				if got := loadReplica(t, crashed, 7).Applied.Atomic; got != st.Atomic {
					t.Errorf("the applied state has %+v, want %+v", got, st.Atomic)
				}
				commit(t, crashed, true, func(b *Batch) { b.RemoveReplica(Removal{Shard: 7, IDs: IDRecord{NextReplicaID: 9}, Desc: d}) })
				sameRows(t, "the records after the removal", requestsOf(t, crashed, between), nil)
				sameRows(t, "the records of the neighbours", neighbours(crashed), untouched)
			})
		}
	}
}

func TestDamagedRequestRecordsStopTheReplicasThatOwnThemAndNoOthers(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	e := mustOpen(t, o)
	if err := e.WriteIdent(testIdent()); err != nil {
		t.Fatal(err)
	}
	const shards, records = 20, 20
	for i := 1; i <= shards; i++ {
		d := testDesc(base.ShardID(i), fmt.Sprintf("%08d", i), fmt.Sprintf("%08d", i+1))
		commit(t, e, false, func(b *Batch) {
			b.CreateReplica(d, 1, 1, nil)
			b.SetApplied(d.Shard, &AppliedState{Index: InitialIndex, Term: InitialTerm, Conf: ConfStateOf(d), Atomic: Atomic{Generations: 1}})
			for n := range records {
				b.PutRequest(0, d.Start, wire.RequestID{byte(n)}, noise(i*records+n, 1000))
			}
		})
	}
	if err := e.checkpoints.FlushAll(); err != nil {
		t.Fatal(err)
	}
	mustClose(t, e)
	name := localTables(t, o)[0]
	table := readFile(t, fs, name)
	table[len(table)/2] ^= 0x10
	writeFile(t, fs, name, table)

	e = mustOpen(t, o)
	defer mustClose(t, e)
	if lost, err := e.Salvage(); err != nil || lost == 0 || lost > 4 {
		t.Fatalf("%d of %d replicas lost records: %v", lost, shards, err)
	}
	states, err := e.LoadReplicas()
	if err != nil || len(states) != shards {
		t.Fatal(len(states), err)
	}
	for _, st := range states {
		if st.Damage == "" && len(requestsOf(t, e, st.Desc)) != records {
			t.Errorf("%s runs with %d of its %d records", st.Shard, len(requestsOf(t, e, st.Desc)), records)
		}
	}
}
