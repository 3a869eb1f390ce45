// Package diagnose gathers what `shardctl doctor` and `shardctl locks` ask of a node. None of it needs the meta shard, because
// these commands are used when the cluster is broken. The package only measures: cmd/shardctl/internal/doctor judges the results.
package diagnose

import (
	"context"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/sysinfo"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/health"
)

const (
	syncSamples = 9
	pingSamples = 5
)

// Disk measures the free space and the latency of syncs. dataDir is "" if the engine does not use the file system of the OS.
func Disk(ctx context.Context, eng *engine.Engine, dataDir string) *pb.DiskStats {
	d := &pb.DiskStats{CapacityBytes: eng.DiskCapacity()}
	_, d.FreeBytes, d.LowBytes, _ = eng.Space()
	if dir, err := filepath.Abs(dataDir); err == nil && dataDir != "" {
		if dir, err = filepath.EvalSymlinks(dir); err == nil {
			d.FileSystem, d.UnsafeOptions = sysinfo.Mount(os.DirFS("/"), dir)
		}
	}
	for range syncSamples {
		took, err := eng.MeasureSync(ctx)
		if err != nil {
			// A slow disk can also run out of time. That is no error, because its samples show the slowness.
			if len(d.SyncMicros) == 0 || health.DiskStall(eng) != nil {
				d.SyncError = err.Error()
			}
			break
		}
		d.SyncMicros = append(d.SyncMicros, uint64(took.Microseconds()))
	}
	return d
}

// Ping measures the round trip to a peer and the offset of its clock by Cristian's algorithm. The quickest call counts,
// because it bounds the error best.
func Ping(ctx context.Context, peers *cluster.Peers, clock clock.Clock, to cluster.NodeAddr) *pb.PeerProbe {
	p := &pb.PeerProbe{NodeId: uint64(to.ID), Address: to.Addr}
	wasConnected := peers.Conns.Connected(to.Addr) // otherwise the first ping tries a new connection
	c := peers.InternalAt(to)
	var err error
	for i := 0; i < pingSamples && err == nil; i++ {
		var resp *pb.PingResponse
		from, sent := clock.Boot(), clock.Wall()
		resp, err = c.Ping(ctx, &pb.PingRequest{ClusterId: peers.Self.Cluster[:]})
		took := max(clock.Boot()-from, time.Microsecond)
		if micros := uint64(took.Microseconds()); err == nil && (i == 0 || micros < p.RoundTripMicros) {
			p.RoundTripMicros = micros
			p.ClockOffsetMicros = new(resp.WallUnixMicros - sent.Add(took/2).UnixMicro())
		}
	}
	if p.RoundTripMicros == 0 {
		p.Error = status.Convert(err).Message()
	} else if wasConnected && ctx.Err() == nil {
		p.Error = peers.WhyNoNewConnection(ctx, to.Addr)
	}
	return p
}
