// Package env connects a command to a cluster and to its user. It resolves endpoints and credentials from flags, environment
// variables and saved contexts, opens clients, turns their errors into exit codes with advice, and prompts for confirmation.
// Its only command is "context", which edits the saved contexts.
package env

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/contexts"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/rpc"
)

const DefaultEndpoint = defaults.Listen

// Network says how to connect to nodes. The zero value uses TCP. Tests use an in-memory network.
type Network struct {
	Dial    func(ctx context.Context, addr string) (net.Conn, error)
	Options []admin.Option // options that make the clients use Dial
	// DialEtcd connects to the etcd of an import or export.
	DialEtcd func(ctx context.Context, addr string) (net.Conn, error)
}

func (n Network) dial(ctx context.Context, addr string) (net.Conn, error) {
	if n.Dial != nil {
		return n.Dial(ctx, addr)
	}
	return new(net.Dialer).DialContext(ctx, "tcp", addr)
}

// Probe opens a direct connection to addr and closes it.
func (n Network) Probe(ctx context.Context, addr string) error {
	c, err := n.dial(ctx, addr)
	if err != nil {
		return err
	}
	return c.Close()
}

// Conn holds the global flags of one run: where the cluster is, the credentials, the timeout and the output format. It holds no
// open connection. A command may copy it to change a setting.
type Conn struct {
	Getenv      func(string) string
	Network     Network
	Endpoints   []string
	Timeout     time.Duration
	Output      string
	Labels      map[string]string // location of the user, for choosing the nearest replica
	credentials credentials
	context     string // value of --context
	Cluster     string // if not empty, only the cluster with this ID may respond
	from        sources
	notices     *notices // nil before a command runs
}

// New returns the connection settings of one run. It adds their flags to root, and has root check them before any command runs.
func New(root *cobra.Command, getenv func(string) string, nw Network) *Conn {
	o := &Conn{Getenv: getenv, Network: nw}
	root.PersistentPreRunE = func(c *cobra.Command, _ []string) error {
		if c.Name() == cobra.ShellCompRequestCmd {
			return nil // the flags are not parsed yet; CompleteLive checks them
		}
		if o.notices = new(notices); o.Output != "json" {
			o.notices.w = c.ErrOrStderr()
		}
		return cmp.Or(o.check(), o.checkFormat(c))
	}
	f := root.PersistentFlags()
	f.StringSliceVar(&o.Endpoints, "endpoints", nil,
		"comma-separated addresses of nodes (SHARDCTL_ENDPOINTS; default "+DefaultEndpoint+")")
	f.DurationVar(&o.Timeout, "timeout", 10*time.Second, "time limit for the command; waiting for a job has no limit unless you "+
		"pass this flag")
	f.StringVarP(&o.Output, "output", "o", "text", "output format: text or json")
	o.credentials.addFlags(f)
	f.StringVar(&o.context, "context", "", "name of the saved context to use ("+contextVariable+"; default: the current context)")
	if err := root.RegisterFlagCompletionFunc("context", o.completeContext); err != nil {
		panic(err) // the flag was added just above
	}
	return o
}

func (o *Conn) check() error {
	o.Endpoints = base.Addresses(o.Endpoints)
	if err := o.settle(); err != nil {
		return err
	}
	for _, e := range o.Endpoints {
		// gRPC also resolves targets of its own form.
		if err := base.CheckAddress(e); err != nil && !strings.HasPrefix(e, "dns:/") && !strings.HasPrefix(e, "unix:") {
			return cli.Usagef("endpoint %w", err)
		}
	}
	if o.Timeout <= 0 {
		return cli.Usagef("--timeout %s: want more than 0", o.Timeout)
	}
	return nil
}

// settle resolves the endpoints and credentials. The order of precedence is flags, a context named by --context, environment
// variables, the current context, and the default.
func (o *Conn) settle() error {
	flags := o.credentials
	c, err := o.chosenContext(o.context)
	o.from = sources{err: err}
	asked := c != nil && o.context != ""
	name := ""
	if c != nil {
		name = "context " + c.Name
	}
	switch env := base.Addresses(strings.Split(o.Getenv("SHARDCTL_ENDPOINTS"), ",")); {
	case len(o.Endpoints) > 0:
		o.from.endpoints = "--endpoints"
	case len(env) > 0 && !asked:
		o.Endpoints, o.from.endpoints = env, "SHARDCTL_ENDPOINTS"
	case c != nil:
		o.Endpoints, o.from.endpoints, o.from.context = c.Endpoints, name, c.Name
	default:
		o.Endpoints, o.from.endpoints = []string{DefaultEndpoint}, contexts.Default
	}
	s := &o.credentials
	if !asked {
		s.fromEnv(o.Getenv)
	}
	if c != nil && s.ca == "" && c.CA != "" {
		s.ca, o.from.ca, o.from.context = c.CA, name, c.Name
		// Use the credentials of a context only with its own CA, so that a token never reaches another cluster.
		if !s.says() && c.Cert+c.TokenFile != "" {
			s.cert, s.key, s.tokenFile, o.from.who = c.Cert, c.Key, c.TokenFile, name
		}
	}
	if asked && s.ca != "" && !s.says() {
		s.fromEnv(o.Getenv)
	}
	s.origin(flags, &o.from)
	if o.from.context != "" {
		o.Cluster = c.Cluster
	}
	if err != nil {
		return nil // the unreadable context may hold the missing values; opening a client reports its error
	}
	return s.check()
}

// withTunnels returns the dial options for one client that reaches the other nodes through an endpoint if it has to.
func (o *Conn) withTunnels() []admin.Option {
	return append(slices.Clip(o.Network.Options), &rpc.Tunnels{Endpoints: o.Endpoints, Dial: o.Network.dial})
}

// OpenAdmin returns an admin client of the endpoints.
func (o *Conn) OpenAdmin() (*admin.Client, error) { return o.openAdmin(o.withTunnels()) }

// OpenDirect returns an admin client that uses no tunnels, to find out what this machine can reach by itself.
func (o *Conn) OpenDirect() (*admin.Client, error) { return o.openAdmin(o.Network.Options) }

func (o *Conn) openAdmin(network []admin.Option) (*admin.Client, error) {
	if o.from.err != nil {
		return nil, o.from.err
	}
	opts := append(clientOptions(&o.credentials, admin.WithTLS, admin.WithTokenFile, admin.WithToken), admin.WithCluster(o.Cluster))
	return admin.Open(o.Endpoints, append(opts, network...)...)
}

// ExtraFormat is the annotation of a command that takes a value for -o in addition to text and json.
const ExtraFormat = "extra-format"

// checkFormat rejects an unknown value of -o. Commands that print only help or a completion script ignore the flag.
func (o *Conn) checkFormat(c *cobra.Command) error {
	onlyGroups := c.HasSubCommands() && c.DisableFlagsInUseLine // as cli.Execute marks a command without an action
	if onlyGroups || c.Name() == "help" || c.Name() == "manual" || c.HasParent() && c.Parent().Name() == "completion" {
		return nil
	}
	formats := strings.Fields("text json " + c.Annotations[ExtraFormat])
	if !slices.Contains(formats, o.Output) {
		return cli.Usagef("-o %s: want %s", o.Output, strings.Join(formats, " or "))
	}
	return nil
}

// JSON reports whether the user asked for JSON output.
func (o *Conn) JSON() bool { return o.Output == "json" }

// LongContext returns the context for work that takes a long time, such as waiting for a job. The context has a deadline only
// if the user passed --timeout.
func (o *Conn) LongContext(c *cobra.Command) (context.Context, context.CancelFunc) {
	if c.Flags().Changed("timeout") {
		return context.WithTimeout(c.Context(), o.Timeout)
	}
	return context.WithCancel(c.Context())
}

// WithAdmin runs f with an admin client and the timeout, and passes the error of f through Explain.
func (o *Conn) WithAdmin(c *cobra.Command, f func(ctx context.Context, a *admin.Client) error) error {
	ctx, cancel := context.WithTimeout(c.Context(), o.Timeout)
	defer cancel()
	return o.withAdmin(ctx, f)
}

// WithAdminNoDeadline is like WithAdmin, but f has a deadline only if the user passed --timeout.
func (o *Conn) WithAdminNoDeadline(c *cobra.Command, f func(ctx context.Context, a *admin.Client) error) error {
	ctx, cancel := o.LongContext(c)
	defer cancel()
	return o.withAdmin(ctx, f)
}

func (o *Conn) withAdmin(ctx context.Context, f func(ctx context.Context, a *admin.Client) error) error {
	a, err := o.OpenAdmin()
	if err != nil {
		return o.Explain(ctx, err)
	}
	defer a.Close()
	return o.Explain(ctx, f(ctx, a))
}

// RunAdmin returns the RunE function of a command that has no arguments and only needs an admin client.
func (o *Conn) RunAdmin(f func(context.Context, *admin.Client, *cobra.Command) error) func(*cobra.Command, []string) error {
	return func(c *cobra.Command, _ []string) error {
		return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error { return f(ctx, a, c) })
	}
}

// RunOnID returns the RunE function of a command whose argument is one ID, such as s12.
func (o *Conn) RunOnID(kind, prefix string,
	f func(ctx context.Context, a *admin.Client, c *cobra.Command, id uint64, asJSON bool) error,
) func(*cobra.Command, []string) error {
	return func(c *cobra.Command, args []string) error {
		var id uint64
		var err error
		if kind == "node" {
			id, err = NodeID(c, o, args[0])
		} else {
			id, err = input.ID(kind, prefix, args[0])
		}
		if err != nil {
			return err
		}
		return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error { return f(ctx, a, c, id, o.JSON()) })
	}
}

// WithDB is like WithAdmin, but with a client for keys.
func (o *Conn) WithDB(c *cobra.Command, f func(ctx context.Context, db *client.DB) error) error {
	ctx, cancel := context.WithTimeout(c.Context(), o.Timeout)
	defer cancel()
	return o.withDB(ctx, f)
}

// WithDBNoDeadline is like WithDB, but f has a deadline only if the user passed --timeout.
func (o *Conn) WithDBNoDeadline(c *cobra.Command, f func(ctx context.Context, db *client.DB) error) error {
	ctx, cancel := o.LongContext(c)
	defer cancel()
	return o.withDB(ctx, f)
}

func (o *Conn) withDB(ctx context.Context, f func(ctx context.Context, db *client.DB) error) error {
	db, err := o.Open(ctx)
	if err != nil {
		return err
	}
	defer db.Close()
	return o.Explain(ctx, f(ctx, db))
}

// Open connects to the cluster within the timeout. The error, if any, has an exit code.
func (o *Conn) Open(ctx context.Context) (*client.DB, error) {
	if o.from.err != nil {
		return nil, o.from.err
	}
	opts := clientOptions(&o.credentials, client.WithTLS, client.WithTokenFile, client.WithToken)
	opts = append(opts, client.WithTimeout(o.Timeout), client.WithLabels(o.Labels), client.WithCluster(o.Cluster),
		client.WithLogger(slog.New(o.notices)), client.WithDialOptions(o.withTunnels()...))
	ctx, stop := context.WithTimeout(ctx, o.Timeout)
	defer stop()
	opening, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	watch := time.AfterFunc(joinTime, func() {
		if err := o.nowhere(); err != nil {
			cancel(err)
		}
	})
	defer watch.Stop()
	db, err := client.Open(opening, o.Endpoints, opts...)
	if err != nil {
		if e := new(cli.Error); errors.As(context.Cause(opening), &e) {
			return nil, e
		}
		if errors.Is(ctx.Err(), context.Canceled) {
			return nil, interrupted(err)
		}
		if errors.Is(err, client.ErrDenied) || errors.Is(err, client.ErrInvalid) {
			return nil, o.Explain(ctx, err)
		}
		return nil, o.Unreachable(err)
	}
	return db, nil
}

// joinTime is how long a node that has just started may need to join a cluster.
const joinTime = 1500 * time.Millisecond

// nowhere returns an error with advice if no endpoint belongs to a cluster, so that the user need not wait for the timeout.
func (o *Conn) nowhere() error {
	up := o.ReachableNodes()
	if len(up) < len(o.Endpoints) || slices.ContainsFunc(up, isMember) {
		return nil
	}
	return noCluster(cli.ExitUnreachable, up[0])
}
