package node

import (
	"fmt"
	"math"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/intake"
	"github.com/shardd/shardd/internal/nodetls"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/rpcserver"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
	"github.com/shardd/shardd/node/internal/cluster/health"
	"github.com/shardd/shardd/node/internal/kv/serve"
	"github.com/shardd/shardd/node/internal/traffic"
	"github.com/shardd/shardd/shard"
)

// memoryLimits divides the node's memory among the requests of clients and of other nodes, so that no single consumer can take all
// of it. Each limit is a fraction of Settings.MemoryBytes between a floor and a cap. Sizes are in bytes.
type memoryLimits struct {
	poolSizes

	firstKeys int    // the keys of a MultiGet that are read before the size of the values is known
	tables    int    // the number of tables and blob files that the engine keeps open
	clients   int    // the number of client connections
	calls     uint32 // the number of concurrent RPCs on one connection
	buffer    int    // the read buffer of one connection
	window    int32  // the flow-control window of one gRPC stream
	stream    int    // the operations in flight on one stream
	peer      int    // the send queue to one node
	snapshots int64  // the Raft snapshots in flight in one direction
	chunk     int    // one chunk of a Raft snapshot
	store     shard.Limits
	pass      int // one write batch of the store; below half a memtable, or Pebble gives the batch its own memtable

	keyspaceCache    int   // each of the caches that all keyspaces share
	keyspaceWatchers int   // the number of watches of etcd's clients
	keyspaceResponse int64 // one response to etcd's clients; gRPC sends no larger message
}

// poolSizes has the size in bytes of each pool of memory for requests and responses. The method pools describes them.
type poolSizes struct {
	messages, decoded, decodedOfNodes, responses, pages, watches, snapshotBuffers        int64
	keyspaceRequests, keyspaceWatches, etcdMessages, etcdBodies, etcdDecoded, etcdUnread int64
}

// pool is a row in the table of pools.
type pool struct {
	size        *int64
	share       int64 // in 256ths of the node's memory, which is MiB on a node with 256 MiB
	least, most int64 // in MiB
	holds       string
}

const mib = 1 << 20

// maxPoolPercent is the share of the memory that all pools together may have, on a node with at least 256 MiB. The caches and
// memtables take up to 35 % more.
const maxPoolPercent = 63

// pools is the table of all pools. Two pools are separate if a request may wait for one while it holds the other, or if the clients
// of one must not stop those of the other. A pool that refuses requests must fit the largest valid one even at its least size.
//
// After a change, run `go test ./node -run Pools -update` to rewrite the table in docs/design/storage.md.
func (s *poolSizes) pools() []pool {
	return []pool{
		{&s.messages, 16, 16, 1024, "gRPC and HTTP requests over 256 KiB"},
		{&s.decoded, 4, 4, 512, "Decoded requests of clients over 128 KiB"},
		{&s.decodedOfNodes, 2, 2, 512, "Decoded requests of nodes over 128 KiB"},
		{&s.responses, 24, 24, 1024, "Responses to unary and HTTP reads"},
		{&s.pages, 16, 8, 4096, "Scan pages of batched streams"},
		{&s.watches, 10, 10, 320, "Watch responses over 4 KiB"},
		{&s.snapshotBuffers, 16, 16, 1024, "Buffers of Raft snapshots"},
		{&s.keyspaceRequests, 32, 32, 1024, "Keyspaces: requests and responses"},
		{&s.keyspaceWatches, 12, 12, 1024, "Keyspaces: watch responses over 64 KiB"},
		{&s.etcdMessages, 6, 6, 512, "etcd port: gRPC requests over 256 KiB"},
		{&s.etcdBodies, 4, 5, 512, "etcd port: JSON requests over 16 KiB"},
		{&s.etcdDecoded, 2, 2, 512, "etcd port: decoded requests over 128 KiB"},
		{&s.etcdUnread, 16, 16, 512, "etcd port: unread stream messages over 16 KiB"},
	}
}

// bytesOf returns the size of the pool on a node with so much memory.
func (p pool) bytesOf(total int64) int64 { return min(max(total/256*p.share, p.least*mib), p.most*mib) }

func divideMemory(total, memTable int64) memoryLimits {
	if total <= 0 {
		total = 1 << 40
	}
	if memTable <= 0 {
		memTable = 32 * mib
	}
	part := func(oneIn, least, most int64) int64 { return min(max(total/oneIn, least), most) }
	u := memoryLimits{
		firstKeys: int(part(64, 4*base.MaxValueSize, serve.FirstKeys*base.MaxValueSize) / base.MaxValueSize),
		clients:   int(part(256<<10, 64, 1<<20)), calls: uint32(part(256<<10, 1000, 100_000)),
		buffer: rpc.IOBuffer, window: int32(part(1024, 64<<10, rpc.StreamWindow)),
		stream: int(part(16, 8*mib, 64*mib)),
		peer:   int(part(32, base.MaxTxnSize+2*mib, 64*mib)), // a larger Raft log entry could never be sent
		tables: int(part(mib, 8192, mostOpenTables)),
		chunk:  int(part(128, mib, 16*mib)),
		pass:   int(min(max(memTable/4, mib), 16*mib)),

		keyspaceCache: int(part(256, 4*mib, 32*mib)), keyspaceWatchers: int(part(64<<10, 4096, 250_000)),
		keyspaceResponse: math.MaxInt32,
	}
	for _, p := range u.pools() {
		*p.size = p.bytesOf(total)
	}
	u.snapshots = u.snapshotBuffers / 2
	if total < 2<<10*mib {
		u.buffer = 32 << 10
	}
	store, group := part(16, 16*mib, 256*mib), part(64, 4*mib, 16*mib)
	u.store = shard.Limits{
		GroupInbox: group, StoreInbox: store, GroupQueue: group, StoreQueue: store,
		GroupUncommitted: group, StoreUncommitted: store, GroupApply: group, StoreApply: store,
	}
	return u
}

// serverOptions returns the gRPC options that depend on the memory. They override the options of package rpcserver.
func (u *memoryLimits) serverOptions() []grpc.ServerOption {
	return []grpc.ServerOption{grpc.ReadBufferSize(u.buffer), grpc.InitialWindowSize(u.window), grpc.MaxConcurrentStreams(u.calls)}
}

// wantedFiles is the limit of open files below which a node warns. With this limit, the engine can keep the tables of about 10 GiB
// of data open, and more than a thousand clients can connect.
const wantedFiles = 4096

// snapshotStreams returns the most Raft snapshots that run at a time in each direction. Each needs memory for two chunks.
func (u *memoryLimits) snapshotStreams(cpus int) int {
	return min(defaults.SnapshotStreams(cpus), int(u.snapshots)/(2*u.chunk))
}

// mostOpenTables is the most files that the engine keeps open. That is enough for a store of several TiB.
const mostOpenTables = 1 << 16

// ownFiles is the number of files that a node needs under any limit: for logs, flushes, compactions, Raft snapshots and listeners.
const ownFiles = 40

// filesRemedy tells the operator how to raise the limit of open files.
var filesRemedy = fmt.Sprintf(
	"allow %d open files: ulimit -n %[1]d, LimitNOFILE=%[1]d for systemd, --ulimit nofile=%[1]d for containers", wantedFiles)

// fileLimits divides the limit of open files. The share of clients is bounded, so that the store and other nodes never run out.
type fileLimits struct {
	limit  int
	tables int    // kept open by the engine
	http   int    // connections to the HTTP address
	conns  int    // connections to the gRPC address
	etcd   int    // connections to the port for etcd's clients
	kept   int    // how many of conns are reserved for nodes; the same number is set aside for outgoing connections
	remedy string // tells the operator how to allow more client connections
}

func divideFiles(limit int) fileLimits {
	within := func(n, least, most int) int { return min(max(n, least), most) }
	d := fileLimits{
		limit: limit, tables: within(limit/8, within(limit*3/8, 64, 1000), mostOpenTables),
		http: within(limit/16, 8, 256), kept: within(limit/8, 24, 4096),
		remedy: filesRemedy,
	}
	d.conns = max(limit-ownFiles-d.tables-d.http-d.kept, d.kept+8)
	return d
}

// FileLimit returns how many files the process may have open. The Go runtime raises the soft limit to the hard limit at startup.
func FileLimit() int {
	var lim syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &lim); err != nil {
		return wantedFiles
	}
	return int(min(lim.Cur, 1<<20)) // the limit may be infinite
}

// planFiles divides the limit of open files, and warns if the limit is low.
func (n *Node) planFiles() {
	limit := n.cfg.MaxFiles
	if limit <= 0 {
		limit = FileLimit()
	}
	n.files = divideFiles(limit)
	n.files.tables = min(n.files.tables, n.memory.tables)
	if most := n.memory.clients + n.files.kept; most < n.files.conns {
		n.files.conns, n.files.remedy = most, "give the node more memory, which limits the number of connections"
	}
	if n.cfg.Etcd.enabled() {
		n.files.etcd = (n.files.conns - n.files.kept) / 2
		n.files.conns -= n.files.etcd
	}
	if limit < wantedFiles {
		n.log.Warn("the limit of open files is low, so fewer clients can connect and tables must be reopened often",
			"limit", limit, "wanted", wantedFiles, "most_clients", n.files.conns-n.files.kept, "remedy", filesRemedy)
	}
}

// limitConnections puts the limits between the listener and the gRPC server.
func (n *Node) limitConnections() {
	n.intake = intake.Listen(n.lis, intake.Config{
		Conns: n.files.conns, Kept: n.files.kept, Node: rpcpolicy.IsNodeMethod, Remedy: n.files.remedy,
		MessageBytes: n.cfg.Settings.MessageBytes, MaxMessage: rpc.MaxMessageSize,
		TooLarge: rpc.WithOutcome(codes.InvalidArgument, rpc.NotDone, fmt.Sprintf(
			"the request has more than %d MiB, and a batch or a commit may write %d MiB: divide it", rpc.MaxMessageSize>>20, base.MaxBatchSize>>20)),
		UserTimeout: rpcserver.ClientUserTimeout, NodeUserTimeout: rpcserver.UserTimeout,
		Accounts: n.auth.Quotas, Logger: n.log, Registerer: n.reg, Opened: n.secure.tls.Mode() != nodetls.Off,
	})
	n.lis = n.intake
}

// newRequests creates the server for reads and writes.
func (n *Node) newRequests() {
	s := &n.cfg.Settings
	n.traffic = traffic.NewMeter(n.cfg.Clock)
	n.requests = serve.New(serve.Config{
		Member: func() (*serve.Member, error) {
			m, err := n.needMember()
			if err != nil {
				return nil, err
			}
			return &m.served, nil
		},
		Clock: n.cfg.Clock, Drain: n.drain, Halt: n.halt, Gone: n.intake.Gone, StreamOps: s.StreamOps, StreamBytes: s.StreamBytes,
		ScanWorkers: s.ScanWorkers, Pages: n.memory.pages / base.MaxValueSize, ResponseBytes: n.memory.responses,
		FirstKeys: n.memory.firstKeys, Registerer: n.reg, Authorizer: n.auth.StreamAuthorizer, RowGuard: n.auth.StreamRowGuard,
		Account: n.auth.StreamAccount, Tracer: n.tracers.requests, Traffic: n.traffic, Governor: n.governor,
	})
}

// filesRecent is how long filesCheck keeps failing after a shortage.
const filesRecent = time.Minute

// filesCheck fails if the limit of open files, or the memory, was recently too small.
func (n *Node) filesCheck() health.Result {
	if ago, err := n.eng.Shortage(); err != nil && ago < filesRecent {
		return health.Fail("the store had to wait for a file descriptor %s ago: %v; %s", ago.Round(time.Second), err, filesRemedy)
	}
	if last := n.intake.Refused(); !last.IsZero() && time.Since(last) < filesRecent {
		return health.Fail("connections are refused, because clients may have only %d with a limit of %d open files; %s",
			n.files.conns-n.files.kept, n.files.limit, n.files.remedy)
	}
	if n.etcd != nil && time.Since(n.etcd.LastRefusal()) < filesRecent {
		return health.Fail("connections are refused, because etcd's clients may have only %d with a limit of %d open files; %s",
			n.files.etcd, n.files.limit, n.files.remedy)
	}
	return health.Pass("ok")
}
