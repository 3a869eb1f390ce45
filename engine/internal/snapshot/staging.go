// Package snapshot receives Raft snapshots. It verifies and stages their chunks, and installs a complete snapshot as the replica
// of its shard. It does not decide whether a snapshot should be accepted, and it does not use the network.
//
// A snapshot in progress is a directory of tables, staging/<shard>-<replica>-<id>/. Each file is synced when it is written, so
// that Install only has to link it. The names are not synced, because Open removes all staged snapshots. Nothing in the database
// refers to the directory, so a crash or an error costs only the snapshot.
package snapshot

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"sync"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/chunk"
	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/late"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/space"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/tracker"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/wire"
)

// ChunkError says why a chunk was rejected. Nothing of the chunk has been kept, so it can be sent again.
type ChunkError struct {
	Shard base.ShardID
	Seq   uint32
	Err   error
}

// Error names the chunk and the reason.
func (e *ChunkError) Error() string { return fmt.Sprintf("chunk %d of %s: %v", e.Seq, e.Shard, e.Err) }

// Unwrap returns the reason: ErrCorrupt, ErrChunkOrder, or an error of the file system.
func (e *ChunkError) Unwrap() error { return e.Err }

// ErrChunkOrder reports a chunk that arrives out of order.
var ErrChunkOrder = errors.New("not the next chunk")

// Receiver stages and installs the Raft snapshots of a store. Fill in the exported fields before use. It is safe for concurrent use.
type Receiver struct {
	DB       *pebble.DB
	Dir      storefs.Dir
	State    *lifecycle.State
	Logger   *slog.Logger
	Gate     *clusterversion.Gate
	Quota    *ingest.Quota
	Ingester *ingest.Ingester
	Trackers *tracker.Set
	Expiries ingest.Expiries
	Batches  *batch.Pool
	Late     *late.Records
	Commit   func(b *batch.Batch, sync bool) error
	Space    func() (level space.SpaceLevel, free, low, critical uint64)

	// BatchBytes is the most that a snapshot may bring, and may replace, to be installed by a batch. 0 means never.
	BatchBytes uint64

	Chunks, ChunkBytes, Installs, InstallSeconds prometheus.Counter

	live sync.Map // the directories of the snapshots in progress
}

// Staging collects the chunks of one Raft snapshot. It ends with Install or Remove. Only one goroutine may use it at a time,
// except that Chunks, Bytes, Resume and Meta may be called from anywhere.
type Staging struct {
	rc   *Receiver
	meta *layout.SnapshotMeta
	dir  string

	files    []string     // the staged tables, in key order
	records  []recordSpan // as layout.RecordSpans has them
	local    int          // numbers the small tables of Install
	reserved uint64
	removed  bool
	raw      uint64          // bytes of all rows
	rows     []keptChunk     // all chunks, as long as they fit into one batch
	expiring map[uint32]bool // the chunks that have rows with an expiry
	expiries ingest.StagedKeys

	mu struct {
		sync.Mutex
		chunks uint32
		bytes  uint64
		span   byte   // of the last chunk
		last   []byte // key of the last row
	}
}

// recordSpan is a span of the local space that the snapshot replaces.
type recordSpan struct {
	wire.Span
	rest []byte // the key up to which the staged tables replace the span
}

// keptChunk is a chunk of a small snapshot, with the table as it was received.
type keptChunk struct {
	span wire.Span // that holds its keys
	sst  []byte
}

// recordsOf returns the span of records that a chunk belongs to, or nil if there is none.
func (s *Staging) recordsOf(c *chunk.Chunk) *recordSpan {
	for i := range s.records {
		if r := &s.records[i]; r.Start[1] == c.Span && r.Contains(c.First) {
			return r
		}
	}
	return nil
}

// NewStaging creates the directory for a snapshot and reserves its announced size. id tells the attempts to send it apart.
func (rc *Receiver) NewStaging(m *layout.SnapshotMeta, id [16]byte) (*Staging, error) {
	if rc.State.Stopped() {
		return nil, rc.State.StopErr()
	}
	s := &Staging{rc: rc, meta: m, reserved: m.ApproxBytes, expiring: make(map[uint32]bool)}
	s.dir = rc.Dir.PathJoin(rc.Dir.Path, ingest.StagingDir, fmt.Sprintf("%d-%d-%x", m.Shard, m.To, id))
	for _, span := range layout.RecordSpans(m.Desc) {
		s.records = append(s.records, recordSpan{span, span.Start})
	}
	if err := rc.begin(s, id); err != nil {
		return nil, fmt.Errorf("stage %s: %w", layout.ReceiverName(m), err)
	}
	return s, nil
}

func (rc *Receiver) begin(s *Staging, id [16]byte) error {
	if err := layout.CheckSnapshotMeta(s.meta); err != nil {
		return err
	}
	if err := rc.Quota.Reserve(s.reserved); err != nil {
		return err
	}
	if _, live := rc.live.LoadOrStore(s.dir, nil); live {
		rc.Quota.Release(s.reserved)
		return fmt.Errorf("snapshot %x is being staged already", id)
	}
	err := rc.Dir.RemoveAll(s.dir) // an earlier removal may have failed
	if err == nil {
		err = rc.Dir.MkdirAll(s.dir, 0o755)
	}
	if err != nil {
		rc.release(s)
	}
	return err
}

func (rc *Receiver) release(s *Staging) {
	rc.Quota.Release(s.reserved)
	rc.live.Delete(s.dir)
}

// Meta returns the description of the snapshot. The caller must not change it.
func (s *Staging) Meta() *layout.SnapshotMeta { return s.meta }

// Chunks returns how many chunks have been staged, which is also the number of the next chunk.
func (s *Staging) Chunks() uint32 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.chunks
}

// Bytes returns the size of the tables that have been staged.
func (s *Staging) Bytes() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.bytes
}

// Resume returns the key at which the next chunk starts, for View.Chunk. It is nil for the first chunk.
func (s *Staging) Resume() []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.chunks == 0 {
		return nil
	}
	return append(bytes.Clone(s.mu.last), 0)
}

// Add verifies a chunk and stages it. When Add returns nil, the file has been written and synced. A *ChunkError, or an error that
// wraps a *StagingFullError, leaves the staging unchanged, so the chunk may be sent again. A full disk is such an error. A sync
// that fails for another reason stops the store.
func (s *Staging) Add(c *chunk.Chunk) error {
	if s.removed {
		return fmt.Errorf("stage %s: the staged files have been removed", layout.ReceiverName(s.meta))
	}
	if s.rc.State.Stopped() {
		return s.rc.State.StopErr()
	}
	table, end, err := s.examine(c)
	if err != nil {
		return &ChunkError{Shard: s.meta.Shard, Seq: c.Seq, Err: err}
	}
	if want := s.Bytes() + uint64(len(table)); want > s.reserved {
		if err := s.rc.Quota.Reserve(want - s.reserved); err != nil {
			return fmt.Errorf("stage %s: %w", layout.ReceiverName(s.meta), err)
		}
		s.reserved = want
	}
	records, span := s.recordsOf(c), wire.Span{Start: s.meta.Desc.Start, End: s.meta.Desc.End}
	if records != nil {
		span = records.Span
	}
	var kept []keptChunk
	if s.raw+c.RawBytes <= s.rc.BatchBytes { // copy first: the file system may change what it is given to write
		kept = append(s.rows, keptChunk{span, bytes.Clone(c.SST)})
	}
	name, err := s.write(ingest.TableName(int(s.Chunks())), table)
	if err != nil {
		return &ChunkError{Shard: s.meta.Shard, Seq: c.Seq, Err: err}
	}
	s.files = append(s.files, name)
	if records != nil {
		records.rest = end
	}
	s.rows, s.raw = kept, s.raw+c.RawBytes
	s.mu.Lock()
	s.mu.chunks++
	s.mu.bytes += uint64(len(table))
	s.mu.span, s.mu.last = c.Span, bytes.Clone(c.Last)
	s.mu.Unlock()
	s.rc.Chunks.Inc()
	s.rc.ChunkBytes.Add(float64(len(table)))
	return nil
}

// examine verifies a chunk and returns the table to stage. A table of data is staged as it is, because the excise clears its
// range. The spans of records are not excised. So a table of records is rebuilt with a range tombstone that reaches from the end of
// the previous table to the returned key end.
func (s *Staging) examine(c *chunk.Chunk) (table, end []byte, err error) {
	if err := chunk.Check(c); err != nil {
		return nil, nil, err
	}
	s.mu.Lock()
	chunks, span, last := s.mu.chunks, s.mu.span, s.mu.last
	s.mu.Unlock()
	switch sum := layout.Checksum(c.SST); {
	case c.Seq != chunks:
		return nil, nil, fmt.Errorf("%w, which is chunk %d", ErrChunkOrder, chunks)
	case chunks > 0 && span == chunk.SpanData && c.Span == chunk.SpanSession:
		return nil, nil, fmt.Errorf("%w: sessions must come before data", ErrChunkOrder)
	case chunks > 0 && bytes.Compare(c.First, last) <= 0:
		return nil, nil, fmt.Errorf("%w: this chunk starts at %x, but the previous chunk ends at %x", ErrChunkOrder, c.First, last)
	case uint64(c.Size) != uint64(len(c.SST)):
		return nil, nil, fmt.Errorf("the table has %d bytes, want %d: %w", len(c.SST), c.Size, storeerr.ErrCorrupt)
	case sum != c.CRC:
		return nil, nil, fmt.Errorf("checksum %08x, want %08x: %w", sum, c.CRC, storeerr.ErrCorrupt)
	}
	delete(s.expiring, c.Seq) // a rejected chunk may have set it
	if c.Span == chunk.SpanData {
		return c.SST, nil, walk(c, s.meta.Desc.Start, s.meta.Desc.End, func(key, value []byte) error {
			h, _, err := layout.DecodeValue(value)
			if err != nil {
				return fmt.Errorf("value of %x: %w", key, err)
			}
			if h.Expiry != 0 {
				s.expiring[c.Seq] = true
			}
			return nil
		})
	}
	records := s.recordsOf(c)
	if records == nil {
		return nil, nil, fmt.Errorf("the key %x is outside the records of the shard: %w", c.First, storeerr.ErrCorrupt)
	}
	end = lsm.KeyAfter(c.Last)
	table, err = sst.Build(s.rc.Gate.Active(), len(c.SST), func(w *sstable.Writer) error {
		if err := walk(c, records.Start, records.End, w.Set); err != nil {
			return err
		}
		return w.DeleteRange(records.rest, end)
	})
	return table, end, err
}

// walk calls f for each row of a chunk. It fails unless the rows lie in [lo, hi) and match the chunk's header.
func walk(c *chunk.Chunk, lo, hi []byte, f func(key, value []byte) error) error {
	t, err := sst.Walk(c.SST, lo, hi, f)
	matches := t.Rows == uint64(c.Rows) && t.RawBytes == c.RawBytes && bytes.Equal(t.First, c.First) && bytes.Equal(t.Last, c.Last)
	if err != nil || matches {
		return err
	}
	return fmt.Errorf("the table has %d rows of %d bytes in [%x, %x], want %d rows of %d bytes in [%x, %x]: %w",
		t.Rows, t.RawBytes, t.First, t.Last, c.Rows, c.RawBytes, c.First, c.Last, storeerr.ErrCorrupt)
}

// indexExpiries adds the staged rows to the expiry index (E4). Call it after all files are written. On a full disk, a failed file
// costs only the snapshot, but a failed write to the write-ahead log stops the store.
func (s *Staging) indexExpiries() error {
	for i, file := range s.files {
		if !s.expiring[uint32(i)] {
			continue
		}
		table, err := storefs.ReadFile(s.rc.Dir.FS, file)
		if err != nil {
			return err
		}
		var entries []layout.Expiring
		_, err = sst.Walk(table, s.meta.Desc.Start, s.meta.Desc.End, func(key, value []byte) error {
			h, _, err := layout.DecodeValue(value)
			if h.Expiry != 0 {
				entries = append(entries, layout.Expiring{Expiry: h.Expiry, Key: bytes.Clone(key)})
			}
			return err
		})
		if err == nil {
			err = s.rc.Expiries.Stage(&s.expiries, entries)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// write writes and syncs a table in the staging directory. After an error it tries to remove the file.
func (s *Staging) write(name string, table []byte) (path string, err error) {
	path = s.rc.Dir.PathJoin(s.dir, name)
	f, err := s.rc.Dir.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return "", err
	}
	// Write in pieces, so that the kernel starts early and other syncs do not wait for the whole table.
	const piece = 1 << 20
	for at := 0; err == nil && at < len(table); at += piece {
		_, err = f.Write(table[at:min(len(table), at+piece)])
	}
	if err == nil {
		err = f.Sync()
	}
	if err = cmp.Or(err, f.Close()); err == nil && s.rc.State.Stopped() {
		err = s.rc.State.StopErr() // a stopped store only pretends to sync
	}
	if err != nil {
		return "", errors.Join(err, storefs.IgnoreMissing(s.rc.Dir.Remove(path)))
	}
	return path, nil
}

// Remove deletes the staged files. A second call does nothing. The next Open removes any file that cannot be deleted now.
func (s *Staging) Remove() error {
	if s.removed {
		return nil
	}
	s.removed, s.rows = true, nil
	s.rc.Expiries.Unstage(&s.expiries)
	err := s.rc.Dir.RemoveAll(s.dir)
	s.rc.release(s)
	if err != nil {
		return fmt.Errorf("remove staging of %s: %w", layout.ReceiverName(s.meta), err)
	}
	return nil
}
