package etcdapi

import (
	"bytes"
	"crypto/sha256"
	"io"
	"slices"
	"time"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// snapshotBlobBytes bounds the bytes of one response.
const snapshotBlobBytes = 256 << 10

// Snapshot implements etcd's Maintenance service.
func (s *Server) Snapshot(_ *etcdpb.SnapshotRequest, stream etcdpb.Maintenance_SnapshotServer) error {
	c := callOf(stream.Context())
	return c.keyspaces.Snapshot(stream.Context(), c.name, c.caller.Admin(), func(size int64) io.Writer {
		return &snapshotWriter{stream: stream, conn: c.conn, remaining: size - sha256.Size}
	})
}

// snapshotWriter sends a file to a client.
type snapshotWriter struct {
	stream    etcdpb.Maintenance_SnapshotServer
	conn      *conn
	remaining int64 // as in etcd, the hash does not count
}

func (w *snapshotWriter) Write(b []byte) (sent int, err error) {
	for blob := range slices.Chunk(b, snapshotBlobBytes) {
		w.remaining = max(w.remaining-int64(len(blob)), 0)
		// A node runs only a few snapshots at a time, so a client that has stopped reading must not keep its turn.
		stalled := time.AfterFunc(transferTimeout, w.conn.end)
		err := w.stream.Send(&etcdpb.SnapshotResponse{RemainingBytes: uint64(w.remaining), Blob: bytes.Clone(blob)})
		if stalled.Stop(); err != nil {
			return sent, err
		}
		sent += len(blob)
	}
	return sent, nil
}
