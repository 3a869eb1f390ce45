package node

import (
	"context"
	"fmt"
	rtm "runtime/metrics"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/intake"
	"github.com/shardd/shardd/node/internal/authz"
	"github.com/shardd/shardd/node/internal/health"
	"github.com/shardd/shardd/node/serve"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/transport"
)

// memoryLimits divides the memory among the requests of clients and other nodes. The store, the transport and others have
// limits of their own as well. These follow the memory of the machine, so that no single consumer takes all of it. From a
// few GiB on they are the defaults.
type memoryLimits struct {
	messages  int64 // large messages of clients until they have come, or are answered
	answers   int64 // answers to single reads until they are read
	firstKeys int   // of a MultiGet, read before it is known how large values are
	clients   int   // connections of clients
	calls     uint32
	buffer    int   // for reading, of each connection
	window    int32 // of each stream: what comes before it is wanted
	stream    int   // operations of one stream
	peer      int   // bytes that wait to be sent to one node
	pages     int64 // of scans that streams hold beyond one each; a page is small, or one large row
	snapshots int64
	chunk     int // of a snapshot
	store     shard.Limits
	pass      int // of one pass: below half a memtable, or the batch gets a memtable of its own
}

func divideMemory(total, memTable int64) memoryLimits {
	const mib = 1 << 20
	if total <= 0 {
		total = 1 << 40
	}
	if memTable <= 0 {
		memTable = 32 * mib
	}
	part := func(oneIn, least, most int64) int64 { return min(max(total/oneIn, least), most) }
	u := memoryLimits{
		messages: part(8, 32*mib, 1<<10*mib), answers: part(8, 32*mib, 1<<10*mib),
		firstKeys: int(part(64, 4*base.MaxValueSize, serve.FirstKeys*base.MaxValueSize) / base.MaxValueSize),
		clients:   int(part(256<<10, 64, 1<<20)), calls: uint32(part(256<<10, 1000, 100_000)),
		buffer: transport.ReadBuffer, window: int32(part(1024, 64<<10, transport.StreamWindow)),
		stream: int(part(16, 8*mib, 64*mib)), peer: int(part(32, 8*mib, 64*mib)),
		pages:     part(16, 8*mib, 4<<10*mib) / base.MaxValueSize,
		snapshots: part(32, 8*mib, 64*mib), chunk: int(part(128, mib, 16*mib)),
		pass: int(min(max(memTable/4, mib), 16*mib)),
	}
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

// serverOptions returns the gRPC options that follow the memory. They override those of the transport.
func (u *memoryLimits) serverOptions() []grpc.ServerOption {
	return []grpc.ServerOption{grpc.ReadBufferSize(u.buffer), grpc.InitialWindowSize(u.window), grpc.MaxConcurrentStreams(u.calls)}
}

// wantedFiles is the limit of open files below which a node warns. From there on the engine keeps the files of some 10 GiB
// open, and there is room for more than a thousand clients.
const wantedFiles = 4096

// ownFiles is how many files a node needs under any limit: for logs, tables in flushes and compactions, snapshots and
// listeners.
const ownFiles = 40

// filesRemedy is what people do about it.
var filesRemedy = fmt.Sprintf("allow %d open files: ulimit -n %[1]d, LimitNOFILE=%[1]d for systemd, --ulimit nofile=%[1]d for containers",
	wantedFiles)

// fileLimits divides the files that a node may have open. The share of clients is bounded, so that the store and other
// nodes always get some.
type fileLimits struct {
	limit  int
	tables int    // kept open by the engine
	http   int    // connections to the HTTP address
	conns  int    // connections to the gRPC address
	kept   int    // of them, for nodes; as many are left for connections to nodes
	remedy string // what gives clients more connections
}

func divideFiles(limit int) fileLimits {
	within := func(n, least, most int) int { return min(max(n, least), most) }
	d := fileLimits{
		limit: limit, tables: within(limit/8, within(limit*3/8, 64, 1000), 8192),
		http: within(limit/16, 8, 256), kept: within(limit/8, 24, 4096),
		remedy: filesRemedy,
	}
	d.conns = max(limit-ownFiles-d.tables-d.http-d.kept, d.kept+8)
	return d
}

// FileLimit returns how many files the process may have open. Go has raised the soft limit to the hard one at its start.
func FileLimit() int {
	var lim syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &lim); err != nil {
		return wantedFiles
	}
	return int(min(lim.Cur, 1<<20)) // the limit may be "none"
}

// planFiles divides up what there is, and warns if it is little.
func (n *Node) planFiles() {
	limit := n.cfg.MaxFiles
	if limit <= 0 {
		limit = FileLimit()
	}
	n.files = divideFiles(limit)
	if most := n.memory.clients + n.files.kept; most < n.files.conns {
		n.files.conns, n.files.remedy = most, "give the node more memory: each connection takes some"
	}
	if limit < wantedFiles {
		n.log.Warn("the limit of open files is low: clients beyond a number are refused, and tables opened again and again",
			"limit", limit, "wanted", wantedFiles, "most_clients", n.files.conns-n.files.kept, "remedy", filesRemedy)
	}
}

// limitConnections puts the limits between the listener and the gRPC server.
func (n *Node) limitConnections() {
	n.intake = intake.Listen(n.lis, intake.Config{
		Conns: n.files.conns, Kept: n.files.kept, Node: authz.IsNodeMethod, Remedy: n.files.remedy,
		MessageBytes: n.cfg.Settings.MessageBytes, MaxMessage: transport.MaxMessageSize,
		UserTimeout: transport.ClientUserTimeout, NodeUserTimeout: transport.UserTimeout,
		Accounts: n.auth.Quotas, Logger: n.log, Registerer: n.reg, Opened: n.secure.tls.Mode() != transport.TLSOff,
	})
	n.lis = n.intake
}

// newRequests makes the server of requests, with the limits that follow the memory.
func (n *Node) newRequests() {
	s := &n.cfg.Settings
	n.requests = serve.New(serve.Config{
		Member: func() (*serve.Member, error) {
			m, err := n.needMember()
			if err != nil {
				return nil, err
			}
			return &m.served, nil
		},
		Clock: n.cfg.Clock, Drain: n.drain, Halt: n.halt, Gone: n.intake.Gone, StreamOps: s.StreamOps, StreamBytes: s.StreamBytes,
		ScanWorkers: s.ScanWorkers, Pages: n.memory.pages, AnswerBytes: n.memory.answers, FirstKeys: n.memory.firstKeys,
		Registerer: n.reg, Guard: n.auth.StreamGuard,
		Account: n.auth.StreamAccount, Tracer: n.tracers.requests,
	})
}

// filesRecent is for how long a shortage is a finding after it.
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
	return health.Pass("ok")
}

// Space and damage: what the engine sees of the disk, and what the store does about it.

// spacePoll is the time between looks at the free space; the engine looks at the disk each second itself.
const spacePoll = time.Second

// spaceLoop tells the store how full the disk is, and watches how fast.
func (m *member) spaceLoop(ctx context.Context) {
	every := min(spacePoll, m.n.cfg.Settings.ReportInterval)
	for ctx.Err() == nil {
		level, free, _, critical := m.n.eng.Space() // the engine logs each change, with its numbers
		m.store.SetSpare(spareBytes(free, critical))
		m.store.SetSpace(level)
		ok, detail := m.store.SyncHealthy()
		m.diskStalls.record(ok, detail, m.clock.Boot())
		ctxutil.Sleep(ctx, clock.UntilAligned(every))
	}
}

// spareBytes returns how many bytes of entries a store in critical need of space may take. Half of the reserve is for
// them. Each entry is written to the log of the engine, to a table as a raft entry, and to another one as data, before
// compaction removes the copies.
func spareBytes(free, critical uint64) int64 {
	const copies = 4
	if free <= critical/2 {
		return 0
	}
	return int64(min((free-critical/2)/copies, critical))
}

// diskLevel returns ok, low or critical.
func (n *Node) diskLevel() string {
	level, _, _, _ := n.eng.Space()
	return level.String()
}

// corrupt is called by the engine for a damaged file with keys from lo to hi. It stops all replicas that have such keys.
func (n *Node) corrupt(lo, hi []byte) {
	m := n.member.Load()
	if m == nil {
		return // boot asks for the files that are known then
	}
	if lo == nil && hi == nil {
		m.log.Error("a damaged file of unknown content: the replicas that meet it will stop by themselves")
		return
	}
	stopped := m.store.QuarantineRange(lo, hi, fmt.Sprintf("a file with keys from %x to %x is damaged", lo, hi))
	m.log.Error("damaged file", "lo", fmt.Sprintf("%x", lo), "hi", fmt.Sprintf("%x", hi), "replicas_stopped", stopped)
}

// quarantineKnown stops the replicas that files touch which were found damaged before the member existed.
func (m *member) quarantineKnown() {
	for _, f := range m.n.eng.CorruptFiles() {
		if f.Hi != nil {
			m.n.corrupt(f.Lo, f.Hi)
		}
	}
}

// cpuMeter measures how much of a processor the process has used between two looks. It is safe for concurrent use,
// because the report loop and callers of the API both read it.
type cpuMeter struct {
	mu   sync.Mutex
	at   time.Duration // Boot time
	used uint64        // ms of processor
	last uint64
}

// cpuLook is the least time between two looks.
const cpuLook = 5 * time.Second

// millis returns thousandths of a core, as of the last few seconds.
func (c *cpuMeter) millis(now time.Duration) uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.at != 0 && now-c.at < cpuLook {
		return c.last
	}
	used := cpuMS()
	if c.at != 0 {
		c.last = (used - c.used) * 1000 / uint64((now - c.at).Milliseconds())
	}
	c.at, c.used = now, used
	return c.last
}

// diskStalls remembers for a while that the disk has stalled. A disk that stalls now and then counts as slow all along.
// Otherwise leaderships would go back and forth.
type diskStalls struct {
	mu   sync.Mutex
	last time.Duration // Boot time of the last stall, 0: none
	text string
}

// slowFor is how long a store is slow after its last stall.
const slowFor = time.Minute

func (s *diskStalls) record(ok bool, detail string, now time.Duration) {
	if ok {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.last, s.text = now, detail
}

// recent says how the store is slow, empty if it is not.
func (s *diskStalls) recent(now time.Duration) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.last == 0 || now-s.last > slowFor {
		return ""
	}
	return fmt.Sprintf("the disk has stalled within the last %s: %s", slowFor, s.text)
}

// cpuMS returns the processor time of the whole process, which several nodes may share.
func cpuMS() uint64 {
	var u unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &u); err != nil {
		return 0
	}
	return uint64(time.Duration(u.Utime.Nano()+u.Stime.Nano()) / time.Millisecond)
}

// heapBytes returns the bytes of live and not yet swept objects, without stopping the world.
func heapBytes() uint64 {
	s := []rtm.Sample{{Name: "/memory/classes/heap/objects:bytes"}}
	rtm.Read(s)
	return s[0].Value.Uint64()
}
