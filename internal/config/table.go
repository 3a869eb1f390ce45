package config

import (
	"math"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/defaults"
)

// Table returns all settings with their defaults, in the order of the documentation. A row stores its value in a field of c,
// or in the row itself if it is given nil.
func Table(c *Config) []*Setting {
	unchecked := atLeast(math.Inf(-1))
	return slices.Concat(
		group("A first cluster", []*Setting{
			{Name: "data-dir", Value: pathVar(&c.DataDir, ""),
				Doc: "Directory that holds the node's data. It is created if it does not exist, and only one process can use it at a " +
					"time. Required."},
			{Name: "listen", Value: addrVar(&c.Listen, defaults.Listen),
				Doc: "Address on which the node serves clients and other nodes. Port 0 selects a free port. Any address beyond " +
					"loopback needs a certificate, or tls-mode off."},
			{Name: "advertise", Value: addrVar(&c.Advertise, ""),
				Doc: "Address that clients and other nodes use to reach this node. Set it if --listen is a wildcard address or is " +
					"behind NAT."},
			{Name: "join", Value: listVar(&c.Join),
				Doc: "Comma-separated addresses of nodes in the cluster to join. A member remembers its peers, so it needs this setting " +
					"again only if all addresses have changed."},
			{Name: "name", Value: nameVar(&c.Name),
				Doc: "Name of the node, such as db-1. `shardctl` shows the name next to the node id and accepts it in place of the " +
					"id. A name has up to 63 letters, digits, dots, hyphens and underscores, and must not look like an id such as " +
					"n3."},
			{Name: "labels", Value: mapVar(&c.Labels),
				Doc: "Comma-separated key=value labels that describe the node for replica placement, such as zone=a,rack=3."},
			{Name: "http", Value: addrVar(&c.HTTP, ""),
				Doc: "Address of the HTTP API for data, the web console, /metrics, /livez and /readyz. If empty, the node serves no " +
					"HTTP."},
			{Name: "etcd-listen", Value: addrVar(&c.EtcdListen, ""),
				Doc: "Address at which the node serves etcd's v3 API, for programs that were written for etcd. If empty, the node " +
					"does not serve it."},
			{Name: "tls-cert", Value: fileVar(&c.TLSCert),
				Doc: "File with the node's certificate, which names the node and its cluster; `shardctl certs node` creates it. The " +
					"node uses it for incoming and outgoing connections. The node reloads tls-cert, tls-key and tls-ca without a " +
					"restart when the files change."},
			{Name: "tls-key", Value: fileVar(&c.TLSKey),
				Doc: "File with the private key of the node's certificate."},
			{Name: "tls-ca", Value: fileVar(&c.TLSCA),
				Doc: "File with the certificates of the trusted CAs."},
			{Name: "memory-limit", Value: bytesVar(&c.MemoryLimit, 0), Range: atLeast(32 << 20),
				Doc:      "Soft memory limit: near it, the Go GC runs more often instead of letting the heap grow.",
				Zero:     "means half of the memory of the machine or cgroup, or three quarters if the memory is less than 2GiB",
				MinusOne: "means no limit"},
		}),

		group("Access to the ports", []*Setting{
			{Name: "tls-mode", Value: enumVar(&c.TLSMode, "auto", "auto", "off", "accept", "require"),
				Doc: "How the node treats peers and clients without TLS. require: reject them. accept: serve them too, and use TLS " +
					"with the nodes that support it; use this mode while you move a cluster to TLS node by node. off: run without a " +
					"certificate, so that anyone who can connect has full access. auto: require if tls-cert, tls-key and tls-ca are set. Without " +
					"them, the node starts only if listen, http and etcd-listen are on loopback, and it has no access document."},
			{Name: "console", Value: enumVar(&c.Console, "auto", "auto", "open", "off"),
				Doc: "Who may use the web console. auto: callers with a certificate or a token, and any caller on this machine. open: " +
					"without TLS, everyone who can reach the HTTP address, with admin rights. off: no one."},
			{Name: "http-data", Value: enumVar(&c.HTTPData, "console", "console", "auto", "open", "off"),
				Doc: "Who may read and write keys at the HTTP address. auto, open and off have the same meaning as in the setting " +
					"console. console: off if the console is off, and otherwise auto. Use off if a proxy on this machine forwards " +
					"only metrics or the console."},
			{Name: "console-host", Value: stringVar(&c.ConsoleHost, ""),
				Doc: "Host name that clients use to reach the HTTP address when console or http-data is set to open. Set it if it " +
					"differs from the host in --http and --advertise."},
			{Name: "pprof", Value: boolVar(&c.PProf, false),
				Doc: "Serve Go profiles at /debug/pprof on the HTTP address."},
			{Name: "etcd-advertise", Value: addrVar(&c.EtcdAdvertise, ""),
				Doc: "Address under which etcd's member list names this node. Set it if clients reach etcd-listen through a port map " +
					"or a load balancer."},
			{Name: "etcd-keyspace", Value: stringVar(&c.EtcdKeyspace, ""),
				Doc: "Keyspace that all callers at etcd-listen use. If empty, the host name or the credentials of a caller choose the " +
					"keyspace."},
			{Name: "etcd-user-certs", Value: enumVar(&c.EtcdUserCerts, "required", "required", "optional"),
				Doc: "Whether the users of a keyspace need a client certificate to use etcd-listen over TLS. optional: a password is " +
					"enough, but only for keyspaces in which authentication is enabled."},
			{Name: "keyspace-shares", Value: boolVar(nil, false), Field: "KeyspaceShares", Agree: ShouldAgree,
				Doc: "Keep a part of each keyspace's quota and leases for its smaller users. A large user's puts may then be refused " +
					"from 90 % of the quota on. Set it on all nodes, also on those without etcd-listen."},
		}),

		group("Logs and traces", []*Setting{
			{Name: "log-format", Value: enumVar(&c.LogFormat, "text", "text", "json"),
				Doc: "Format of the process log. Text is coloured on a terminal."},
			{Name: "log-level", Value: enumVar(&c.LogLevel, "info", "debug", "info", "warn", "error"),
				Doc: "Lowest level that is written to the process log."},
			{Name: "audit-log", Value: pathVar(&c.AuditLog, "auto"),
				Doc: "File that records changes to the cluster and denied requests, as one JSON object per line. auto: audit.log in " +
					"the data directory. stderr: standard error, together with the process log. off: no audit log."},
			{Name: "audit-size", Value: bytesVar(&c.AuditBytes, defaults.AuditBytes), Range: atLeast(1 << 20),
				Doc: "Maximum size of the audit log. The audit log is rotated over ten files, and the oldest file is deleted first."},
			{Name: "audit-keys", Value: enumVar(&c.AuditKeys, "hash", "hash", "plain"),
				Doc: "Whether the audit log shows keys as hashes (hash) or as they are (plain)."},
			{Name: "trace-endpoint", Value: otlpVar(&c.TraceEndpoint),
				Doc: "URL of the OTLP receiver for the OpenTelemetry spans of sampled requests: http://HOST:PORT, or " +
					"https://HOST:PORT for TLS. If empty, tracing is off."},
			{Name: "trace-protocol", Value: enumVar(&c.TraceProtocol, "grpc", "grpc", "http"),
				Doc: "Protocol of the OTLP receiver: grpc (usually on port 4317) or http (usually on port 4318)."},
			{Name: "trace-sample-ratio", Value: floatVar(&c.TraceSampleRatio, 0.001), Range: between(0, 1),
				Doc:  "Fraction of requests that the node traces when the caller sends no trace context.",
				Zero: "means that the node traces only the requests that callers have sampled"},
			{Name: "trace-rate-limit", Value: intVar(&c.TraceRateLimit, defaults.TraceRateLimit), Range: between(1, 1_000_000),
				Doc: "Maximum number of requests that the node traces per second, including requests that callers have sampled. " +
					"Further requests are served without tracing."},
		}),

		group("Backups", []*Setting{
			{Name: "backup-dir", Value: pathVar(nil, ""), Field: "Backup.Dir",
				Doc: "Directory in which the node may write and read backups. All nodes must see the same files there, for example on " +
					"a network file system. If empty, backups to directories are disabled."},
			{Name: "backup-key-file", Value: fileVar(&c.BackupKeyFile), Field: "Backup.KeyFile",
				Doc: "File with the keys that encrypt backups, one on each line, as `openssl rand -hex 32` prints them. The first key " +
					"encrypts new backups, and all keys decrypt. All nodes need the same keys. Changes to the file need no restart. " +
					"If empty, backups are not encrypted. To get clear backups of an encrypted store, or after encrypted ones, give `none`."},
			{Name: "backup-s3-endpoint", Value: stringVar(&c.BackupS3Endpoint, ""), Field: "Backup.S3Endpoint",
				Doc: "URL of the S3 service for backups at s3:// locations, as https://HOST[:PORT]. If empty, backups to S3 are " +
					"disabled."},
			{Name: "backup-s3-region", Value: stringVar(nil, ""), Field: "Backup.S3Region",
				Doc: "Region of the S3 buckets. If empty, the node asks the S3 service for the region."},
			{Name: "backup-s3-credentials-file", Value: fileVar(nil), Field: "Backup.S3CredentialsFile",
				Doc: "AWS credentials file with the access keys for S3. Changes to the file need no restart. If empty, the node uses " +
					"AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN."},
			{Name: "backup-s3-ca", Value: fileVar(nil), Field: "Backup.S3CAFile",
				Doc: "PEM file with the CA of the S3 service, which is trusted in addition to the system's CAs. If empty, the node " +
					"uses AWS_CA_BUNDLE."},
			{Name: "backup-s3-addressing", Value: enumVar(nil, "auto", "auto", "path", "virtual"), Field: "Backup.S3Addressing",
				Doc: "How S3 requests name the bucket. path: HOST/BUCKET. virtual: BUCKET.HOST. auto: virtual for Amazon, Google and " +
					"Alibaba, and path for other services."},
			{Name: "backup-s3-auth", Value: enumVar(nil, "keys", "keys", "web-identity", "instance-role"), Field: "Backup.S3Auth",
				Doc: "Source of the S3 credentials. keys: the credentials file or the environment. web-identity: the token in " +
					"AWS_WEB_IDENTITY_TOKEN_FILE, for the role AWS_ROLE_ARN. instance-role: the metadata service of the machine or " +
					"container."},
			{Name: "backup-s3-auth-endpoint", Value: stringVar(nil, ""), Field: "Backup.S3AuthEndpoint",
				Doc: "URL of the token service or metadata service for backup-s3-auth. If empty, the node uses the provider's " +
					"standard URL."},
			{Name: "archive-interval", Value: durationVar(nil, defaults.ArchiveInterval), Field: "ArchiveInterval",
				Range: between(time.Second, time.Minute), Agree: ShouldAgree,
				Doc: "Time between two restore points of a continuous backup. Each restore point pauses writes for a moment. The " +
					"value of the node that leads the meta shard counts.",
				Zero: meansDefault},
			{Name: "archive-disk-limit", Value: bytesVar(nil, 0), Field: "ArchiveDiskBytes",
				Doc: "Maximum disk space for changes that a continuous backup has not copied yet, as during an outage of its " +
					"destination. Above the limit, the node drops the oldest changes, and the archive later copies the rows of their " +
					"shards instead.",
				Zero: "means a tenth of the disk", MinusOne: meansZero},
		}),

		group("Stops and upgrades", []*Setting{
			{Name: "stop-timeout", Value: durationVar(&c.StopTimeout, defaults.StopTimeout), Range: atLeast(time.Nanosecond),
				Doc: "Maximum time that a graceful stop (SIGTERM, Ctrl-C) may take to transfer leaderships and finish requests. A " +
					"second signal, at least one second after the first, stops the node immediately."},
			{Name: "upgrade-settle", Value: durationVar(nil, 10*time.Minute), Field: "UpgradeSettle", ZeroIsOff: true,
				Agree: ShouldAgree,
				Doc: "Time for which all nodes must run a new release before the cluster enables the release's new formats. After " +
					"that, nodes cannot be downgraded. `shardctl upgrade` can finish the upgrade sooner, or stop it from finishing " +
					"automatically.",
				Zero: "means no wait"},
		}),

		group("Memory", []*Setting{
			{Name: "cache", Value: bytesVar(&c.CacheBytes, defaults.CacheBytes), Field: "CacheBytes", KeepZero: true,
				Range: atLeast(1 << 20), GoRange: unchecked,
				Doc: "Size of the storage engine's block cache. A larger cache saves disk reads when the data does not fit in it. " +
					"With less than 2GiB of memory, the default is 1/8 of the memory. If you set cache and not cache-max, the cache " +
					"does not grow."},
			{Name: "cache-max", Value: bytesVar(&c.MaxCacheBytes, 0), Field: "MaxCacheBytes",
				Range: atLeast(1 << 20), GoRange: unchecked,
				Doc: "Size up to which the block cache grows with the store. Reads may fill the cache to the store's size, or to " +
					"the setting cache if that is more.",
				Zero: "means 1/8 of the memory, but at most 64GiB"},
			{Name: "memtable", Value: bytesVar(&c.MemTableBytes, defaults.MemTableBytes), Field: "MemTableBytes", KeepZero: true,
				Range: between(1<<20, 1<<30), GoRange: between(64<<10, 1<<30),
				Doc: "Size at which a memtable is flushed. Up to four memtables may exist. A larger size means fewer flushes, but a " +
					"slower start after a crash. The write-ahead log uses about seven times this size on disk, and more while writes " +
					"are fast. With less than 1GiB of memory, the default is 1/32 of the memory. If you set memtable and not " +
					"memtable-max, the memtable does not grow. If the store and the free disk space together are less than 256 " +
					"memtables, the node lowers a size of up to 32MiB to fit when it starts, but not below 8MiB."},
			{Name: "memtable-max", Value: bytesVar(&c.MaxMemTableBytes, 0), Field: "MaxMemTableBytes",
				Range: between(1<<20, 1<<30), GoRange: between(math.Inf(-1), 1<<30),
				Doc: "Size up to which the memtable grows with the store, so that a large store keeps its write rate. The memtable is " +
					"1/128 of the store's size, but at least the setting memtable, and it stops growing at 1/1024 of the disk.",
				Zero: "means 1/128 of the memory, but at most 1GiB and 1/8 of cache-max"},
			{Name: "entry-cache", Value: bytesVar(&c.EntryCacheBytes, defaults.EntryCacheBytes), Field: "EntryCacheBytes", KeepZero: true,
				Range: atLeast(1 << 20), GoRange: unchecked,
				Doc: "Size of the cache of recent Raft log entries of all shards, which lets leaders replicate without reading the " +
					"disk. With less than 512MiB of memory, the default is 1/16 of the memory. With more than 32GiB, it is 1/1024 of " +
					"the memory, but at most 256MiB."},
			{Name: "row-cache", Value: bytesVar(&c.RowCacheBytes, defaults.RowCacheBytes), Field: "RowCacheBytes", KeepZero: true,
				Range: atLeast(1 << 20), GoRange: unchecked,
				Doc: "Size of the cache of frequently read rows, in addition to the block cache. With less than 2GiB of memory, the " +
					"default is 1/32 of the memory. With more than 32GiB, it is 1/512 of the memory, but at most 1GiB.",
				MinusOne: "disables the row cache"},
			{Name: "watch-history", Value: bytesVar(nil, 0), Field: "WatchHistoryBytes",
				Doc: "Maximum memory for the history: the changes of watched ranges, those that long transactions and scans need, and in " +
					"at most a quarter of it, those of the last seconds to all keys. If a watcher or a reader needs changes that no " +
					"longer fit, it must begin again.",
				Zero: "means 1/32 of the memory, but between 8 and 128 MiB", MinusOne: meansZero},
			{Name: "gc-percent", Value: intVar(&c.GCPercent, defaults.GCPercent), Range: between(10, 10000),
				Doc: "Upper limit for GOGC. With a small heap, a higher value saves CPU time: at Go's default of 100, the GC uses a " +
					"fifth of the CPU time. GOGC in the environment overrides the defaults of gc-percent and gc-slack."},
			{Name: "gc-slack", Value: bytesVar(&c.GCSlack, 48<<20),
				Doc: "Maximum amount of garbage between two GC cycles. The node lowers GOGC to stay within it. Caches and memtables " +
					"count as live heap, so GOGC alone would let too much garbage build up. A higher value uses more memory and makes " +
					"GC cycles rarer. The default is at most an eighth of the memory. With 2GiB of memory or more, the default grows " +
					"with the number of replicas, and falls to 16MiB under a light load.",
				Zero: "means that only gc-percent applies"},
			{Name: "huge-pages", Value: boolVar(&c.HugePages, true),
				Doc: "Request transparent huge pages while the node is busy, if Linux is set to grant them on request (madvise). This " +
					"saves CPU time and uses about a tenth more memory. It has no effect with less than 2GiB of memory, with gc-slack " +
					"0, or if GOGC is set."},
		}),

		group("Disk", []*Setting{
			{Name: "disk-low", Value: bytesVar(nil, 0), Field: "LowSpaceBytes",
				Doc: "Free disk space below which leaders on the node reject writes that add data. The node gets no new replicas below " +
					"twice this size, or 8GiB above it. If disk-low is set, that margin ends at a tenth of the disk or at 16GiB.",
				Zero: "means eight memtables or 1/32 of the store, whichever is more, but between 128MiB and 8GiB, or more if one " +
					"compaction needs more"},
			{Name: "disk-critical", Value: bytesVar(nil, 0), Field: "CriticalSpaceBytes",
				Doc:  "Free disk space below which followers on the node also reject new Raft entries.",
				Zero: "means a quarter of disk-low, without what that adds for a compaction"},
			{Name: "disk-reserve", Value: bytesVar(&c.ReserveBytes, 0), Field: "ReserveBytes",
				Doc:  "Size of a placeholder file whose space lets the node run and start on a full disk.",
				Zero: "means that the file grows to the space needed to replay the write-ahead log", MinusOne: "disables the file"},
			{Name: "compression", Value: enumVar(nil, "fast", "fast", "balanced"), Field: "Compression",
				Doc: "Compression of data on disk. fast: MinLZ, or Snappy where that is faster. balanced: Zstd for long-lived data, " +
					"which saves space and makes writes use about a tenth more CPU time. Existing data changes its compression only " +
					"when it is compacted."},
			{Name: "store-key-file", Value: fileVar(&c.StoreKeyFile), Field: "StoreKeyFile",
				Doc: "File with the keys that encrypt the data directory, in the format of backup-key-file. The first key encrypts, and " +
					"the node converts its other files in the background. A first line `none` turns encryption off. Changes to the " +
					"file take effect at the next start. If empty, the data is not encrypted, and a cluster of encrypted nodes refuses " +
					"this node. The value `none` lets it join such a cluster, and store rows in clear."},
			{Name: "scrub-interval", Value: durationVar(nil, defaults.ScrubInterval), Field: "ScrubInterval", KeepZero: true, ZeroIsOff: true,
				Range: atLeast(time.Second), GoRange: unchecked,
				Doc: "Period in which the node reads all its data files once, to find corruption while other replicas are still " +
					"intact. The first scrub begins one minute after the node starts.",
				Zero: "disables scrubbing"},
			{Name: "max-views", Value: intVar(nil, 64), Field: "MaxViews", Range: between(1, 4096), GoRange: unchecked,
				Doc: "Maximum number of views that the node keeps open. A view is the point-in-time data that nodes keep for a read " +
					"snapshot or a backup. The node rejects further views; `shardctl views list` shows the open views."},
			{Name: "view-disk-limit", Value: bytesVar(nil, 0), Field: "ViewDiskBytes",
				Doc: "Maximum disk space for obsolete files that cannot be deleted because open views or long transactions " +
					"still use them. Above the limit, the node frees the data that it keeps for the oldest ones.",
				Zero: "means a quarter of the disk", MinusOne: meansZero},
		}),

		group("Concurrency and backpressure", []*Setting{
			{Name: "workers", Value: intVar(nil, 0), Field: "Workers", Range: between(0, 1024), GoRange: unchecked,
				Doc:  "Number of workers that drive the Raft groups.",
				Zero: "means half the number of CPUs"},
			{Name: "apply-workers", Value: intVar(nil, 0), Field: "ApplyWorkers", Range: between(0, 1024), GoRange: unchecked,
				Doc:  "Number of workers that apply committed Raft entries.",
				Zero: "means half the number of CPUs"},
			{Name: "max-compactions", Value: intVar(nil, 0), Field: "MaxCompactions", Range: between(0, 1024), GoRange: atLeast(0),
				Doc:  "Maximum number of compactions that run at once. Only one runs unless compactions are behind.",
				Zero: "means half the number of CPUs"},
			{Name: "overlap-syncs", Value: boolVar(nil, true), Field: "NoOverlap",
				Doc: "Let a shard commit, apply and acknowledge the writes that are already on disk while it is still syncing later " +
					"writes. If false, a shard waits for each sync, so writes take longer under load. Durability is the same either " +
					"way, and nodes may use different values."},
			{Name: "admission", Value: boolVar(nil, true), Field: "NoAdmission", Agree: ShouldAgree,
				Doc: "Apply backpressure: when compactions fall behind on a leader's or a follower's node, slow writes to the rate " +
					"that compactions can sustain. If false, bursts run at full speed for longer, and reads slow down as the engine's " +
					"level 0 grows. Nodes then also accept writes however long their queues are, and background work does not yield."},
		}),

		group("Splits, merges and repairs", []*Setting{
			{Name: "balance", Value: boolVar(&c.Balance, true), Field: "NoBalance", Agree: ShouldAgree,
				Doc: "Run the placement driver, which splits, merges, repairs and balances shards, while this node leads the meta " +
					"shard. To pause the driver in a running cluster, use `shardctl balance pause`."},
			{Name: "down-after", Value: durationVar(&c.DownAfter, defaults.DownAfter), Field: "DownAfter",
				Range: atLeast(10 * time.Second), GoRange: atLeast(0), Agree: ShouldAgree,
				Doc: "Time after which the replicas of an unresponsive node are rebuilt on other nodes. A shorter time restores " +
					"redundancy sooner, but may copy data for a node that is only restarting. Until then, the other nodes keep " +
					"their Raft logs for it. `shardctl balance limits` overrides this setting for the cluster."},
			{Name: "split-size", Value: bytesVar(&c.SplitBytes, 0), Field: "SplitBytes",
				Range: atLeast(1 << 20), GoRange: unchecked, Agree: ShouldAgree,
				Doc: "Size on disk at which a shard is split. At twice that size, the shard rejects writes that add data until the " +
					"split is done. Smaller shards move and recover faster, but there are more shards to manage. `shardctl balance " +
					"limits` and placement rules override this setting for the cluster.",
				Zero:     "means that the size is 256MiB until the largest store has 64GiB, and then doubles with that store up to 8GiB",
				MinusOne: "disables splits by size"},
			{Name: "split-load-requests", Value: intVar(nil, defaults.SplitLoadRequests), Field: "SplitLoadRequests", KeepZero: true, ZeroIsOff: true,
				Range: between(0, 1<<30), GoRange: unchecked, Agree: ShouldAgree,
				Doc: "Number of reads and writes per second at which a shard is split, unless most requests go to a single key. The " +
					"default corresponds to between a tenth and a quarter of a CPU core.",
				Zero: "disables splits by request rate"},
			{Name: "split-load-bytes", Value: bytesVar(nil, defaults.SplitLoadBytes), Field: "SplitLoadBytes", KeepZero: true,
				Range: atLeast(1), GoRange: unchecked, Agree: ShouldAgree,
				Doc: "Bytes read and written per second at which a shard is split. The default equals the lowest rate at which a node " +
					"sends Raft snapshots for a repair, so that a replica can be rebuilt as fast as its shard is written.",
				MinusOne: "disables splits by byte rate"},
			{Name: "merge-size", Value: bytesVar(nil, 0), Field: "MergeBytes", Agree: ShouldAgree,
				Doc:      "Size up to which neighbouring shards with little load are merged; at most a quarter of the split size.",
				Zero:     "means a tenth of the split size, or a quarter once that size has grown with the stores",
				MinusOne: "disables merges"},
			{Name: "merge-age", Value: durationVar(nil, defaults.MergeAge), Field: "MergeAge", Agree: ShouldAgree,
				Doc:  "Time after a split or merge during which a shard is not merged. It prevents repeated splitting and merging.",
				Zero: meansDefault},
		}),

		group("Elections and leases", []*Setting{
			{Name: "tick", Value: durationVar(&c.Tick, defaults.Tick), Field: "Tick",
				Range: between(time.Millisecond, time.Minute), GoRange: atLeast(time.Millisecond), Agree: MustAgree,
				Doc: "Length of a Raft tick, the unit of heartbeat-ticks and election-ticks."},
			{Name: "heartbeat-ticks", Value: intVar(nil, defaults.HeartbeatTicks), Field: "HeartbeatTick",
				Range: between(1, 100), GoRange: atLeast(1), Agree: MustAgree,
				Doc: "Number of ticks between a leader's heartbeats."},
			{Name: "election-ticks", Value: intVar(&c.ElectionTicks, defaults.ElectionTicks), Field: "ElectionTick",
				Range: between(3, 1000), GoRange: atLeast(3), Agree: MustAgree,
				Doc: "Election timeout in ticks. A follower that gets no heartbeat starts an election after one to two times this " +
					"timeout."},
			{Name: "leases", Value: boolVar(&c.Leases, true), Field: "NoLeases", Agree: ShouldAgree,
				Doc: "Use leader leases, so that leaders serve linearizable reads without contacting a quorum and idle shards can " +
					"sleep. If false, leaders on this node hold no leases, and this node does not count towards the quorum that other " +
					"leaders need for a lease."},
			{Name: "speed-check", Value: boolVar(nil, true), Field: "NoSpeedCheck",
				Doc: "Give up this node's leaderships while its disk, CPU or links are much slower than those of its peers. If false, " +
					"the node never calls itself slow for that. It still gives them up if a link is cut or its disk stalls."},
			{Name: "sleep", Value: boolVar(nil, true), Field: "NoSleep",
				Doc: "Let idle shards sleep, so that they send no messages and use no CPU time. If false, the leader of an idle shard " +
					"sends a heartbeat every 40 ticks. Shards sleep only if leases is true."},
			{Name: "lease-support", Value: durationVar(nil, defaults.LeaseSupportTicks*defaults.Tick), Field: "LeaseSupport",
				Range: between(100*time.Millisecond, time.Minute), GoRange: between(10*time.Millisecond, time.Hour), Agree: ShouldAgree,
				Doc: "Duration of the promise on which leader leases rely. A node promises another node not to vote against that " +
					"node's leaders. The promise is renewed three times per period. A shorter time gives faster failover, but a node " +
					"that pauses briefly loses its leases sooner. After a restart, a node stays out of elections for the time that it " +
					"had promised. If two nodes differ, the lower value applies between them."},
			{Name: "clock-margin", Value: floatVar(&c.ClockMargin, defaults.ClockMargin), Field: "ClockMargin",
				Range: between(0.001, 0.5), GoRange: between(0, math.Nextafter(1, 0)), Agree: ShouldAgree,
				Doc: "Largest relative difference between the clock rates of two nodes. A leader shortens its lease by this fraction. " +
					"Reads may be stale if clocks drift more than this; quartz clocks and virtual machines stay within 0.001. If two " +
					"nodes differ, the higher value applies between them."},
		}),

		group("Raft logs and Raft snapshots", []*Setting{
			{Name: "log-factor", Value: intVar(nil, defaults.LogFactor), Field: "LogFactor",
				Range: between(1, 1000), GoRange: atLeast(0),
				Doc: "Amount of Raft log that a leader keeps for a lagging follower, as a multiple of the shard's size. A follower " +
					"that is further behind gets a Raft snapshot, which is cheaper."},
			{Name: "log-floor", Value: bytesVar(nil, defaults.LogFloorBytes), Field: "LogFloorBytes",
				Doc:  "Amount of Raft log that a shard may keep for its followers, however small the shard is.",
				Zero: meansDefault},
			{Name: "log-shard-cap", Value: bytesVar(nil, 0), Field: "LogShardCapBytes",
				Doc: "Maximum amount of Raft log that one shard keeps for a follower, however large the shard is. The limit may be " +
					"exceeded while a follower catches up after a Raft snapshot.",
				Zero: "means that only log-factor applies"},
			{Name: "log-store-cap", Value: bytesVar(nil, 0), Field: "LogStoreCapBytes",
				Doc: "Maximum total size of the node's Raft logs. Above it, the node gives up the logs of single shards, first " +
					"those whose Raft snapshots cost least. It keeps the entries that a follower needs after a Raft snapshot.",
				Zero: "means half of the free space above disk-low for lagging followers, and 1GiB once down-after has passed"},
			{Name: "log-spare", Value: bytesVar(nil, defaults.LogSpareBytes), Field: "LogSpareBytes",
				Doc: "Extra Raft log to keep, summed over active shards, so that a new leader can catch a follower up without a Raft " +
					"snapshot. A larger value causes more compactions, because an entry moves to the engine's tables if it is still " +
					"kept after three seconds and three memtables of later writes.",
				Zero: meansDefault},
			{Name: "snapshot-send-limit", Value: bytesVar(nil, 0), Field: "SnapshotSendBytes",
				Range: atLeast(LeastRate), GoRange: unchecked,
				Doc: "Maximum total rate at which the node sends Raft snapshots, in bytes per second. `shardctl` can change the limit " +
					"while the node runs.",
				Zero: "means that the rate adapts to the node's load: from 16MiB up to 64MiB for each CPU, within 256MiB to 2GiB, " +
					"if there is 512MiB of memory for each CPU. A repair gets at least 32MiB, and may reach 1GiB on any machine",
				MinusOne: meansZero},
			{Name: "snapshot-receive-limit", Value: bytesVar(nil, 0), Field: "SnapshotReceiveBytes",
				Range: atLeast(LeastRate), GoRange: unchecked,
				Doc: "Maximum total rate at which the node receives Raft snapshots, in bytes per second. `shardctl` can change the " +
					"limit while the node runs.",
				Zero: "means that the rate adapts like that of snapshot-send-limit", MinusOne: meansZero},
			{Name: "snapshot-staging", Value: bytesVar(nil, defaults.StagingBytes), Field: "StagingBytes", KeepZero: true,
				Range: atLeast(1 << 20), GoRange: atLeast(0),
				Doc: "Maximum disk space for received Raft snapshots that are waiting to be installed. A larger shard cannot be moved " +
					"to the node.",
				Zero: meansDefault},
		}),
	)
}

func group(title string, rows []*Setting) []*Setting {
	for _, s := range rows {
		s.Group, s.From, s.def = title, FromDefault, s.Value.String()
	}
	return rows
}
