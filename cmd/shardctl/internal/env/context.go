package env

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/cmd/shardctl/internal/contexts"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/pki"
)

// Commands returns the top-level commands of this package.
func Commands(o *Conn) []*cobra.Command { return []*cobra.Command{newContext(o)} }

func newContext(o *Conn) *cobra.Command {
	c := &cobra.Command{
		Use:   "context",
		Short: "Save endpoints and credentials under a name, and switch between clusters",
		Long: `A context stores the endpoints and credentials of a cluster under a name.

  shardctl context add prod --endpoints a:7400,b:7400 --tls-ca ca.crt --tls-cert me.crt --tls-key me.key
  shardctl context use prod
  shardctl status
  shardctl --context staging status

A command takes each value from the first of these sources that has it: a flag, the context named by --context, an
environment variable, the context named by ` + contextVariable + ` or else the current context, and the default. The name
"` + contexts.Default + `" means no context. shardctl sends the credentials of a context only to nodes whose certificate is
signed by the CA of that context.

Contexts are stored in shardctl/config.yaml in your configuration directory (~/.config), or in the file that
` + contexts.Variable + ` names. That file contains paths, but no secrets.`,
		// These commands must work even if the flags, the environment or the saved contexts are invalid.
		PersistentPreRunE: func(c *cobra.Command, _ []string) error { return o.checkFormat(c) },
	}
	c.AddCommand(newContextAdd(o), newContextUse(o), newContextList(o), newContextShow(o), newContextRename(o), newContextRemove(o))
	return c
}

// contextJSON is a context in JSON output.
type contextJSON struct {
	Name      string   `json:"name"`
	Current   bool     `json:"current"`
	Endpoints []string `json:"endpoints"`
	CA        string   `json:"tls_ca,omitempty"`
	Cert      string   `json:"tls_cert,omitempty"`
	Key       string   `json:"tls_key,omitempty"`
	TokenFile string   `json:"token_file,omitempty"`
	Cluster   string   `json:"cluster,omitempty"`
}

func toContextJSON(c *contexts.Context, current string) contextJSON {
	return contextJSON{Name: c.Name, Current: c.Name == current, Endpoints: c.Endpoints, CA: c.CA, Cert: c.Cert, Key: c.Key,
		TokenFile: c.TokenFile, Cluster: c.Cluster}
}

// aboutContext is like contextError, for the commands that edit or show contexts.
func aboutContext(err error) error {
	if e := new(contexts.Error); errors.As(err, &e) {
		return cli.Fail(cli.ExitFailed, render.Sentence(e.Remedy), "%s: %s", e.File, e.Cause)
	}
	if e := new(contexts.MissingError); errors.As(err, &e) {
		return cli.Fail(cli.ExitNotFound, render.Sentence(e.Remedy), "there is no context %s in %s", e.Name, e.File)
	}
	return err
}

func newContextAdd(o *Conn) *cobra.Command {
	var replace, use bool
	var cluster string
	c := &cobra.Command{
		Use:   "add NAME --endpoints ADDR,...",
		Short: "Save endpoints and credentials as a context",
		Long: `Save the endpoints and credentials from the flags, or else from the environment, as a context. The context stores the
absolute paths of the credential files, so do not move those files.

The context also stores the cluster ID, if a node, the CA or --cluster provides it. Commands then reject responses from
any other cluster that later runs at the same addresses.`,
		Example: `  shardctl context add dev --endpoints 127.0.0.1:7400 --use
  shardctl context add prod --endpoints a:7400,b:7400 --tls-ca ca.crt --tls-cert me.crt --tls-key me.key`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if err := contexts.CheckName(args[0]); err != nil {
				return cli.Usagef("%w", err)
			}
			if o.context != "" {
				return cli.Usagef("--context selects an existing context, so you cannot use it when you add a context")
			}
			id, err := input.ClusterFlag(cluster)
			if err != nil {
				return err
			}
			o.context = contexts.Default
			if err := o.check(); err != nil {
				return err
			}
			made, err := contextOf(o, args[0])
			if err != nil {
				return err
			}
			if !id.IsZero() {
				o.Cluster = id.String()
			}
			if made.Cluster, err = clusterAt(o); err != nil {
				return err
			}
			current := ""
			err = o.changeContexts(func(f *contexts.File) error {
				if _, err := f.Get(made.Name); err == nil && !replace {
					return cli.Fail(cli.ExitConflict, "Nothing was changed. Pass --replace to overwrite the context.", "there is a context %s already",
						made.Name)
				}
				if err := f.Put(made); err != nil {
					return err
				}
				if use {
					if err := f.Use(made.Name); err != nil {
						return err
					}
				}
				current = f.Current()
				return nil
			})
			if err != nil {
				return err
			}
			return render.Print(c, o.JSON(), toContextJSON(made, current), nil, addedText(made, current))
		},
	}
	f := c.Flags()
	f.BoolVar(&replace, "replace", false, "overwrite an existing context with this name")
	f.BoolVar(&use, "use", false, "make the new context the current context")
	f.StringVar(&cluster, "cluster", "", "ID of the cluster (default: the ID from the nodes or from the CA)")
	return c
}

func addedText(c *contexts.Context, current string) string {
	next := "`shardctl context use " + c.Name + "` makes it the current context, and `--context " + c.Name + "` selects it for " +
		"one command."
	if c.Name == current {
		next = "This is now the current context."
	}
	which := "cluster " + c.Cluster
	if c.Cluster == "" {
		which = "no cluster yet: no node responds at " + strings.Join(c.Endpoints, ", ")
	}
	return fmt.Sprintf("context %s: %s\n%s\n", c.Name, which, next)
}

// contextOf builds a context from the flags and the environment, and checks that its files are valid.
func contextOf(o *Conn, name string) (*contexts.Context, error) {
	s := &o.credentials
	if s.token != "" {
		return nil, cli.Fail(cli.ExitUsage, "Write the token to a file that only you can read, and pass that file with "+
			"--token-file. Or unset SHARDCTL_TOKEN now, and set it when you use the context.", "SHARDCTL_TOKEN is a secret, and a context cannot store secrets")
	}
	for _, p := range s.parts() {
		if *p.to == "" {
			continue
		}
		var err error
		if *p.to, err = filepath.Abs(*p.to); err != nil {
			return nil, err
		}
	}
	if s.tokenFile != "" {
		if st, err := os.Stat(s.tokenFile); err != nil || !st.Mode().IsRegular() {
			return nil, cli.Fail(cli.ExitUsage, "`shardctl certs token NAME --out FILE` creates a token file.", "there is no file %s for --token-file",
				s.tokenFile)
		}
	}
	a, err := o.OpenAdmin() // reads the files without connecting
	if err != nil {
		return nil, o.Explain(context.Background(), err)
	}
	return &contexts.Context{Name: name, Endpoints: o.Endpoints, CA: s.ca, Cert: s.cert, Key: s.key, TokenFile: s.tokenFile}, a.Close()
}

// clusterAt returns the ID of the cluster at the endpoints, or "" if it is unknown.
func clusterAt(o *Conn) (string, error) {
	at := "--cluster"
	if o.Cluster == "" && o.credentials.ca != "" {
		if id, err := pki.ClusterOf(o.credentials.ca); err == nil { // a CA of another PKI may name none
			o.Cluster, at = id.String(), o.credentials.ca
		}
	}
	for _, st := range o.ReachableNodes() {
		id := st.GetClusterId()
		if id != "" && o.Cluster != "" && id != o.Cluster {
			return "", cli.Fail(cli.ExitConflict, "Nothing was changed. A context can refer to only one cluster.", "cluster %s answers at %s, and %s names %s",
				id, st.GetAddress(), at, o.Cluster)
		}
		if o.Cluster == "" {
			o.Cluster, at = id, st.GetAddress()
		}
	}
	return o.Cluster, nil
}

func newContextUse(o *Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "use NAME",
		Short: "Set the current context",
		Long: `Set the current context, which commands use unless you name another. After "shardctl context use ` + contexts.Default + `"
there is no current context, and commands connect to ` + DefaultEndpoint + ` without TLS.`,
		Example:           `  shardctl context use prod`,
		Args:              cobra.ExactArgs(1),
		ValidArgsFunction: o.completeFirstContext,
		RunE: func(c *cobra.Command, args []string) error {
			endpoints := []string{DefaultEndpoint}
			if err := o.changeContexts(func(f *contexts.File) error {
				if args[0] != contexts.Default {
					made, err := f.Get(args[0])
					if err != nil {
						return err
					}
					endpoints = made.Endpoints
				}
				return f.Use(args[0])
			}); err != nil {
				return err
			}
			return render.Printf(c, o.JSON(), map[string]any{"name": args[0], "endpoints": endpoints},
				"commands go to %s now (context %s)\n", strings.Join(endpoints, ", "), args[0])
		},
	}
}

func newContextList(o *Conn) *cobra.Command {
	return &cobra.Command{
		Use:     "list",
		Short:   "List the contexts",
		Example: `  shardctl context list`,
		RunE: func(c *cobra.Command, _ []string) error {
			f, err := o.readContexts()
			if err != nil {
				return err
			}
			all := render.ListOf(f.All(), func(c *contexts.Context) contextJSON { return toContextJSON(c, f.Current()) })
			if len(all) == 0 {
				return render.Printf(c, o.JSON(), all, "There are no contexts in %s; `shardctl context add` creates a context.\n", f.Path())
			}
			return render.Print(c, o.JSON(), all, nil, contextColumns.Text(all))
		},
	}
}

func newContextShow(o *Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "show [NAME]",
		Short: "Show a context, or the connection settings in effect",
		Long: `Show the contents of a context. Without NAME, show the connection settings in effect and the source of each setting: a
flag, an environment variable, a context or the default.`,
		Example:           `  shardctl context show prod`,
		Args:              cobra.MaximumNArgs(1),
		ValidArgsFunction: o.completeFirstContext,
		RunE: func(c *cobra.Command, args []string) error {
			if len(args) > 0 {
				f, err := o.readContexts()
				if err != nil {
					return err
				}
				x, err := f.Get(args[0])
				if err != nil {
					return aboutContext(err)
				}
				return render.Print(c, o.JSON(), toContextJSON(x, f.Current()), nil, cli.Fields("endpoints", strings.Join(x.Endpoints, ","),
					"tls-ca", x.CA, "tls-cert", x.Cert, "tls-key", x.Key, "token-file", x.TokenFile, "cluster", x.Cluster))
			}
			if err := o.check(); err != nil {
				return err
			}
			if o.from.err != nil {
				return o.from.err
			}
			if a, err := o.OpenAdmin(); err != nil { // reads the files without connecting
				fmt.Fprintf(c.ErrOrStderr(), "warning: commands would fail with these settings: %s\n", pki.Redact(err.Error()))
			} else {
				defer a.Close()
			}
			return showSettled(c.OutOrStdout(), o, o.JSON())
		},
	}
}

// showSettled prints the connection settings in effect, and their sources.
func showSettled(w io.Writer, o *Conn, asJSON bool) error {
	s, from := &o.credentials, o.from
	if asJSON {
		return cli.JSON(w, struct {
			contextJSON
			From map[string]string `json:"from"`
		}{toContextJSON(&contexts.Context{Name: from.context, Endpoints: o.Endpoints, CA: s.ca, Cert: s.cert, Key: s.key,
			TokenFile: s.tokenFile, Cluster: o.Cluster}, cmp.Or(from.context, "-")),
			map[string]string{"endpoints": from.endpoints, "tls_ca": from.ca, "credentials": from.who}})
	}
	return render.Write(w, settingColumns.Text(slices.DeleteFunc([]setting{
		{"endpoints", strings.Join(o.Endpoints, ","), from.endpoints}, {"tls-ca", s.ca, from.ca},
		{"tls-cert", s.cert, from.who}, {"tls-key", s.key, from.who}, {"token-file", s.tokenFile, from.who},
		{"cluster", o.Cluster, "context " + from.context}, {"token", render.Either(s.token == "", "", "(secret)"), from.who},
	}, func(s setting) bool { return s.value == "" })))
}

func newContextRename(o *Conn) *cobra.Command {
	return &cobra.Command{
		Use:               "rename NAME NEW",
		Short:             "Rename a context",
		Example:           `  shardctl context rename dev staging`,
		Args:              cobra.ExactArgs(2),
		ValidArgsFunction: o.completeFirstContext,
		RunE: func(c *cobra.Command, args []string) error {
			if err := contexts.CheckName(args[1]); err != nil {
				return cli.Usagef("%w", err)
			}
			if err := o.changeContexts(func(f *contexts.File) error {
				if _, err := f.Get(args[1]); err == nil {
					return cli.Fail(cli.ExitConflict, "Nothing was changed.", "there is a context %s already", args[1])
				}
				return f.Rename(args[0], args[1])
			}); err != nil {
				return err
			}
			return render.Printf(c, o.JSON(), map[string]any{"name": args[1], "was": args[0]},
				"context %s is now %s\n", args[0], args[1])
		},
	}
}

func newContextRemove(o *Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "remove NAME",
		Short: "Remove a context",
		Long: `Remove a context. The command does not delete the credential files. You cannot remove the current context, because later
commands would then connect to a different cluster.`,
		Example:           `  shardctl context remove staging`,
		Args:              cobra.ExactArgs(1),
		ValidArgsFunction: o.completeFirstContext,
		RunE: func(c *cobra.Command, args []string) error {
			if err := o.changeContexts(func(f *contexts.File) error {
				if f.Current() == args[0] {
					return cli.Fail(cli.ExitConflict, "Nothing was changed. First switch to another context, for example with `shardctl "+
						"context use "+contexts.Default+"`.",
						"%s is the current context", args[0])
				}
				return f.Remove(args[0])
			}); err != nil {
				return err
			}
			return render.Printf(c, o.JSON(), map[string]any{"removed": args[0]}, "context %s removed\n", args[0])
		},
	}
}

type setting struct{ name, value, source string }

var settingColumns = render.Columns[setting]{
	{Header: "WHAT", Value: func(s setting) string { return s.name }},
	{Header: "VALUE", Value: func(s setting) string { return s.value }},
	{Header: "FROM", Value: func(s setting) string { return s.source }},
}

var contextColumns = render.Columns[contextJSON]{
	{Header: "NAME", Value: func(c contextJSON) string { return c.Name }},
	{Header: "CURRENT", Value: func(c contextJSON) string { return render.Either(c.Current, "*", "") }},
	{Header: "ENDPOINTS", Value: func(c contextJSON) string { return strings.Join(c.Endpoints, ",") }},
	{Header: "CREDENTIALS", Value: func(c contextJSON) string { return cmp.Or(c.TokenFile, c.Cert) }},
	{Header: "CLUSTER", Value: func(c contextJSON) string { return c.Cluster }},
}

const contextVariable = "SHARDCTL_CONTEXT"

// sources say where endpoints and credentials came from.
type sources struct {
	context            string // the context that supplied a value, if any
	endpoints, ca, who string // a flag, a variable, "context NAME" or "default"
	err                error  // why the context could not be read; reported when a command connects
}

// contextsPath returns the file of contexts that the environment names.
func (o *Conn) contextsPath() (string, error) { return contexts.Path(o.Getenv(contexts.Variable)) }

// chosenContext returns the context to use, or nil if there is none. flag is the value of --context.
func (o *Conn) chosenContext(flag string) (*contexts.Context, error) {
	name := cmp.Or(flag, o.Getenv(contextVariable))
	if name == contexts.Default {
		return nil, nil
	}
	path, err := o.contextsPath()
	if err != nil {
		if name == "" {
			return nil, nil // the user did not ask for a context
		}
		return nil, contextError(err)
	}
	all, err := contexts.Read(path)
	if err != nil {
		return nil, contextError(err)
	}
	if name = cmp.Or(name, all.Current()); name == "" {
		return nil, nil
	}
	c, err := all.Get(name)
	if err != nil {
		return nil, contextError(err)
	}
	return c, nil
}

// contextError gives an error of package contexts its exit code and advice.
func contextError(err error) error {
	const without = "Pass `--context " + contexts.Default + "` to run without a context."
	err = aboutContext(err)
	if e, ok := errors.AsType[*cli.Error](err); ok {
		return cli.Fail(cli.ExitUsage, e.Next+" "+without, "%w", e.Err)
	}
	return err
}

// line describes the sources of the endpoints and credentials. It is empty if no context was used.
func (f sources) line() string {
	if f.context == "" {
		return ""
	}
	parts := []string{"endpoints from " + f.endpoints}
	switch {
	case f.ca == f.who && f.ca != "" && f.ca != f.endpoints:
		parts = append(parts, "CA and credentials from "+f.ca)
	default:
		if f.ca != "" && f.ca != f.endpoints {
			parts = append(parts, "CA from "+f.ca)
		}
		if f.who != "" && f.who != f.endpoints {
			parts = append(parts, "credentials from "+f.who)
		}
	}
	return strings.Join(parts, ", ")
}

// readContexts returns what is in the file, for a command that is about it.
func (o *Conn) readContexts() (*contexts.File, error) {
	path, err := o.contextsPath()
	if err != nil {
		return nil, err
	}
	all, err := contexts.Read(path)
	return all, aboutContext(err)
}

// changeContexts changes the file.
func (o *Conn) changeContexts(change func(*contexts.File) error) error {
	path, err := o.contextsPath()
	if err != nil {
		return err
	}
	return aboutContext(contexts.Update(path, change))
}

// completeContext completes the name of a context.
func (o *Conn) completeContext(*cobra.Command, []string, string) ([]string, cobra.ShellCompDirective) {
	names := []string{contexts.Default}
	if all, err := o.readContexts(); err == nil {
		for _, c := range all.All() {
			names = append(names, c.Name+"\t"+strings.Join(c.Endpoints, " "))
		}
	}
	return names, cobra.ShellCompDirectiveNoFileComp
}

// completeFirstContext is completeContext for the first argument.
func (o *Conn) completeFirstContext(c *cobra.Command, args []string, start string) ([]string, cobra.ShellCompDirective) {
	if len(args) > 0 {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	return o.completeContext(c, args, start)
}
