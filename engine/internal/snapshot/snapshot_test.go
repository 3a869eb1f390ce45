package snapshot

import (
	"bytes"
	"errors"
	"reflect"
	"testing"

	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine/internal/chunk"
	"github.com/shardd/shardd/engine/internal/enginetest"
	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

// chunkOf returns a chunk with one row.
func chunkOf(t *testing.T, seq uint32, key []byte) *chunk.Chunk {
	h := layout.ValueHeader{Version: 1}
	value := make([]byte, layout.ValueLen(h, 0))
	layout.PutValue(value, h, nil)
	table, err := sst.Build(clusterversion.Latest, 0, func(w *sstable.Writer) error { return w.Set(key, value) })
	testutil.Must(t, err)
	return &chunk.Chunk{
		Seq: seq, Span: chunk.SpanData, First: key, Last: key, Rows: 1, RawBytes: uint64(len(key) + len(value)),
		Size: uint32(len(table)), CRC: layout.Checksum(table), SST: table,
	}
}

func TestAStagingAcceptsOnlyTheNextChunkOfItsRangeAndReturnsItsQuota(t *testing.T) {
	counter := prometheus.NewCounter(prometheus.CounterOpts{})
	rc := &Receiver{
		Dir: storefs.Dir{FS: vfs.NewMem(), Path: "data"}, State: lifecycle.New(nil), Quota: &ingest.Quota{Limit: 1 << 20},
		Expiries: ingest.Expiries{Unstage: func(*ingest.StagedKeys) {}}, Chunks: counter, ChunkBytes: counter,
		Tables: func() ingest.TableOptions {
			return ingest.TableOptions{WriterOptions: sst.WriterOptions(clusterversion.Latest), FullBytes: 1 << 20}
		},
	}
	d := enginetest.Desc(7, 10, 20)
	meta := &layout.SnapshotMeta{
		Shard: 7, From: 1, To: 2, FromStore: 1, ToStore: 2, RaftTerm: 9, Desc: d, ApproxBytes: 1,
		Applied: layout.AppliedState{Index: 50, Term: 8, Conf: layout.ConfStateOf(d)},
	}
	s, err := rc.NewStaging(meta, [16]byte{})
	testutil.Must(t, err)
	if _, err := rc.NewStaging(meta, [16]byte{}); err == nil {
		t.Error("one attempt is staged twice")
	}
	testutil.Must(t, s.Add(chunkOf(t, 0, enginetest.Key(12))))
	for _, c := range []struct {
		name  string
		chunk *chunk.Chunk
		want  error
	}{
		{"a skipped number", chunkOf(t, 2, enginetest.Key(13)), ErrChunkOrder},
		{"a repeated key", chunkOf(t, 1, enginetest.Key(12)), ErrChunkOrder},
		{"a key outside the shard", chunkOf(t, 1, enginetest.Key(20)), storeerr.ErrCorrupt},
		{"the right chunk after invalid rows", chunkOf(t, 1, enginetest.Key(13)), storeerr.ErrCorrupt},
	} {
		if err := s.Add(c.chunk); !errors.Is(err, c.want) {
			t.Errorf("%s: %v", c.name, err)
		}
	}
	if s.Chunks() != 1 || !bytes.Equal(s.Resume(), lsm.KeyAfter(enginetest.Key(12))) || rc.Quota.Used() < s.Bytes() {
		t.Errorf("%d chunks of %d bytes, %d reserved, resume at %q", s.Chunks(), s.Bytes(), rc.Quota.Used(), s.Resume())
	}
	if testutil.Must(t, s.Remove(), s.Remove()); rc.Quota.Used() != 0 {
		t.Errorf("%d bytes stay reserved", rc.Quota.Used())
	}
}

func TestOldDataOutsideTheNewRangeIsFound(t *testing.T) {
	got := outside(enginetest.Desc(1, 10, 20), []*base.Descriptor{enginetest.Desc(2, 22, 30), enginetest.Desc(1, 5, 22), enginetest.Desc(3, 12, 14)})
	want := wire.Spans{{Start: enginetest.Key(5), End: enginetest.Key(10)}, {Start: enginetest.Key(20), End: enginetest.Key(30)}}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
