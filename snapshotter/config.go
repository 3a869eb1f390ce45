package snapshotter

import (
	"cmp"
	"context"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/rpc"
)

// Defaults of Config.
const (
	DefaultBytesPerSecond = defaults.SnapshotRate
	DefaultSlots          = 2
	DefaultChunkBytes     = 16 << 20
	DefaultSmallBytes     = 1 << 20
	DefaultMemoryBytes    = 64 << 20
	DefaultReserveBytes   = defaults.StagingBytes
)

// MinBytesPerSecond is the least limit that SetLimits and Config accept: below it one part would take longer than an
// idle stream may live.
const MinBytesPerSecond = 256 << 10

const (
	partBytes     = 1 << 20   // most data of one message
	sliceBytes    = 256 << 10 // what the token buckets give at a time when they are the limit
	maxPartBytes  = 4 << 20   // most data of one message that is accepted
	maxChunkBytes = 64 << 20  // biggest chunk that is accepted
	minChunkBytes = 1 << 20   // chunks get no smaller, however low the limit
	ackWindow     = 64 << 10  // gRPC window of the responses, the least that gRPC takes
)

// chunksPerSecond is how many chunks a stream at its limit makes.
const chunksPerSecond = 32

// Target takes received snapshots; shard.Store does.
//
// A refusal is an error with a method Declined() (reason string, wait time.Duration), found by errors.As: wait is when
// the sender should ask again, 0 not at all. Any other error ends the snapshot too and is reported to the sender.
type Target interface {
	// AcceptSnapshot is asked before a byte is staged. It must not block.
	AcceptSnapshot(m *engine.SnapshotMeta) error
	// InstallSnapshot makes the staged state the replica's. On return without an error it is durable, or was no longer
	// needed. The staging is removed afterwards in any case: the target must have let go of it when it returns, also
	// because of ctx.
	InstallSnapshot(ctx context.Context, m *engine.SnapshotMeta, st *engine.Staging) error
}

// Timeouts bound everything that a snapshot waits for. Zero fields take the defaults.
type Timeouts struct {
	// Reserve is how long a sender goes on asking for a reservation before it gives up; default 2 min.
	Reserve time.Duration
	// ReserveWait is how long a receiver lets one request wait for a slot before it declines it; default 10 s.
	ReserveWait time.Duration
	// Idle ends a stream on which nothing moves; default 30 s.
	Idle time.Duration
	// Resume is how long the sender keeps its view and the receiver its staging after a stream broke; default 1 min.
	Resume time.Duration
	// Install bounds Target.InstallSnapshot; default 5 min.
	Install time.Duration
	// Snapshot is how long a granted snapshot may go without sending or staging anything new; default 5 min. To allow for the
	// installation, a second is added for every SlowestRate bytes.
	Snapshot time.Duration
	// SlowestRate extends Snapshot for large shards, in bytes per second; default 1 MiB/s,
	// and never more than a quarter of what the send limit leaves for one of MaxSending streams.
	SlowestRate uint64
}

func (t Timeouts) withDefaults() Timeouts {
	t.Reserve = cmp.Or(t.Reserve, 2*time.Minute)
	t.ReserveWait = cmp.Or(t.ReserveWait, 10*time.Second)
	t.Idle = cmp.Or(t.Idle, 30*time.Second)
	t.Resume = cmp.Or(t.Resume, time.Minute)
	t.Install = cmp.Or(t.Install, 5*time.Minute)
	t.Snapshot = cmp.Or(t.Snapshot, 5*time.Minute)
	t.SlowestRate = cmp.Or(t.SlowestRate, 1<<20)
	return t
}

// Config is what New needs.
type Config struct {
	Engine  *engine.Engine // required
	Cluster base.ClusterID // required: streams of another cluster are refused
	Store   base.StoreID   // required: our own
	Target  Target         // required
	// Dial returns a connection to a store, made with DialOptions, that nothing but snapshots uses: bulk data in front of
	// a heartbeat would delay it (L1). It is called for every stream, must not block for long, and keeps the connection:
	// snapshotter never closes one. Required.
	Dial func(base.StoreID) (grpc.ClientConnInterface, error)
	// Received returns how many bytes have arrived on the accepted connection with a remote address. nil: only
	// whole messages, of up to 1 MiB, count as progress.
	Received func(from string) uint64
	// Source returns the local replica of a shard once it has applied an index, if it follows the leader of the term. nil: this
	// store sends no snapshots for other stores.
	Source func(ctx context.Context, shard base.ShardID, term, index uint64) (Source, error)

	Logger     *slog.Logger          // nil: none
	Registerer prometheus.Registerer // nil: none
	Clock      clock.Clock           // nil: clock.System

	// SendBytesPerSecond and ReceiveBytesPerSecond limit all streams of this store together, each direction by itself;
	// 0 is a rate that adapts, or DefaultBytesPerSecond without Governor and Strained. See SetLimits.
	SendBytesPerSecond, ReceiveBytesPerSecond uint64
	// Strained reports whether the store is behind or its foreground writes are slow. An adaptive rate falls while it is true.
	// It is called a few times a second while snapshots move, and must not call the Service.
	Strained func() bool
	// Governor sets the adaptive rates, unless there is Strained.
	Governor *governor.Governor
	// MaxSending and MaxReceiving are how many streams may run at once in each direction; default DefaultSlots. Fewer begin
	// while the rate is low, and an adaptive rate may rise higher if there are more (see pace.go).
	MaxSending, MaxReceiving int
	// MaxWaiting is how many requests may wait for a slot at the receiver; default 64. The others are declined at once.
	MaxWaiting int
	// ReserveBytes bounds the sum of the sizes of all snapshots that are being received; default DefaultReserveBytes. A
	// bigger one is received when it is the only one.
	ReserveBytes uint64
	// ChunkBytes is the most bytes of one chunk, an SST; default DefaultChunkBytes, at most 32 MiB. Under a limit chunks
	// are smaller, down to 1 MiB. Each stream has up to two in memory at each end; what breaks costs at most one.
	ChunkBytes int
	// SmallBytes is the size up to which a shard is sent without waiting for the grant; default DefaultSmallBytes.
	SmallBytes int
	// MemoryBytes bounds the chunks in memory, for all streams of one direction; default DefaultMemoryBytes. A stream
	// waits for its share. It is at least one chunk.
	MemoryBytes int64

	Timeouts Timeouts
}

func (c Config) withDefaults() Config {
	c.Logger = cmp.Or(c.Logger, slog.New(slog.DiscardHandler))
	c.Clock = cmp.Or(c.Clock, clock.System())
	pick := func(v *int, d int) {
		if *v <= 0 {
			*v = d
		}
	}
	pick(&c.MaxSending, DefaultSlots)
	pick(&c.MaxReceiving, DefaultSlots)
	pick(&c.MaxWaiting, 64)
	pick(&c.ChunkBytes, DefaultChunkBytes)
	pick(&c.SmallBytes, DefaultSmallBytes)
	c.ChunkBytes = min(c.ChunkBytes, maxChunkBytes/2)
	c.SmallBytes = min(c.SmallBytes, DefaultSmallBytes)
	if c.MemoryBytes <= 0 {
		c.MemoryBytes = DefaultMemoryBytes
	}
	c.MemoryBytes = max(c.MemoryBytes, int64(c.ChunkBytes))
	c.ReserveBytes = cmp.Or(c.ReserveBytes, DefaultReserveBytes)
	c.SendBytesPerSecond = clampLimit(c.SendBytesPerSecond)
	c.ReceiveBytesPerSecond = clampLimit(c.ReceiveBytesPerSecond)
	c.Timeouts = c.Timeouts.withDefaults()
	return c
}

func clampLimit(bytesPerSecond uint64) uint64 {
	if bytesPerSecond == 0 {
		return DefaultBytesPerSecond
	}
	return max(bytesPerSecond, MinBytesPerSecond)
}

// DialOptions returns what a connection for snapshots needs: transport's options with a small window for the responses,
// which are few and short. How much of the data may be on its way is the receiving server's window, a few MiB a stream
// (rpcserver.Options).
func DialOptions() []grpc.DialOption {
	return append(rpc.DialOptions(),
		grpc.WithInitialWindowSize(ackWindow),
		grpc.WithInitialConnWindowSize(ackWindow),
	)
}

// share returns what sets an adaptive rate, or nil.
func (c Config) share() func(governor.Kind) float64 {
	switch {
	case c.Strained != nil:
		return func(governor.Kind) float64 {
			if c.Strained() {
				return 0
			}
			return 1
		}
	case c.Governor != nil:
		return c.Governor.Share
	}
	return nil
}
