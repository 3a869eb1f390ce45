package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	_ "net/http/pprof" // for --pprof; the node never serves http.DefaultServeMux itself
	"os"
	"path/filepath"
	"syscall"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/node"
)

func newStart() *cobra.Command {
	c := &cobra.Command{
		Use:   "start --data-dir DIR [flags]",
		Short: "Run a node until SIGTERM or Ctrl-C",
		Long: `Run a node until it receives SIGTERM, SIGHUP or Ctrl-C.

A node with an empty data directory waits for "shardctl init" to create a cluster. With --join, it joins an existing
cluster instead. A node that is already a member needs neither.

Flags override SHARDD_* environment variables, which override the file given by --config, which overrides the defaults.

When it is told to stop, the node transfers its leaderships and finishes its requests, for at most --stop-timeout. A second
SIGTERM or Ctrl-C, at least one second after the first, stops the node immediately. Closing the terminal also stops the
node, unless it was started with nohup. The node keeps running if the process that reads its output exits. Under systemd,
the node reports readiness, feeds the watchdog and extends the stop timeout (Type=notify, WatchdogSec).

"shardd --help" lists the exit codes.`,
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
	addSettings(c)
	return c
}

// addSettings gives c a flag for each setting, and a help text that lists these flags in groups.
func addSettings(c *cobra.Command) {
	config.AddFlags(c.Flags())
	c.Flags().SortFlags = false
	c.SetUsageFunc(func(c *cobra.Command) error {
		others := pflag.NewFlagSet("", pflag.ContinueOnError)
		c.Flags().VisitAll(func(f *pflag.Flag) {
			if !config.IsSetting(f) {
				others.AddFlag(f)
			}
		})
		columns, _ := cli.Size(os.Stdout) // cobra collects the usage in a buffer
		_, err := fmt.Fprintf(c.OutOrStderr(), "Usage:\n  %s\n\nExamples:\n%s\n\nFlags:\n%s%s\n%s\n", c.UseLine(), c.Example,
			others.FlagUsages(), config.Usage(max(cmp.Or(columns, 120), 60)),
			`"shardd config dump" prints the whole description of each setting, with its range and its value on this machine.`)
		return err
	})
}

func start(c *cobra.Command, cfg *config.Config, table []*config.Setting) error {
	if _, err := checkSettings(cfg, table); err != nil {
		return badConfig(err)
	}
	outliveReaders()
	log, flush := cli.Logger(c.ErrOrStderr(), cfg.LogFormat, cfg.LogLevel)
	defer flush()
	mem := fitMachine(cfg, table)
	logMemory(c.Context(), log, mem, cfg, table)
	for _, w := range hazards(os.DirFS("/"), cfg, table, mem) {
		log.Warn(w)
	}
	stopTuning := limitMemory(cfg, log, table)
	defer stopTuning()
	relaxTimers()
	nc := nodeConfig(cfg, table)
	nc.Logger, nc.Settings.MemoryBytes, nc.SettingsText = log, mem.bytes, make(map[string]string)
	for _, s := range table {
		nc.SettingsText[s.Name] = s.Value.String()
	}
	nc.Fatal = func(err error) {
		log.Error("the store has failed and the node must exit; no acknowledged write is lost", "err", err)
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
	if addr := n.EtcdAddr(); addr != "" {
		log.Info("serving etcd's API", "address", addr, "keyspace", cmp.Or(cfg.EtcdKeyspace, "chosen by host name or credentials"))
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
func checkSettings(cfg *config.Config, table []*config.Setting) (tls string, err error) {
	if tls, err = nodeTLS(cfg).Check(); err != nil {
		return "", err
	}
	return tls, nodeConfig(cfg, table).Validate()
}

func nodeConfig(cfg *config.Config, table []*config.Setting) node.Config {
	return node.Config{
		DataDir: cfg.DataDir, Listen: cfg.Listen, Advertise: cfg.Advertise, HTTP: cfg.HTTP, Join: cfg.Join,
		Etcd: node.Etcd{
			Listen: cfg.EtcdListen, Advertise: cfg.EtcdAdvertise, Keyspace: cfg.EtcdKeyspace, OptionalUserCerts: cfg.EtcdUserCerts == "optional",
		},
		Labels: cfg.Labels, Name: cfg.Name, Version: cli.ReadVersion().String(), PProf: cfg.PProf,
		StopTimeout: cfg.StopTimeout, Settings: nodeSettings(table), TLS: nodeTLS(cfg), Audit: nodeAudit(cfg),
		Console: node.Console{Mode: cfg.Console, Host: cfg.ConsoleHost}, HTTPData: cfg.HTTPData,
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

func nodeSettings(table []*config.Setting) (s node.Settings) {
	config.Fill(&s, table)
	return s
}

// startError gives an error its exit code. The engine's text names the directory and what to do.
func startError(err error) error {
	if errors.Is(err, node.ErrLostTLS) {
		return badConfig(err)
	}
	if underSystemd := os.Getenv("INVOCATION_ID") != ""; underSystemd && (errors.Is(err, syscall.EROFS) || errors.Is(err, os.ErrPermission)) {
		err = fmt.Errorf("%w. Under the packaged unit, a directory must belong to the user shardd, lie outside /home and /root, and "+
			"be named in ReadWritePaths= (`systemctl edit shardd`); a port must be 1024 or higher", err)
	}
	return &cli.Error{Code: max(engine.ExitCode(err), cli.ExitFailed), Err: err}
}

// nodeTLS are the settings of the node's certificate.
func nodeTLS(cfg *config.Config) node.TLS {
	t := node.TLS{Cert: cfg.TLSCert, Key: cfg.TLSKey, CA: cfg.TLSCA}
	if cfg.TLSMode != "auto" {
		t.Mode = cfg.TLSMode
	}
	return t
}
