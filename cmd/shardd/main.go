// Command shardd runs a node of a Shardd cluster, or a whole demonstration cluster in one process. It turns flags, a
// settings file and the environment into a node.Config, and signals into a graceful stop; it decides nothing else.
package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"runtime"
	"strings"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/keyfile"
	"github.com/shardd/shardd/node"
)

func main() {
	cli.AbortOnCrash()
	root, args, inherited := newRoot(), os.Args[1:], os.Stderr
	var errOut io.Writer = inherited
	// A node never waits for the reader of its standard error. Other commands do, because that may be a pager.
	if c, _, _ := root.Find(args); c != nil && c.Name() == "start" {
		os.Stderr = unblockCrashOutput(inherited)
		c.SetErr(os.Stderr)
		errOut = &lastMessages{to: os.Stderr}
	}
	ctx, stop := untilSignal(&lastMessages{to: os.Stderr})
	code := cli.Execute(ctx, root, args, os.Stdin, os.Stdout, errOut)
	stop()
	runtime.KeepAlive(inherited) // the garbage collector would close descriptor 2
	os.Exit(code)
}

const exitHelp = `Exit codes:
   0  stopped on request
   1  failed
   2  bad flag, argument or setting
  10  the data directory is used by another process
  11  the data directory or a peer belongs to another cluster
  12  the data directory belongs to another node or a removed node, or was rolled back to an older copy
  13  the data is corrupt
  14  no space left on the disk
  15  the data was written by a newer version, or the other nodes run a release that is too old
  16  the data needs a key that store-key-file lacks, or that file cannot be read
 134  crashed, or was killed by a watchdog (SIGABRT); the stack traces are on standard error`

func newRoot() *cobra.Command {
	root := &cobra.Command{
		Use:   "shardd",
		Short: "Shardd, a sharded and replicated key-value store",
		Long: `Shardd is a sharded key-value store: thousands of Raft groups share one storage engine, one transport and one
pool of workers per node.

  shardd demo                             run and benchmark a cluster in this process
  shardd start --data-dir n1              run one node; "shardctl init" then creates the cluster

` + exitHelp,
		Version:           cli.ReadVersion().String(),
		CompletionOptions: cobra.CompletionOptions{DisableDefaultCmd: true},
	}
	root.AddCommand(newStart(), newDemo(), newConfig(), newDebug(), newVersion(), cli.NewManual())
	return root
}

func newConfig() *cobra.Command {
	c := &cobra.Command{
		Use:   "config",
		Short: "Check or print the settings that \"shardd start\" would use",
	}
	check := &cobra.Command{
		Use:   "check",
		Short: "Check the settings and certificates without starting a node",
		Long: `Check the settings and certificates that "shardd start" would use, and exit with 2 if any of them is invalid. A malformed
backup-s3-endpoint also exits with 2, although "shardd start" only warns about it. The command warns if the current user
cannot write to the data directory, or if an address does not belong to this machine. Run it as the node's user and with
the node's environment.

The command also exits with 2 if the node would refuse its data directory: if that has an access document but the TLS settings
are missing, or if it is too old for an upgrade node by node while other nodes still run the old release. So it does if a
member requires TLS but has no access document, because that node would deny all clients.

The command changes nothing, takes no lock and binds none of the node's ports, so it is safe to run while the node is running.
Before an upgrade, run the new release's command: it finds the settings that the new release refuses.
It does not detect a port that is in use, corrupt data, or a certificate that belongs to a different node than the data.`,
		Example: `  shardd config check --config shardd.yaml`,
		RunE: func(c *cobra.Command, _ []string) error {
			cfg, table, err := config.Load(c.Flags(), os.Environ())
			if err != nil {
				return badConfig(err)
			}
			tls, err := checkSettings(cfg, table)
			if err != nil {
				return badConfig(err)
			}
			storeKeys, err := keyfile.ReadForStore(cfg.StoreKeyFile)
			if err != nil {
				return badConfig(fmt.Errorf("store-key-file: %w", err))
			}
			warnings, err := checkMachine(cfg)
			if err != nil {
				return badConfig(err)
			}
			for _, w := range warnings {
				fmt.Fprintln(c.ErrOrStderr(), "warning: start would fail here: "+w)
			}
			err = nodeConfig(cfg, table).CheckData()
			if errors.Is(err, node.ErrUnchecked) { // settings are often checked by another user than the node's
				fmt.Fprintln(c.ErrOrStderr(), "warning:", err)
			} else if err != nil {
				return badConfig(err)
			}
			for _, w := range hazards(os.DirFS("/"), cfg, table, fitMachine(cfg, table)) {
				fmt.Fprintln(c.ErrOrStderr(), "warning: "+w)
			}
			if cfg.Console == "open" && cfg.HTTPData == "console" {
				fmt.Fprintln(c.ErrOrStderr(), "note: console open does not open the HTTP API for data; `http-data: open` does")
			}
			if err := backup.CheckEndpoint(cfg.BackupS3Endpoint); err != nil {
				return badConfig(fmt.Errorf("backups to S3 would fail: %w", err))
			}
			n := map[config.Source]int{}
			for _, s := range table {
				n[s.From]++
			}
			_, err = fmt.Fprintf(c.OutOrStdout(), "settings are good: %d from flags, %d from the environment, "+
				"%d from the file, %d defaults\n", n[config.FromFlag], n[config.FromEnv], n[config.FromFile], n[config.FromDefault])
			if err == nil && tls != "" {
				_, err = fmt.Fprintln(c.OutOrStdout(), tls)
			}
			if ids, _ := backup.KeyIDs(cfg.BackupKeyFile); err == nil && len(ids) > 0 { // checkSettings has read the file
				_, err = fmt.Fprintln(c.OutOrStdout(), "backup keys, of which the first encrypts:", strings.Join(ids, ", "))
			}
			if err == nil && len(storeKeys) > 0 {
				_, err = fmt.Fprintln(c.OutOrStdout(), "store keys, of which the first encrypts:", strings.Join(storeKeys.IDs(), ", "))
			}
			return err
		},
	}
	dump := &cobra.Command{
		Use:     "dump",
		Short:   "Print the settings as a file for --config, with their help texts and sources",
		Example: `  shardd config dump --config shardd.yaml --memory-limit 4GiB`,
		RunE: func(c *cobra.Command, _ []string) error {
			cfg, table, err := config.Load(c.Flags(), os.Environ())
			if table == nil { // a value that start would refuse is still worth seeing
				return badConfig(err)
			}
			if cfg != nil {
				fitMachine(cfg, table)
			}
			return config.Dump(c.OutOrStdout(), table)
		},
	}
	for _, sub := range []*cobra.Command{check, dump} {
		addSettings(sub)
		c.AddCommand(sub)
	}
	return c
}

func badConfig(err error) error {
	return &cli.Error{Code: cli.ExitUsage, Err: err}
}

func newVersion() *cobra.Command {
	var output string
	c := &cobra.Command{
		Use:     "version",
		Short:   "Print the version, the commit and its date, the Go version and the platform",
		Example: `  shardd version -o json`,
		RunE: func(c *cobra.Command, _ []string) error {
			v := cli.ReadVersion()
			switch output {
			case "json":
				return cli.JSON(c.OutOrStdout(), v)
			case "text":
				_, err := fmt.Fprintln(c.OutOrStdout(), strings.TrimSpace(fmt.Sprintf("shardd %s %s", v, v.Time)))
				return err
			}
			return cli.Usagef("-o %s: want text or json", output)
		},
	}
	c.Flags().StringVarP(&output, "output", "o", "text", "output format: text or json")
	return c
}
