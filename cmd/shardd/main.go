// Command shardd runs a node of a Shardd cluster, or a whole demonstration cluster in one process. It turns flags, a
// settings file and the environment into a node.Config, and signals into a graceful stop; it decides nothing else.
package main

import (
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/internal/backup"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/config"
)

func main() {
	cli.AbortOnCrash()
	ctx, stop := untilSignal(os.Stderr)
	code := cli.Execute(ctx, newRoot(), os.Args[1:], os.Stdin, os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}

const exitHelp = `Exit codes:
   0  stopped as asked
   1  failed
   2  bad flag, argument or setting
  10  the data directory is used by another process
  11  the data directory or a peer belongs to another cluster
  12  the data directory belongs to another node or to one that was removed, or an older copy of it came back
  13  the data is corrupt
  14  no space left on the disk
  15  the data was written by a newer version
 134  crashed, or ended by a watchdog (SIGABRT); the stacks are on standard error`

func newRoot() *cobra.Command {
	root := &cobra.Command{
		Use:   "shardd",
		Short: "Shardd, a sharded and replicated key-value store",
		Long: `Shardd is a sharded key-value store: thousands of Raft groups share one storage engine, one transport and one
pool of workers per node.

  shardd demo                             a cluster in this process, loaded and measured
  shardd start --data-dir n1              one node; shardctl init makes a cluster of it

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
		Short: "Check or print the settings that start would use",
	}
	check := &cobra.Command{
		Use:   "check",
		Short: "Say whether start would accept the settings; opens nothing but the files of certificates",
		Long: `Say whether start would accept the settings. It reads the certificates, and exits with 2 if start would refuse them or a
setting. It also exits with 2 for a malformed backup-s3-endpoint, of which start only warns. It warns if this user cannot
write to the data directory, or if an address is not one of this machine; run it as the node's user, with the node's
environment.

It can run beside a running node, so it does not open the store or bind the ports. Only a start finds a port that is in use,
damaged data, or a certificate of another node than the data belongs to.`,
		RunE: func(c *cobra.Command, _ []string) error {
			cfg, table, err := config.Load(c.Flags(), os.Environ())
			if err != nil {
				return badConfig(err)
			}
			tls, err := checkSettings(cfg)
			if err != nil {
				return badConfig(err)
			}
			warnings, err := checkMachine(cfg)
			if err != nil {
				return badConfig(err)
			}
			for _, w := range warnings {
				fmt.Fprintln(c.ErrOrStderr(), "warning: start would fail here: "+w)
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
			return err
		},
	}
	dump := &cobra.Command{
		Use:   "dump",
		Short: "Print the settings as a file that --config reads, with what each does and where its value came from",
		RunE: func(c *cobra.Command, _ []string) error {
			cfg, table, err := config.Load(c.Flags(), os.Environ())
			if table == nil { // a value that start would refuse is still worth seeing
				return badConfig(err)
			}
			if cfg != nil {
				fitMemory(cfg, table)
			}
			return config.Dump(c.OutOrStdout(), table)
		},
	}
	for _, sub := range []*cobra.Command{check, dump} {
		config.AddFlags(sub.Flags())
		sub.Flags().SortFlags = false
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
		Use:   "version",
		Short: "Print version, commit with its date, Go version and platform",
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
	c.Flags().StringVarP(&output, "output", "o", "text", "text or json")
	return c
}
