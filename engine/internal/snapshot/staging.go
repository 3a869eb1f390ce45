// Package snapshot receives Raft snapshots. It verifies and stages their chunks, and installs a complete snapshot as the replica
// of its shard. It does not decide whether a snapshot should be accepted, and it does not use the network.
//
// A snapshot in progress is a directory of tables, staging/<shard>-<replica>-<id>/. Each table is synced when it is complete, so
// that Install only has to link it. The names are not synced, because Open removes all staged snapshots. Nothing in the database
// refers to the directory, so a crash or an error costs only the snapshot.
//
// The size of a chunk follows the rate of its stream, and may be as low as 1 MiB. A terabyte of such tables would be a million files.
// So the rows of many chunks go into one table, which has the options of the store's last level. That table stays open while a broken
// stream is resumed. A resumed stream needs nothing to be durable, because a snapshot does not outlive the receiver's process.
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

// ChunkError says why a chunk was rejected.
type ChunkError struct {
	Shard base.ShardID
	Seq   uint32
	Err   error
}

// Error names the chunk and the reason.
func (e *ChunkError) Error() string { return fmt.Sprintf("chunk %d of %s: %v", e.Seq, e.Shard, e.Err) }

// Unwrap returns the reason: ErrCorrupt, ErrChunkOrder, or an error of the file system.
func (e *ChunkError) Unwrap() error { return e.Err }

var (
	// ErrChunkOrder reports a chunk that arrives out of order.
	ErrChunkOrder = errors.New("not the next chunk")
	// ErrChunkChecksum reports a chunk that was damaged after its sender had built it. It matches ErrCorrupt.
	ErrChunkChecksum = fmt.Errorf("wrong checksum: %w", storeerr.ErrCorrupt)

	errRemoved = errors.New("the staged files have been removed")
)

// Receiver stages and installs the Raft snapshots of a store. Fill in the exported fields before use. It is safe for concurrent use.
type Receiver struct {
	DB       *pebble.DB
	Dir      storefs.Dir
	State    *lifecycle.State
	Logger   *slog.Logger
	Gate     *clusterversion.Gate
	Tables   func() ingest.TableOptions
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

	live sync.Map // the snapshots in progress, by directory
}

// Close closes the unfinished tables of the snapshots that nobody has removed. The next Open removes their files.
func (rc *Receiver) Close() {
	for _, value := range rc.live.Range {
		s := value.(*Staging)
		if s.writing.TryLock() { // otherwise its user is still at work, perhaps on a stalled disk, and will remove it
			s.abortLocked(storeerr.ErrStopped)
			s.writing.Unlock()
		}
	}
}

// Staging collects the chunks of one Raft snapshot. It ends with Install or Remove. Only one goroutine may use it at a time,
// except that Chunks, Bytes, Resume and Meta may be called from anywhere.
type Staging struct {
	rc   *Receiver
	meta *layout.SnapshotMeta
	dir  string

	writing struct {
		sync.Mutex // held while tables are written; only Receiver.Close competes for it
		data       ingest.Writer
		failure    error // why the tables are incomplete for good
	}

	files    []string     // the staged tables of records
	records  []recordSpan // as layout.RecordSpans has them
	local    int          // numbers the tables that are not data
	reserved uint64
	removed  bool
	raw      uint64       // bytes of all rows
	rows     []keptChunk  // all chunks, as long as they fit into one batch
	expiring map[int]bool // the numbers of the tables of data that have rows with an expiry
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
	s := &Staging{rc: rc, meta: m, reserved: m.ApproxBytes, expiring: make(map[int]bool)}
	s.dir = rc.Dir.PathJoin(rc.Dir.Path, ingest.StagingDir, fmt.Sprintf("%d-%d-%x", m.Shard, m.To, id))
	s.writing.data = ingest.Writer{Dir: storefs.Dir{FS: rc.Dir.FS, Path: s.dir}, Options: rc.Tables()}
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
	if _, live := rc.live.LoadOrStore(s.dir, s); live {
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

// Chunks returns how many chunks have been staged, which is also the number of the next chunk.
func (s *Staging) Chunks() uint32 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.chunks
}

// Bytes returns the size of the chunks that have been staged.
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

// Add verifies a chunk and stages its rows. After ErrChunkOrder, ErrChunkChecksum or a *StagingFullError, the staging is unchanged, so
// the right chunk may follow. Invalid rows or a failed write leave part of the chunk in a table, and the staging can then only be removed.
// A full disk is such an error. A sync that fails for another reason stops the store.
func (s *Staging) Add(c *chunk.Chunk) error {
	s.writing.Lock()
	defer s.writing.Unlock()
	if s.rc.State.Stopped() {
		return s.rc.State.StopErr()
	}
	if err := s.writing.failure; err != nil {
		return fmt.Errorf("stage %s: %w", layout.ReceiverName(s.meta), err)
	}
	if err := s.checkHeader(c); err != nil {
		return &ChunkError{Shard: s.meta.Shard, Seq: c.Seq, Err: err}
	}
	if want := s.Bytes() + uint64(c.Size); want > s.reserved {
		if err := s.rc.Quota.Reserve(want - s.reserved); err != nil {
			return fmt.Errorf("stage %s: %w", layout.ReceiverName(s.meta), err)
		}
		s.reserved = want
	}
	add := s.addRecords
	if c.Span == chunk.SpanData {
		add = s.addDataLocked
	}
	span, err := add(c)
	if err != nil {
		s.abortLocked(err)
		return &ChunkError{Shard: s.meta.Shard, Seq: c.Seq, Err: err}
	}
	s.raw += c.RawBytes
	if s.raw <= s.rc.BatchBytes {
		s.rows = append(s.rows, keptChunk{span, bytes.Clone(c.SST)})
	} else {
		s.rows = nil
	}
	s.mu.Lock()
	s.mu.chunks++
	s.mu.bytes += uint64(c.Size)
	s.mu.span, s.mu.last = c.Span, bytes.Clone(c.Last)
	s.mu.Unlock()
	s.rc.Chunks.Inc()
	s.rc.ChunkBytes.Add(float64(c.Size))
	return nil
}

// checkHeader verifies that a chunk is the next one, and has arrived as it was sent.
func (s *Staging) checkHeader(c *chunk.Chunk) error {
	if err := chunk.Check(c); err != nil {
		return err
	}
	s.mu.Lock()
	chunks, span, last := s.mu.chunks, s.mu.span, s.mu.last
	s.mu.Unlock()
	switch sum := layout.Checksum(c.SST); {
	case uint64(c.Size) != uint64(len(c.SST)):
		return fmt.Errorf("the table has %d bytes, want %d: %w", len(c.SST), c.Size, storeerr.ErrCorrupt)
	case sum != c.CRC:
		return fmt.Errorf("got %08x, want %08x: %w", sum, c.CRC, ErrChunkChecksum)
	case c.Seq != chunks:
		return fmt.Errorf("%w, which is chunk %d", ErrChunkOrder, chunks)
	case chunks > 0 && span == chunk.SpanData && c.Span == chunk.SpanSession:
		return fmt.Errorf("%w: sessions must come before data", ErrChunkOrder)
	case chunks > 0 && bytes.Compare(c.First, last) <= 0:
		return fmt.Errorf("%w: this chunk starts at %x, but the previous chunk ends at %x", ErrChunkOrder, c.First, last)
	}
	return nil
}

// addDataLocked appends the rows of a chunk to the tables of data, and returns the shard's range.
func (s *Staging) addDataLocked(c *chunk.Chunk) (wire.Span, error) {
	span, w := wire.Span{Start: s.meta.Desc.Start, End: s.meta.Desc.End}, &s.writing.data
	return span, walk(c, span.Start, span.End, func(key, value []byte) error {
		h, _, err := layout.DecodeValue(value)
		if err != nil {
			return fmt.Errorf("value of %x: %w", key, err)
		}
		err = w.Set(key, value)
		if h.Expiry != 0 {
			s.expiring[w.Tables-1] = true
		}
		return err
	})
}

// addRecords stages a chunk of records as one table, and returns their span. An excise clears the range of data, but not the spans of
// records. So the table gets a range tombstone that reaches from the end of the previous table to its own end.
func (s *Staging) addRecords(c *chunk.Chunk) (wire.Span, error) {
	records := s.recordsOf(c)
	if records == nil {
		return wire.Span{}, fmt.Errorf("the key %x is outside the records of the shard: %w", c.First, storeerr.ErrCorrupt)
	}
	end := lsm.KeyAfter(c.Last)
	table, err := sst.Build(s.rc.Gate.Active(), len(c.SST), func(w *sstable.Writer) error {
		if err := walk(c, records.Start, records.End, w.Set); err != nil {
			return err
		}
		return w.DeleteRange(records.rest, end)
	})
	if err != nil {
		return wire.Span{}, err
	}
	path, err := s.write(table)
	if err != nil {
		return wire.Span{}, err
	}
	s.files, records.rest = append(s.files, path), end
	return records.Span, nil
}

// Finish completes and syncs the last table. Install does so too, but a caller may not want to wait for the disk there. After an error,
// the staging can only be removed.
func (s *Staging) Finish() error {
	s.writing.Lock()
	defer s.writing.Unlock()
	if err := s.writing.data.EndTable(); err != nil {
		s.abortLocked(err)
	}
	if s.rc.State.Stopped() {
		return s.rc.State.StopErr() // a stopped store only pretends to sync
	}
	return s.writing.failure
}

// abortLocked closes the unfinished table, and makes all later calls but Remove fail.
func (s *Staging) abortLocked(why error) {
	s.writing.data.Abort()
	s.writing.failure = why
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
	return s.rc.Expiries.Index(&s.expiries, func(visit func(key, stored []byte) error) error {
		for i, file := range s.writing.data.Files {
			if !s.expiring[i] {
				continue
			}
			if err := sst.WalkFile(s.rc.Dir.FS, file, s.meta.Desc.Start, s.meta.Desc.End, visit); err != nil {
				return err
			}
		}
		return nil
	})
}

// write writes and syncs a table that was built in memory. After an error it tries to remove the file.
func (s *Staging) write(table []byte) (path string, err error) {
	s.local++
	path = s.rc.Dir.PathJoin(s.dir, "local"+ingest.TableName(s.local))
	f, err := s.rc.Dir.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return "", err
	}
	_, err = f.Write(table)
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
	s.writing.Lock()
	s.abortLocked(errRemoved)
	s.writing.Unlock()
	s.rc.Expiries.Unstage(&s.expiries)
	err := s.rc.Dir.RemoveAll(s.dir)
	s.rc.release(s)
	if err != nil {
		return fmt.Errorf("remove staging of %s: %w", layout.ReceiverName(s.meta), err)
	}
	return nil
}
