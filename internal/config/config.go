// Package config holds the settings of shardd: one table that says name, unit, default and reason of each, and the
// order in which they are given: defaults < YAML file < environment (SHARDD_*) < flags. A key that is not in the table
// is refused with the nearest one that is. It never opens anything but the settings file and decides nothing.
//
// There is no configuration library below it: that would save the merging of four sources, which is a few lines here.
// Strictness in each source, the nearest key in the error and the generated reference page would still be ours.
package config

import (
	"fmt"
	"strings"
	"time"
)

// Config is what `shardd start` runs with.
type Config struct {
	DataDir   string
	Listen    string
	Advertise string
	HTTP      string
	Join      []string
	Name      string
	Labels    map[string]string
	PProf     bool

	Console     string
	ConsoleHost string

	TLSCert, TLSKey, TLSCA string
	TLSMode                string

	StopTimeout time.Duration

	LogFormat string
	LogLevel  string

	AuditLog   string // a path, or stderr, off or auto
	AuditBytes int64
	AuditKeys  string

	TraceEndpoint    string
	TraceProtocol    string
	TraceSampleRatio float64
	TraceRateLimit   int // requests a second

	MemoryLimit int64 // bytes; 0: by what the machine or its cgroup has; -1: none
	GCPercent   int
	GCSlack     int64
	HugePages   bool

	Tick           time.Duration
	HeartbeatTicks int
	ElectionTicks  int
	Workers        int
	ApplyWorkers   int
	OverlapSyncs   bool

	Leases       bool
	Sleep        bool
	Admission    bool
	LeaseSupport time.Duration
	ClockMargin  float64

	CacheBytes      int64
	MemTableBytes   int64
	Compression     string
	EntryCacheBytes int64
	RowCacheBytes   int64 // -1: none

	SnapshotSendBytes    int64 // a second
	SnapshotReceiveBytes int64 // a second
	StagingBytes         int64

	MaxViews      int
	ViewDiskBytes int64
	WatchHistory  int64

	BackupDir, BackupS3Endpoint, BackupS3Region, BackupS3CredentialsFile string
	BackupS3CA, BackupS3Addressing, BackupS3Auth, BackupS3AuthEndpoint   string

	LogFactor        int
	LogFloorBytes    int64
	LogShardCapBytes int64
	LogStoreCapBytes int64
	LogSpareBytes    int64

	LowSpaceBytes      int64
	CriticalSpaceBytes int64
	ReserveBytes       int64
	ScrubInterval      time.Duration

	SplitBytes        int64 // -1: never by size
	SplitLoadRequests int   // a second; 0: never by requests
	SplitLoadBytes    int64 // a second; -1: never by their bytes

	Balance    bool
	DownAfter  time.Duration
	MergeBytes int64 // 0: a tenth of the split size; -1: none merge
	MergeAge   time.Duration

	UpgradeSettle time.Duration
}

// Source says where the value of a setting came from.
type Source string

// Sources, lowest first.
const (
	FromDefault Source = "default"
	FromFile    Source = "file"
	FromEnv     Source = "environment"
	FromFlag    Source = "flag"
)

// Setting is one row of the table. Its name is the key in the YAML file and the name of the flag.
type Setting struct {
	Name  string
	Doc   string
	Value Value
	From  Source
	Why   string // of a value that is not the one in the documentation, though nobody has set it
}

// Env is the environment variable of a setting: SHARDD_DATA_DIR for data-dir.
func (s *Setting) Env() string {
	return "SHARDD_" + strings.ToUpper(strings.ReplaceAll(s.Name, "-", "_"))
}

// Table binds every setting to its field of c and gives each its default. The order is that of the documentation.
func Table(c *Config) []*Setting {
	list := []*Setting{
		{Name: "data-dir", Value: stringVar(&c.DataDir, ""), Doc: "Directory of the store. Made if absent; used by one " +
			"process at a time. Required."},
		{Name: "listen", Value: addrVar(&c.Listen, "127.0.0.1:7400"), Doc: "Address on which clients and other nodes " +
			"are served. Port 0 takes a free one."},
		{Name: "advertise", Value: addrVar(&c.Advertise, ""), Doc: "Address that clients and other nodes are told, if " +
			"they cannot use the one of --listen (a wildcard, a NAT)."},
		{Name: "http", Value: addrVar(&c.HTTP, ""), Doc: "Address of the web console, /metrics, /livez and /readyz. Empty: no HTTP."},
		{Name: "console", Value: enumVar(&c.Console, "auto", "auto", "open", "off"), Doc: "Who gets the web console. auto: callers " +
			"with a certificate or a token, and others only from this machine; open: without TLS, everybody who reaches the HTTP " +
			"address, as an admin; off: nobody."},
		{Name: "console-host", Value: stringVar(&c.ConsoleHost, ""), Doc: "Host name under which browsers reach an open console, " +
			"if it is not that of --http or --advertise."},
		{Name: "join", Value: listVar(&c.Join), Doc: "Addresses of nodes of the cluster to join, separated by commas. " +
			"Needed once: a node that has joined remembers its peers."},
		{Name: "name", Value: nameVar(&c.Name), Doc: "What people call the node, such as db-1. `shardctl` shows it beside the id " +
			"and takes it in place of the id. Up to 63 letters, digits, dots, hyphens and underscores, and no id such as n3."},
		{Name: "labels", Value: mapVar(&c.Labels), Doc: "What tells nodes apart, as key=value separated by commas, " +
			"such as zone=a,rack=3."},
		{Name: "pprof", Value: boolVar(&c.PProf, false), Doc: "Serve Go's profiles under /debug/pprof of the HTTP address."},
		{Name: "tls-cert", Value: fileVar(&c.TLSCert), Doc: "File of the node's certificate, which says which node of which " +
			"cluster it is; `shardctl certs node` makes it. It is used for everything that the node serves and asks of others. A " +
			"renewed file is taken without a restart, and so are those of the next two settings."},
		{Name: "tls-key", Value: fileVar(&c.TLSKey), Doc: "File of the certificate's private key."},
		{Name: "tls-ca", Value: fileVar(&c.TLSCA), Doc: "File of the CAs whose certificates are trusted."},
		{Name: "tls-mode", Value: enumVar(&c.TLSMode, "auto", "auto", "off", "accept", "require"), Doc: "What the node does about others " +
			"without TLS. require: nothing for them. accept: it serves them as well, and dials other nodes by TLS where they speak " +
			"it; this is for the time in which a cluster moves from plain to TLS, node by node. off: no TLS. auto: require with " +
			"tls-cert, tls-key and tls-ca, off without."},
		{Name: "stop-timeout", Value: durationVar(&c.StopTimeout, 10*time.Second), Doc: "Longest time that a graceful " +
			"stop (SIGTERM, Ctrl-C) takes to hand leaderships over and drain. A second signal, a second or more later, ends at once."},

		{Name: "log-format", Value: enumVar(&c.LogFormat, "text", "text", "json"), Doc: "text or json. Text is " +
			"coloured on a terminal."},
		{Name: "log-level", Value: enumVar(&c.LogLevel, "info", "debug", "info", "warn", "error"), Doc: "Lowest level " +
			"that is logged: debug, info, warn or error."},

		{Name: "audit-log", Value: stringVar(&c.AuditLog, "auto"), Doc: "File that records who has changed the cluster, and who was " +
			"denied what, one JSON object per line. auto: audit.log in the data directory. stderr: beside the node's log. off: none."},
		{Name: "audit-size", Value: bytesVar(&c.AuditBytes, 100<<20), Doc: "Most bytes that the audit log takes. It has ten parts; the " +
			"oldest makes room for the next."},
		{Name: "audit-keys", Value: enumVar(&c.AuditKeys, "hash", "hash", "plain"), Doc: "How the audit log shows keys: hash or plain."},

		{Name: "trace-endpoint", Value: otlpVar(&c.TraceEndpoint), Doc: "URL of the OTLP receiver that gets OpenTelemetry spans " +
			"of sampled requests: http://HOST:PORT, or https://HOST:PORT for TLS. Empty: tracing is off."},
		{Name: "trace-protocol", Value: enumVar(&c.TraceProtocol, "grpc", "grpc", "http"), Doc: "What the OTLP receiver speaks: " +
			"grpc (usually on port 4317) or http (4318)."},
		{Name: "trace-sample-ratio", Value: floatVar(&c.TraceSampleRatio, 0.001, 0, 1), Doc: "Fraction of the requests without a " +
			"trace context for which the node starts a trace. 0: it traces only the requests that callers have sampled."},
		{Name: "trace-rate-limit", Value: intVar(&c.TraceRateLimit, 500, 1, 1_000_000), Doc: "Most requests per second that the node " +
			"traces, whoever has sampled them. The others are served without spans."},

		{Name: "memory-limit", Value: bytesVar(&c.MemoryLimit, 0), Doc: "Memory at which the collector works harder " +
			"instead of letting the heap grow. 0: half of what the machine, or its cgroup, has, three quarters below 2GiB; -1: no limit."},
		{Name: "gc-percent", Value: intVar(&c.GCPercent, 400, 10, 10000), Doc: "Highest GOGC. On a small heap, higher saves " +
			"CPU: at Go's own 100 the collector takes a fifth of it. GOGC in the environment wins over the defaults of this and " +
			"of gc-slack."},
		{Name: "gc-slack", Value: bytesVar(&c.GCSlack, 48<<20), Doc: "Garbage that may pile up between two collections of a " +
			"large heap: GOGC is lowered so far that no more does. Caches and memtables count as live, so that a percentage of " +
			"them is far more than the collector needs. Higher costs memory and makes collections rarer. 0: gc-percent as it " +
			"is. The default is at most an eighth of the memory; from 2GiB of memory on it grows with the number of replicas."},
		{Name: "huge-pages", Value: boolVar(&c.HugePages, true), Doc: "Ask Linux for transparent huge pages while the node is " +
			"busy, where the system leaves that to programs (madvise). It saves processor time, and costs about a tenth more " +
			"memory. Not with less than 2GiB of memory, nor with gc-slack 0 or GOGC."},

		{Name: "tick", Value: durationVar(&c.Tick, 100*time.Millisecond), Doc: "Raft's unit of time. The same on all nodes."},
		{Name: "heartbeat-ticks", Value: intVar(&c.HeartbeatTicks, 2, 1, 100), Doc: "Ticks between heartbeats of a " +
			"leader. The same on all nodes."},
		{Name: "election-ticks", Value: intVar(&c.ElectionTicks, 10, 3, 1000), Doc: "Ticks without a heartbeat after which " +
			"a follower campaigns; it waits one to two times that. The same on all nodes."},
		{Name: "leases", Value: boolVar(&c.Leases, true), Doc: "Let leaders answer linearizable reads without asking the " +
			"others, and idle shards sleep. A node without leases neither asks for support nor gives any: leaders elsewhere " +
			"then need the other nodes' for theirs. The same on all nodes."},
		{Name: "sleep", Value: boolVar(&c.Sleep, true), Doc: "Let idle shards sleep: they send nothing and cost no time. " +
			"Off: they stay awake, and their leaders send a heartbeat every 40 ticks. Without leases no shard sleeps."},
		{Name: "lease-support", Value: durationVar(&c.LeaseSupport, 800*time.Millisecond), Doc: "For how long a node promises " +
			"another one not to elect new leaders in place of those there; renewed three times as often. Shorter: shards of " +
			"a dead node move on sooner, and a pause of a live one costs it its leases sooner. A started node stays out of " +
			"elections for as long as it promised before. The same on all nodes; where it differs, the lower one of two " +
			"nodes holds between them."},
		{Name: "clock-margin", Value: floatVar(&c.ClockMargin, 0.05, 0.001, 0.5), Doc: "Largest relative error between the " +
			"rates of two nodes' clocks; a leader takes that much off the support it counts on. Reads may be stale if clocks are " +
			"worse: quartz and virtual machines stay within 0.001. The same on all nodes; where it differs, the greater one of " +
			"two nodes holds between them."},

		{Name: "workers", Value: intVar(&c.Workers, 0, 0, 1024), Doc: "Workers that drive the Raft groups. 0: by the " +
			"number of CPUs."},
		{Name: "apply-workers", Value: intVar(&c.ApplyWorkers, 0, 0, 1024), Doc: "Workers that apply committed entries. " +
			"0: by the number of CPUs."},
		{Name: "overlap-syncs", Value: boolVar(&c.OverlapSyncs, true), Doc: "Commit, apply and answer writes that are durable " +
			"while the log syncs later ones. Off, a shard does nothing until its sync is done, and writes take longer under load. " +
			"Writes are equally durable either way, and the nodes of a cluster may differ."},

		{Name: "cache", Value: bytesVar(&c.CacheBytes, 256<<20), Doc: "Block cache of the storage engine. Larger saves " +
			"reads once the data no longer fits. With less than 2GiB of memory the default is an eighth of it."},
		{Name: "memtable", Value: bytesVar(&c.MemTableBytes, 32<<20), Doc: "Size at which a memtable is flushed; up to " +
			"four may exist. Larger means fewer flushes and a longer start after a crash. The write-ahead log takes about seven " +
			"times as much disk. With less than 1GiB of memory the default " +
			"is a 32nd of it."},
		{Name: "compression", Value: enumVar(&c.Compression, "fast", "fast", "balanced"), Doc: "How data is compressed on " +
			"disk. fast: MinLZ, or Snappy where that is faster. balanced: Zstd for what stays, which takes less space and a " +
			"tenth more of the processor when writing. What is there already stays as it is until it is compacted."},
		{Name: "entry-cache", Value: bytesVar(&c.EntryCacheBytes, 32<<20), Doc: "Recent log entries of all shards kept " +
			"in memory, so that followers are fed without reading the disk. With less than 512MiB of memory the default is a " +
			"16th of it."},
		{Name: "admission", Value: boolVar(&c.Admission, true), Doc: "Slow writes down to the rate that compactions keep up " +
			"with, once they are behind on this node or on that of a follower. Off: bursts are taken at full speed for longer, " +
			"and reads get slower as L0 grows. The same on all nodes."},
		{Name: "row-cache", Value: bytesVar(&c.RowCacheBytes, 64<<20), Doc: "Single rows that are read again and again " +
			"kept in memory, beside the block cache: reading one of them costs a copy. -1: none. With less than 2GiB of memory " +
			"the default is a 32nd of it."},

		{Name: "snapshot-send-limit", Value: bytesVar(&c.SnapshotSendBytes, 32<<20), Doc: "Bytes per second that all " +
			"snapshots sent by the node may take together. `shardctl` changes it while the node runs."},
		{Name: "snapshot-receive-limit", Value: bytesVar(&c.SnapshotReceiveBytes, 32<<20), Doc: "Bytes per second that " +
			"all snapshots received by the node may take together. `shardctl` changes it while the node runs."},
		{Name: "snapshot-staging", Value: bytesVar(&c.StagingBytes, 64<<30), Doc: "Most bytes of received snapshots that " +
			"wait on disk to be installed; it bounds the size of a shard that can be moved to the node."},

		{Name: "watch-history", Value: bytesVar(&c.WatchHistory, 0), Doc: "Most memory for the recent changes of watched ranges. A " +
			"watcher that falls further behind has to begin anew. 0: 1/32 of the memory, 8 to 128 MiB."},
		{Name: "max-views", Value: intVar(&c.MaxViews, 64, 1, 4096), Doc: "Most views (snapshots that clients read) of which the " +
			"node has a copy. More are refused; `shardctl views list` shows them."},
		{Name: "view-disk-limit", Value: bytesVar(&c.ViewDiskBytes, 0), Doc: "Most bytes of obsolete files that open views may keep " +
			"on disk. Beyond that the node drops its copies of the oldest. 0: a quarter of the disk."},

		{Name: "backup-dir", Value: stringVar(&c.BackupDir, ""), Doc: "Folder in which backups may be written and read. All nodes " +
			"must see the same files there, as on a network file system. Empty: no backups in folders."},
		{Name: "backup-s3-endpoint", Value: stringVar(&c.BackupS3Endpoint, ""), Doc: "S3 service for backups at s3:// URLs, as " +
			"https://HOST[:PORT]. Empty: no backups in S3."},
		{Name: "backup-s3-region", Value: stringVar(&c.BackupS3Region, ""), Doc: "Region of the buckets. Empty: the service is asked."},
		{Name: "backup-s3-credentials-file", Value: fileVar(&c.BackupS3CredentialsFile), Doc: "AWS credentials file with the " +
			"keys for S3; changes need no restart. Empty: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN."},
		{Name: "backup-s3-ca", Value: fileVar(&c.BackupS3CA), Doc: "PEM file with the CA of the S3 service, which is trusted " +
			"beside those of the machine. Empty: AWS_CA_BUNDLE."},
		{Name: "backup-s3-addressing", Value: enumVar(&c.BackupS3Addressing, "auto", "auto", "path", "virtual"), Doc: "Where a request " +
			"names the bucket. path: HOST/BUCKET. virtual: BUCKET.HOST. auto: virtual at Amazon, Google and Alibaba, and path elsewhere."},
		{Name: "backup-s3-auth", Value: enumVar(&c.BackupS3Auth, "keys", "keys", "web-identity", "instance-role"), Doc: "Source of the " +
			"keys for S3. keys: the file or the environment. web-identity: the token in AWS_WEB_IDENTITY_TOKEN_FILE, for the role " +
			"AWS_ROLE_ARN. instance-role: the metadata service of the machine or container."},
		{Name: "backup-s3-auth-endpoint", Value: stringVar(&c.BackupS3AuthEndpoint, ""), Doc: "URL of the token service or the metadata " +
			"service for backup-s3-auth. Empty: the provider's usual one."},

		{Name: "log-factor", Value: intVar(&c.LogFactor, 4, 1, 1000), Doc: "A follower is fed from the Raft log while the " +
			"log is at most this many times the size of the shard; beyond that a snapshot is cheaper."},
		{Name: "log-floor", Value: bytesVar(&c.LogFloorBytes, 1<<20), Doc: "Raft log that every shard may keep for its " +
			"followers, however small it is."},
		{Name: "log-shard-cap", Value: bytesVar(&c.LogShardCapBytes, 64<<20), Doc: "Most Raft log that one shard keeps for " +
			"a follower, however large it is. The log behind a snapshot may be longer while its follower is catching up."},
		{Name: "log-store-cap", Value: bytesVar(&c.LogStoreCapBytes, 1<<30), Doc: "Most Raft log of all shards together; " +
			"past it the largest logs are cut first, except what a follower needs to catch up after a snapshot."},
		{Name: "log-spare", Value: bytesVar(&c.LogSpareBytes, 16<<20), Doc: "Raft log of all shards that are written to " +
			"together that is kept though no follower is known to lack it: what a node that takes over a leadership can feed to one " +
			"that stopped with the old leader. More costs compactions: what outlives three memtables of writes goes into the tables."},

		{Name: "disk-low", Value: bytesVar(&c.LowSpaceBytes, 0), Doc: "Free disk space below which leaders on the node " +
			"refuse writes that add bytes, and no replica is moved to it. 0: 3% of the disk, within 512MiB and 8GiB."},
		{Name: "disk-critical", Value: bytesVar(&c.CriticalSpaceBytes, 0), Doc: "Free disk space below which followers on " +
			"the node refuse appends too. 0: a quarter of disk-low."},
		{Name: "disk-reserve", Value: bytesVar(&c.ReserveBytes, 0), Doc: "Size of a file that is given up at a start on a " +
			"full disk, so that recovery has room. 0: it grows with the write-ahead log to what a replay needs, from 1% of the " +
			"disk or 256MiB, whichever is less; -1: none."},
		{Name: "scrub-interval", Value: durationVar(&c.ScrubInterval, 24*time.Hour), Doc: "Time in which the node reads all its " +
			"tables and files of values once, to find damage while other replicas are still good. The first scrub begins a minute " +
			"after the start. 0: never."},

		{Name: "split-size", Value: bytesVar(&c.SplitBytes, 256<<20), Doc: "Size on disk at which a shard is split. At " +
			"twice that its leader refuses writes that add bytes until it is. Smaller shards move and recover sooner, and " +
			"there are more of them to keep. -1: none is. `shardctl balance limits` and the rules change it for the cluster."},
		{Name: "split-load-requests", Value: intVar(&c.SplitLoadRequests, 2500, 0, 1<<30), Doc: "Reads and writes per " +
			"second at which a shard is split by its load, unless one key has most of it. The default is between a tenth and " +
			"a quarter of a core. 0: none is."},
		{Name: "split-load-bytes", Value: bytesVar(&c.SplitLoadBytes, 32<<20), Doc: "Bytes read and written per second at " +
			"which a shard is split by its load. The default is what snapshots may take, so that a shard can be moved " +
			"faster than it is written. -1: none is."},

		{Name: "balance", Value: boolVar(&c.Balance, true), Doc: "Let the placement driver work when the node leads the " +
			"meta shard: split, merge, repair and spread shards. `shardctl balance pause` does the same for the whole " +
			"cluster while it runs. The same on all nodes."},
		{Name: "down-after", Value: durationVar(&c.DownAfter, 5*time.Minute), Doc: "Silence of a node after which its " +
			"replicas are made anew on others. Shorter heals sooner, and copies data for a node that only restarts. " +
			"`shardctl balance limits` changes it for the cluster."},
		{Name: "merge-size", Value: bytesVar(&c.MergeBytes, 0), Doc: "Size up to which cold neighbouring shards are " +
			"merged, at most a quarter of the size at which they split. 0: a tenth of that; -1: none are."},
		{Name: "merge-age", Value: durationVar(&c.MergeAge, 10*time.Minute), Doc: "How long after a split or a merge a " +
			"shard is not merged, so that shards do not flap."},

		{Name: "upgrade-settle", Value: durationVar(&c.UpgradeSettle, 10*time.Minute), Doc: "How long all nodes must have " +
			"run a new release before the cluster uses what is new in it. From then on no node can go back to the release before. " +
			"`shardctl upgrade` does it sooner, or keeps it from happening by itself. The same on all nodes."},
	}
	for _, s := range list {
		s.From = FromDefault
	}
	return list
}

// Validate checks what must hold between settings; the error names the setting and the remedy.
func (c *Config) Validate() error {
	switch {
	case c.DataDir == "":
		return fmt.Errorf("data-dir is not set: give --data-dir DIR (or SHARDD_DATA_DIR, or data-dir in the settings file)")
	case c.Listen == "":
		return fmt.Errorf("listen is empty: give --listen HOST:PORT")
	case c.GCSlack < 0:
		return fmt.Errorf("gc-slack is %d: give bytes, or 0 to leave the collector to gc-percent", c.GCSlack)
	case c.Console == "open" && c.HTTP == "":
		return fmt.Errorf("the console needs an HTTP address: give --http HOST:PORT")
	case c.ConsoleHost != "" && c.Console != "open":
		return fmt.Errorf("console-host is for an open console: give --console open, or leave it out")
	case strings.ContainsAny(c.ConsoleHost, ":/, "):
		return fmt.Errorf("console-host is %q: give one host name, without scheme or port", c.ConsoleHost)
	case c.PProf && c.HTTP == "":
		return fmt.Errorf("pprof needs an HTTP address: give --http HOST:PORT")
	case (c.TLSCert == "") != (c.TLSKey == "") || (c.TLSCert == "") != (c.TLSCA == ""):
		return fmt.Errorf("tls-cert, tls-key and tls-ca are needed together: `shardctl certs` makes the files")
	case c.TLSCert == "" && (c.TLSMode == "accept" || c.TLSMode == "require"):
		return fmt.Errorf("tls-mode %s needs tls-cert, tls-key and tls-ca: `shardctl certs` makes the files", c.TLSMode)
	case c.AuditLog == "":
		return fmt.Errorf("audit-log is empty: give a path, stderr, off or auto")
	case c.AuditBytes < 1<<20:
		return fmt.Errorf("audit-size is %s: it must be at least 1MiB; `--audit-log off` records nothing", FormatBytes(c.AuditBytes))
	case c.HeartbeatTicks >= c.ElectionTicks:
		return fmt.Errorf("heartbeat-ticks (%d) must be below election-ticks (%d), well below to survive a lost heartbeat",
			c.HeartbeatTicks, c.ElectionTicks)
	case c.Tick < time.Millisecond || c.Tick > time.Minute:
		return fmt.Errorf("tick is %s: it must be between 1ms and 1m", c.Tick)
	case c.LeaseSupport < 100*time.Millisecond || c.LeaseSupport > time.Minute:
		return fmt.Errorf("lease-support is %s: it must be between 100ms and 1m", c.LeaseSupport)
	case c.StopTimeout <= 0:
		return fmt.Errorf("stop-timeout is %s: it must be above 0", c.StopTimeout)
	case c.DownAfter < 10*time.Second:
		return fmt.Errorf("down-after is %s: it must be at least 10s, since nodes report each second", c.DownAfter)
	case c.SplitBytes < 1<<20 && c.SplitBytes != -1:
		return fmt.Errorf("split-size is %s: it must be at least 1MiB, or -1 for no splits by size", FormatBytes(c.SplitBytes))
	case c.SplitLoadBytes < 1 && c.SplitLoadBytes != -1:
		return fmt.Errorf("split-load-bytes is %d: it must be above 0, or -1 for no splits by bytes", c.SplitLoadBytes)
	case c.RowCacheBytes < 1<<20 && c.RowCacheBytes != -1:
		return fmt.Errorf("row-cache is %s: it must be at least 1MiB, or -1 for none", FormatBytes(c.RowCacheBytes))
	case c.ScrubInterval != 0 && c.ScrubInterval < time.Second:
		return fmt.Errorf("scrub-interval is %s: give at least 1s, or 0 for no scrub", c.ScrubInterval)
	case c.MergeAge < 0:
		return fmt.Errorf("merge-age is %s: it may not be negative", c.MergeAge)
	case c.UpgradeSettle < 0:
		return fmt.Errorf("upgrade-settle is %s: it may not be negative", c.UpgradeSettle)
	case c.MemoryLimit < -1:
		return fmt.Errorf("memory-limit is %d: give bytes, 0 for half of the machine's memory, or -1 for none", c.MemoryLimit)
	}
	for _, s := range []struct {
		name  string
		bytes int64
	}{{"cache", c.CacheBytes}, {"memtable", c.MemTableBytes}, {"entry-cache", c.EntryCacheBytes}} {
		if s.bytes < 1<<20 {
			return fmt.Errorf("%s is %s: it must be at least 1MiB", s.name, FormatBytes(s.bytes))
		}
	}
	return nil
}
