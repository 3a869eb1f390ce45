package main

import (
	"cmp"
	"context"
	"errors"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/node"
)

func newStart() *cobra.Command {
	c := &cobra.Command{
		Use:   "start --data-dir DIR [flags]",
		Short: "Run a node until SIGTERM or Ctrl-C",
		Long: `Run a node until SIGTERM, Ctrl-C, or SIGHUP.

A node with an empty directory waits: for "shardctl init", which makes a cluster of it, or, with --join, for a node of
an existing cluster to take it in. A node that was a member before needs neither.

Settings come from defaults, the file of --config, SHARDD_* in the environment and flags, the later ones winning.
Asked to stop, the node hands its leaderships over and drains, for at most --stop-timeout. A second SIGTERM or Ctrl-C, a
second or more after the first, ends it at once. A closing terminal asks for a stop too, unless nohup started the node.
When whoever reads its log ends, the node goes on. It tells systemd when it is up, that it lives, and how long a stop may take
(Type=notify, WatchdogSec).

` + exitHelp,
		Example: `  shardd start --data-dir n1 --listen 127.0.0.1:7400 --name db-1 2>n1.log &
  shardctl init 127.0.0.1:7400 --shards 16
  shardd start --data-dir n2 --listen 127.0.0.1:7401 --join 127.0.0.1:7400 --labels zone=b`,
		RunE: func(c *cobra.Command, _ []string) error {
			cfg, table, err := config.Load(c.Flags(), os.Environ())
			if err != nil {
				return badConfig(err)
			}
			return start(c, cfg, table)
		},
	}
	config.AddFlags(c.Flags())
	c.Flags().SortFlags = false
	return c
}

func start(c *cobra.Command, cfg *config.Config, table []*config.Setting) error {
	if _, err := checkSettings(cfg); err != nil {
		return badConfig(err)
	}
	outliveReaders()
	log, flush := cli.Logger(c.ErrOrStderr(), cfg.LogFormat, cfg.LogLevel)
	defer flush()
	mem := fitMemory(cfg, table)
	logMemory(c.Context(), log, mem, cfg, table)
	stopTuning := limitMemory(cfg, log, table)
	defer stopTuning()
	nc := nodeConfig(cfg)
	nc.Logger, nc.Settings.MemoryBytes, nc.SettingsText = log, mem.bytes, make(map[string]string)
	for _, s := range table {
		nc.SettingsText[s.Name] = s.Value.String()
	}
	nc.Fatal = func(err error) {
		log.Error("the store cannot go on; nothing that was acknowledged is lost", "err", err)
		flush()
		os.Exit(max(engine.ExitCode(err), cli.ExitFailed))
	}
	n, err := node.New(nc)
	if err != nil {
		return startError(err)
	}
	log.Info("started", "address", n.Addr(), "http", n.HTTPAddr(), "data_dir", cfg.DataDir,
		"version", cli.ReadVersion().String())
	if url := n.ConsoleURL(); url != "" {
		log.Info("web console", "url", url)
	}
	endWatch := supervisorOf(os.Getenv, os.Getpid(), log).watch(c.Context(), n.Addr(), cfg.StopTimeout, n.Alive)
	err = n.Run(c.Context())
	endWatch()
	if err != nil && !errors.Is(err, context.Canceled) {
		return startError(err)
	}
	log.Info("stopped")
	return nil
}

// checkSettings is what start and config check both refuse, beyond what config.Load does. It returns a line about the
// certificate, if there is one.
func checkSettings(cfg *config.Config) (tls string, err error) {
	if tls, err = nodeTLS(cfg).Check(); err != nil {
		return "", err
	}
	return tls, nodeConfig(cfg).Validate()
}

func nodeConfig(cfg *config.Config) node.Config {
	return node.Config{
		DataDir: cfg.DataDir, Listen: cfg.Listen, Advertise: cfg.Advertise, HTTP: cfg.HTTP, Join: cfg.Join,
		Labels: cfg.Labels, Name: cfg.Name, Version: cli.ReadVersion().String(), PProf: cfg.PProf,
		StopTimeout: cfg.StopTimeout, Settings: nodeSettings(cfg), TLS: nodeTLS(cfg), Audit: nodeAudit(cfg),
		Console: node.Console{Mode: cfg.Console, Host: cfg.ConsoleHost},
		Tracing: node.Tracing{
			Endpoint: cfg.TraceEndpoint, Protocol: cfg.TraceProtocol, SampleRatio: cfg.TraceSampleRatio, RateLimit: cfg.TraceRateLimit,
		},
	}
}

func nodeAudit(cfg *config.Config) node.Audit {
	a := node.Audit{Log: cfg.AuditLog, Bytes: cfg.AuditBytes, PlainKeys: cfg.AuditKeys == "plain"}
	switch cfg.AuditLog {
	case "auto":
		a.Log = filepath.Join(cfg.DataDir, "audit.log")
	case "off":
		a.Log = ""
	}
	return a
}

func nodeSettings(cfg *config.Config) node.Settings {
	return node.Settings{
		Tick: cfg.Tick, HeartbeatTick: cfg.HeartbeatTicks, ElectionTick: cfg.ElectionTicks,
		Workers: cfg.Workers, ApplyWorkers: cfg.ApplyWorkers, NoOverlap: !cfg.OverlapSyncs,
		NoLeases: !cfg.Leases, NoSleep: !cfg.Sleep, LeaseSupport: cfg.LeaseSupport, ClockMargin: cfg.ClockMargin,
		CacheBytes: cfg.CacheBytes, MemTableBytes: cfg.MemTableBytes, EntryCacheBytes: cfg.EntryCacheBytes,
		NoAdmission:          !cfg.Admission,
		RowCacheBytes:        cfg.RowCacheBytes,
		Compression:          engine.Compression(cfg.Compression),
		SnapshotSendBytes:    uint64(max(cfg.SnapshotSendBytes, 0)),
		SnapshotReceiveBytes: uint64(max(cfg.SnapshotReceiveBytes, 0)), StagingBytes: cfg.StagingBytes,
		MaxViews: cfg.MaxViews, ViewDiskBytes: uint64(max(cfg.ViewDiskBytes, 0)), WatchHistoryBytes: max(cfg.WatchHistory, 0),
		Backup: node.BackupAccess{
			Dir: cfg.BackupDir, S3Endpoint: cfg.BackupS3Endpoint, S3Region: cfg.BackupS3Region, S3CredentialsFile: cfg.BackupS3CredentialsFile,
			S3CAFile: cfg.BackupS3CA, S3Addressing: cfg.BackupS3Addressing, S3Auth: cfg.BackupS3Auth, S3AuthEndpoint: cfg.BackupS3AuthEndpoint,
		},
		LogFactor: cfg.LogFactor, LogFloorBytes: cfg.LogFloorBytes, LogShardCapBytes: cfg.LogShardCapBytes,
		LogStoreCapBytes: cfg.LogStoreCapBytes, LogSpareBytes: cfg.LogSpareBytes,
		LowSpaceBytes: cfg.LowSpaceBytes, CriticalSpaceBytes: cfg.CriticalSpaceBytes, ReserveBytes: cfg.ReserveBytes,
		ScrubInterval: cmp.Or(cfg.ScrubInterval, -1),
		SplitBytes:    cfg.SplitBytes, SplitLoadRequests: orNever(float64(cfg.SplitLoadRequests)),
		SplitLoadBytes: float64(cfg.SplitLoadBytes),
		NoBalance:      !cfg.Balance, DownAfter: cfg.DownAfter, MergeBytes: cfg.MergeBytes, MergeAge: cfg.MergeAge,
		UpgradeSettle: orAtOnce(cfg.UpgradeSettle),
	}
}

// orNever turns the 0 of a setting into what the node takes for never, where 0 is its default.
func orNever(v float64) float64 {
	if v == 0 {
		return -1
	}
	return v
}

// orAtOnce turns the 0 of a setting into what the node takes for at once, where 0 is its default.
func orAtOnce(v time.Duration) time.Duration {
	if v == 0 {
		return -1
	}
	return v
}

// startError gives an error its exit code. The engine's text names the directory and what to do.
func startError(err error) error {
	return &cli.Error{Code: max(engine.ExitCode(err), cli.ExitFailed), Err: err}
}
