package wal

import (
	"bytes"
	"flag"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/rowcache"
	"github.com/shardd/shardd/internal/test/golden"
)

func TestTheLayoutOfTheLogMatchesTheGoldenFiles(t *testing.T) {
	db, err := pebble.Open("", &pebble.Options{FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	state := lifecycle.New(nil)
	w := New(Config{State: state, MemTableBytes: 1 << 20,
		Metrics: Metrics{ReferencedBytes: prometheus.NewCounter(prometheus.CounterOpts{})}})
	w.mu.first, w.mu.open.pos = 3, posOf(3, 4096)
	b := batch.NewPool(db, rowcache.New(0), state).Get()
	raw := batch.Raw(b)
	raw.ClearLog(8)
	ents := []raftpb.Entry{{Term: 6, Index: 11, Data: []byte("a")}, {Term: 6, Index: 12, Data: bytes.Repeat([]byte("v"), 130)}}
	raw.LogOps = append(raw.LogOps,
		batch.LogOp{Kind: batch.OpAppend, Shard: 7, Entries: ents, From: 11, To: 10},
		batch.LogOp{Kind: batch.OpTruncate, Shard: 7, From: 11, To: 11})
	b.PutFrom(7, &ents[1], []byte("\x02key000001"), layout.ValueHeader{Version: 9}, ents[1].Data[1:])
	b.SetTruncated(7, layout.TruncatedState{Index: 11, Term: 6, Conf: raftpb.ConfState{
		Voters: []uint64{1, 2, 7}, Learners: []uint64{4}, VotersOutgoing: []uint64{1, 2, 3}, LearnersNext: []uint64{3}, AutoLeave: true,
	}})
	if _, _, err := w.Append(batch.Raw(b)); err != nil {
		t.Fatal(err)
	}
	f := framing{block: memBlock, salt: 0x1122334455667788}
	checkGolden(t, "wal_frame", f.seal(w.mu.open, true))
	want := checkpoint{framing: f, entries: posOf(1, 64), redo: posOf(2, 100), synced: posOf(3, 0)}
	file := appendCheckpoint(nil, want)
	checkGolden(t, "wal_checkpoint", file[:CheckpointLen])
	for _, at := range []int{5, MaxBlock + 5} {
		damaged := bytes.Clone(file)
		damaged[at]++
		if got, err := decodeCheckpoint(damaged); err != nil || got != want {
			t.Errorf("byte %d damaged: %+v, %v", at, got, err)
		}
	}
	want.needsHeader = true
	file = appendCheckpoint(nil, want)
	checkGolden(t, "wal_checkpoint_encrypted", file[:CheckpointLen])
	if got, err := decodeCheckpoint(file); err != nil || got != want {
		t.Errorf("encrypted: %+v, %v", got, err)
	}
}

func FuzzLogRecords(f *testing.F) {
	f.Add([]byte("e\x07\x0b\x01\x0b0123456789at\x07\x0bc\x08b\x02xyr\x01\x02\x00"))
	f.Fuzz(func(t *testing.T, frame []byte) {
		frame = append(make([]byte, frameHeaderLen), frame...)
		for r := readParts(frame, posOf(1, 0)); len(r.Rest) > 0; {
			p, err := r.next()
			if err != nil {
				return
			}
			for _, e := range p.entries {
				if e.pos.offset()+int(e.size) > len(frame) {
					t.Fatalf("an entry of %d bytes at %s", e.size, e.pos)
				}
			}
		}
	})
}

func TestTheLayoutOfTheWitnessMatchesTheGoldenFile(t *testing.T) {
	want := Witnessed{Format: 5, State: layout.MarkerReady, Manifest: FileEnd{7, 300}, Logs: [witnessedLogs]FileEnd{{9, 100}, {8, 200}}}
	want.Checkpoint = checkpoint{
		framing: framing{block: MaxBlock, salt: 0x1122}, entries: posOf(1, 64), redo: posOf(2, 100), synced: posOf(3, 0),
	}
	file := appendWitness(nil, &want)
	checkGolden(t, "witness", file)
	if got, err := DecodeWitness(file); err != nil || got != want || len(file) > 512 { // one sector
		t.Errorf("%d bytes: %+v, %v", len(file), got, err)
	}
	want.Checkpoint.Manifest = want.Manifest
	checkGolden(t, "wal_checkpoint_manifest", appendCheckpoint(nil, want.Checkpoint)[CheckpointLen:][:fileEndLen+layout.CRCLen])
}

func TestTheNewerCopyOfTheCheckpointCounts(t *testing.T) {
	older := checkpoint{framing: framing{block: memBlock}, entries: 1, redo: 2, synced: 3}
	newer := older
	newer.redo++
	a, b := appendCheckpoint(nil, older), appendCheckpoint(nil, newer)
	for _, file := range [][]byte{append(a[:MaxBlock:MaxBlock], b[MaxBlock:]...), append(b[:MaxBlock:MaxBlock], a[MaxBlock:]...)} {
		if got, err := decodeCheckpoint(file); err != nil || got != newer {
			t.Errorf("%+v, %v", got, err)
		}
	}
}

func checkGolden(t *testing.T, name string, got []byte) {
	t.Helper()
	golden.Compare(t, "testdata/"+name+".hex", golden.Hex(got), *update)
}

var update = flag.Bool("update", false, "write the golden files in testdata instead of comparing with them")
