// Command shardctl makes, inspects and uses a Shardd cluster from the command line. Each verb is one call or a few of
// the public client and admin packages; it keeps no state and decides nothing that the cluster should decide.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/contexts"
	"github.com/shardd/shardd/internal/verdict"
	"github.com/shardd/shardd/transport"
)

func main() {
	cli.AbortOnCrash()
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	code := cli.Execute(ctx, newRoot(os.Getenv, network{}), os.Args[1:], os.Stdin, os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}

const defaultEndpoint = "127.0.0.1:7400"

const firstSteps = `
Next, without a cluster:  shardd start --data-dir data/first 2>shardd.log &
                          shardctl init
Next, with one:           shardctl status --endpoints HOST:PORT
`

// network is the way to the nodes. The zero value is TCP; tests use a network in memory.
type network struct {
	dial    func(ctx context.Context, addr string) (net.Conn, error)
	options []admin.Option // make the clients use dial
}

// probe opens a connection to addr and closes it.
func (n network) probe(ctx context.Context, addr string) error {
	if n.dial == nil {
		n.dial = func(ctx context.Context, addr string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "tcp", addr)
		}
	}
	c, err := n.dial(ctx, addr)
	if err != nil {
		return err
	}
	return c.Close()
}

// conn is what every verb needs to reach a cluster.
type conn struct {
	getenv    func(string) string
	network   network
	endpoints []string
	timeout   time.Duration
	output    string
	labels    map[string]string // where the caller is; nil: not said
	security  security
	context   string // its name, as --context gives it
	cluster   string // the id of the only cluster that may answer; empty: any
	from      sources
	notices   *notices // nil before a command runs
}

func newRoot(getenv func(string) string, nw network) *cobra.Command {
	o := &conn{getenv: getenv, network: nw}
	root := &cobra.Command{
		Use:   "shardctl",
		Short: "Make, inspect and use a Shardd cluster",
		Long: `Make, inspect and use a Shardd cluster. With a node that was just started (shardd start --data-dir n1):

  shardctl init          make a cluster of it
  shardctl put a 1       write, and read with get
  shardctl status        see what there is

Any node of the cluster can be asked; several endpoints let shardctl go on while one is down. Nodes are named n1, n2
and so on, shards s1, s2, jobs j1, j2; the plain number works too, and so does the name that a node was started with.

Exit codes:
   0  ok
   1  failed
   2  usage: bad flag, argument, key or value
   3  not found
   4  unhealthy
   5  timed out
   6  conflict: a condition did not hold, nothing was written
   7  unreachable: no endpoint answered
   8  the job was cancelled
   9  denied: the access document does not allow it, or the nodes refuse your certificate
 130  Ctrl-C; a job that was watched goes on`,
		Version: cli.ReadVersion().String(),
		PersistentPreRunE: func(c *cobra.Command, _ []string) error {
			if c.Name() == cobra.ShellCompRequestCmd {
				return nil // the flags are not parsed yet; completeLive checks them
			}
			if o.notices = new(notices); o.output != "json" {
				o.notices.w = c.ErrOrStderr()
			}
			return o.check()
		},
	}
	f := root.PersistentFlags()
	f.StringSliceVar(&o.endpoints, "endpoints", nil,
		"addresses of nodes, separated by commas (SHARDCTL_ENDPOINTS; default "+
			defaultEndpoint+")")
	f.DurationVar(&o.timeout, "timeout", 10*time.Second, "longest time that the command takes; a job is followed "+
		"without limit unless this is given")
	f.StringVarP(&o.output, "output", "o", "text", "text or json")
	o.security.addFlags(f)
	f.StringVar(&o.context, "context", "", "cluster to work with, as \"shardctl context\" keeps it ("+contextVariable+"; default: the "+
		"current one)")
	root.AddCommand(newInit(o), newStatus(o), newHealth(o), newVersion(o), newPut(o), newGet(o), newDel(o), newScan(o), newExport(o), newImport(o),
		newCAS(o), newAdd(o), newTTL(o), newNodes(o), newShards(o), newJobs(o), newVerify(o), newSnapshots(o), newViews(o), newBench(o),
		newWhy(o), newBalance(o), newZones(o), newAccess(o), newHot(o), newTop(o), newUnsafe(o), newDebug(o), newUpgrade(o),
		newTxn(o), newWatch(o), newWatches(o), newBackup(o), newLocks(o), newDoctor(o), newCerts(o), newContext(o), cli.NewManual())
	if err := root.RegisterFlagCompletionFunc("context", contextsOf(o).complete); err != nil {
		panic(err) // there is no such flag
	}
	addCompletions(root, o)
	// Without a command the help would scroll its first lines, which a new user needs, off the screen.
	help := root.HelpFunc()
	root.SetHelpFunc(func(c *cobra.Command, args []string) {
		help(c, args)
		if c == root && c.CalledAs() != "" && !c.Flags().Changed("help") {
			fmt.Fprint(c.OutOrStdout(), firstSteps)
		}
	})
	root.InitDefaultCompletionCmd()
	return root
}

func (o *conn) check() error {
	o.endpoints = base.Addresses(o.endpoints)
	if err := o.settle(); err != nil {
		return err
	}
	for _, e := range o.endpoints {
		// gRPC also resolves targets of its own form.
		if err := base.CheckAddress(e); err != nil && !strings.HasPrefix(e, "dns:/") && !strings.HasPrefix(e, "unix:") {
			return cli.Usagef("endpoint %w", err)
		}
	}
	if o.timeout <= 0 {
		return cli.Usagef("--timeout %s: want more than 0", o.timeout)
	}
	return nil
}

// settle gives endpoints and credentials their values. What a flag says counts first, then the environment, then the
// context, then the default; a context that the flag --context names counts before the environment.
func (o *conn) settle() error {
	flags := o.security
	c, err := contextsOf(o).chosen(o.context)
	o.from = sources{err: err}
	asked := c != nil && o.context != ""
	name := ""
	if c != nil {
		name = "context " + c.Name
	}
	switch env := base.Addresses(strings.Split(o.getenv("SHARDCTL_ENDPOINTS"), ",")); {
	case len(o.endpoints) > 0:
		o.from.endpoints = "--endpoints"
	case len(env) > 0 && !asked:
		o.endpoints, o.from.endpoints = env, "SHARDCTL_ENDPOINTS"
	case c != nil:
		o.endpoints, o.from.endpoints, o.from.context = c.Endpoints, name, c.Name
	default:
		o.endpoints, o.from.endpoints = []string{defaultEndpoint}, contexts.Default
	}
	s := &o.security
	if !asked {
		s.fromEnv(o.getenv)
	}
	if c != nil && s.ca == "" && c.CA != "" {
		s.ca, o.from.ca, o.from.context = c.CA, name, c.Name
		// A context's credentials are for those whom its CA has vouched for: a token must not go to anybody else.
		if !s.says() && c.Cert+c.TokenFile != "" {
			s.cert, s.key, s.tokenFile, o.from.who = c.Cert, c.Key, c.TokenFile, name
		}
	}
	if asked && s.ca != "" && !s.says() {
		s.fromEnv(o.getenv)
	}
	s.origin(flags, &o.from)
	if o.from.context != "" {
		o.cluster = c.Cluster
	}
	if err != nil {
		return nil // it may have what is missing, and is told to who connects
	}
	return s.check()
}

// openAdmin returns an admin client of the endpoints.
func (o *conn) openAdmin() (*admin.Client, error) {
	if o.from.err != nil {
		return nil, o.from.err
	}
	opts := append(o.security.forAdmin(), admin.WithCluster(o.cluster))
	return admin.Open(o.endpoints, append(opts, o.network.options...)...)
}

// format checks -o against the forms that a verb has.
func (o *conn) format(forms ...string) error {
	for _, f := range forms {
		if o.output == f {
			return nil
		}
	}
	return cli.Usagef("-o %s: want %s", o.output, strings.Join(forms, " or "))
}

// json reports whether the output is JSON, after checking that it is that or text.
func (o *conn) json() (bool, error) { return o.output == "json", o.format("text", "json") }

// withAdmin runs f with an admin client, within the time-out.
func (o *conn) withAdmin(c *cobra.Command, f func(ctx context.Context, a *admin.Client) error) error {
	ctx, cancel := context.WithTimeout(c.Context(), o.timeout)
	defer cancel()
	a, err := o.openAdmin()
	if err != nil {
		return o.explain(ctx, err)
	}
	defer a.Close()
	return o.explain(ctx, f(ctx, a))
}

// about makes a command whose argument is one numbered thing, such as s12, out of what it asks and prints.
func (o *conn) about(kind, prefix string,
	f func(ctx context.Context, a *admin.Client, c *cobra.Command, id uint64, asJSON bool) error,
) func(*cobra.Command, []string) error {
	return func(c *cobra.Command, args []string) error {
		asJSON, err := o.json()
		if err != nil {
			return err
		}
		var id uint64
		if kind == "node" {
			id, err = nodeID(c, o, args[0])
		} else {
			id, err = number(kind, prefix, args[0])
		}
		if err != nil {
			return err
		}
		return o.withAdmin(c, func(ctx context.Context, a *admin.Client) error { return f(ctx, a, c, id, asJSON) })
	}
}

// withDB runs f with a client, within the time-out.
func (o *conn) withDB(c *cobra.Command, f func(ctx context.Context, db *client.DB) error) error {
	ctx, cancel := context.WithTimeout(c.Context(), o.timeout)
	defer cancel()
	db, err := o.open(ctx)
	if err != nil {
		return err
	}
	defer db.Close()
	return o.explain(ctx, f(ctx, db))
}

// withDBForLong is withDB for work whose length depends on the data: --timeout bounds it only if given.
func (o *conn) withDBForLong(c *cobra.Command, f func(ctx context.Context, db *client.DB) error) error {
	if c.Flags().Changed("timeout") {
		return o.withDB(c, f)
	}
	opening, cancel := context.WithTimeout(c.Context(), o.timeout)
	defer cancel()
	db, err := o.open(opening)
	if err != nil {
		return err
	}
	defer db.Close()
	return o.explain(c.Context(), f(c.Context(), db))
}

// open connects to the cluster. Its error has its exit code.
func (o *conn) open(ctx context.Context) (*client.DB, error) {
	if o.from.err != nil {
		return nil, o.from.err
	}
	opts := append(o.security.forClient(), client.WithTimeout(o.timeout), client.WithLabels(o.labels), client.WithCluster(o.cluster),
		client.WithLogger(slog.New(o.notices)), client.WithDialOptions(o.network.options...))
	opening, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	watch := time.AfterFunc(joinTime, func() {
		if err := o.nowhere(); err != nil {
			cancel(err)
		}
	})
	defer watch.Stop()
	db, err := client.Open(opening, o.endpoints, opts...)
	if err != nil {
		if e := new(cli.Error); errors.As(context.Cause(opening), &e) {
			return nil, e
		}
		if errors.Is(ctx.Err(), context.Canceled) {
			return nil, interrupted(err)
		}
		if errors.Is(err, client.ErrDenied) || errors.Is(err, client.ErrInvalid) {
			return nil, o.explain(ctx, err)
		}
		return nil, o.unreachable(err)
	}
	return db, nil
}

// joinTime is what a node that was just started may take to become a member.
const joinTime = 1500 * time.Millisecond

// nowhere returns what to do if no endpoint belongs to a cluster, so that nobody waits for one to answer.
func (o *conn) nowhere() error {
	up := o.whoIsUp()
	if len(up) < len(o.endpoints) || slices.ContainsFunc(up, func(st *sharddv1.NodeStatusResponse) bool { return st.GetClusterId() != "" }) {
		return nil
	}
	return noCluster(cli.ExitUnreachable, up[0])
}

// deniedByRules reports whether the access document forbids an admin call, so that every node would deny it. A refused
// certificate does not count: it may be the fault of the one node that was asked.
func deniedByRules(err error) bool {
	return errors.Is(err, admin.ErrDenied) && !errors.Is(err, admin.ErrUnreachable)
}

const mayHaveHappened = "The write may or may not have happened: read before you write again."

// explain gives an error of the client its exit code and advice.
func (o *conn) explain(ctx context.Context, err error) error {
	var done *cli.Error
	if err == nil || errors.As(err, &done) {
		return err
	}
	if errors.Is(ctx.Err(), context.Canceled) {
		return interrupted(err)
	}
	code, next := cli.ExitFailed, ""
	switch {
	case errors.Is(err, client.ErrNotFound), errors.Is(err, admin.ErrNotFound):
		code = cli.ExitNotFound
	case errors.Is(err, client.ErrDenied) && transport.CertificateRefused(err):
		return o.unreachable(err)
	case errors.Is(err, client.ErrDenied), deniedByRules(err):
		code = cli.ExitDenied
	case errors.Is(err, admin.ErrConflict):
		code = cli.ExitConflict
	case errors.Is(err, client.ErrConflict):
		code, next = cli.ExitConflict, "Nothing was written. `shardctl get -o json KEY` shows the version to expect."
	case errors.Is(err, client.ErrInvalid), errors.Is(err, client.ErrOutOfRange), errors.Is(err, client.ErrCrossShard),
		errors.Is(err, admin.ErrInvalid):
		code = cli.ExitUsage
	case errors.Is(err, client.ErrAmbiguous):
		next = mayHaveHappened
		if errors.Is(ctx.Err(), context.DeadlineExceeded) || errors.Is(err, context.DeadlineExceeded) {
			code = cli.ExitTimeout
		}
	case errors.Is(err, client.ErrOverloaded):
		next = "The cluster is busy. Nothing was written; try again."
	case errors.Is(err, client.ErrDiskFull):
		next = "Nothing was written. `shardctl nodes list` shows whose disk is full; deletes still work."
	case errors.Is(err, admin.ErrUnreachable):
		return o.unreachable(err)
	case errors.Is(err, client.ErrUnavailable), errors.Is(err, context.DeadlineExceeded),
		errors.Is(err, admin.ErrTimedOut):
		code, next = cli.ExitTimeout, "`shardctl health` shows what is wrong; --timeout gives it longer."
		if e := new(admin.Error); errors.As(err, &e) && e.Err != nil && dialReason(e.Err.Error()) == "timed out" {
			err = fmt.Errorf("no answer from %s within %s", strings.Join(e.Endpoints, ", "), o.timeout)
		}
	}
	return o.tell(&cli.Error{Code: code, Err: err, Next: strings.TrimSpace(next + o.notices.unshown())})
}

// tell adds to a failed connection's error where endpoints and credentials came from.
func (o *conn) tell(err error) error {
	var e *cli.Error
	if line := o.from.line(); line != "" && errors.As(err, &e) {
		switch e.Code {
		case cli.ExitUnreachable, cli.ExitTimeout, cli.ExitDenied:
			e.Next = strings.TrimPrefix(e.Next+"\n"+line, "\n")
		}
	}
	return err
}

const healthShows = "`shardctl health` shows what is wrong. Most nodes must run; if they are lost for ever, see " +
	"docs/runbooks/quorum-loss.md."

// unreachable says why no endpoint could serve a call, and where the endpoints came from.
func (o *conn) unreachable(err error) error { return o.tell(o.whyUnreachable(err)) }

// whyUnreachable prefers the text of an endpoint that answered and could not serve the call, since that tells more than a
// refused connection.
func (o *conn) whyUnreachable(err error) error {
	text := err.Error()
	var e *admin.Error
	if errors.As(err, &e) && e.Err != nil {
		text = e.Err.Error() // a line for each endpoint
	}
	var said []string
	for l := range strings.Lines(text) {
		if l = strings.TrimSpace(l); l != "" && dialReason(l) == l && !slices.Contains(said, l) {
			said = append(said, l)
		}
	}
	if what, next := o.security.mismatch(text); what != "" {
		if transport.CertificateRefused(errors.New(text)) {
			return cli.Fail(cli.ExitDenied, next, "%s", what)
		}
		return cli.Fail(cli.ExitUnreachable, next, "%s", what)
	}
	up := o.whoIsUp()
	switch {
	case len(up) > 0 && !slices.ContainsFunc(up, func(st *sharddv1.NodeStatusResponse) bool { return st.GetClusterId() != "" }):
		return noCluster(cli.ExitUnreachable, up[0])
	case o.cluster != "" && len(up) > 0 && !slices.ContainsFunc(up, func(st *sharddv1.NodeStatusResponse) bool {
		return st.GetClusterId() == o.cluster
	}):
		return cli.Fail(cli.ExitUnreachable, "`shardctl context list` shows the others. If the cluster was made anew, `shardctl context add "+
			o.from.context+" --replace` takes its new id.", "at %s answers cluster %s, and context %s is for cluster %s",
			up[0].GetAddress(), orElse(up[0].GetClusterId(), "none"), o.from.context, o.cluster)
	case e != nil && len(said) > 0:
		return cli.Fail(cli.ExitUnreachable, healthShows, "no endpoint could serve it: %s", strings.Join(said, "; "))
	case e == nil && len(up) > 0:
		return cli.Fail(cli.ExitUnreachable, healthShows, "the node at %s answers, but finds no leader that could serve it",
			up[0].GetAddress())
	}
	return cli.Fail(cli.ExitUnreachable, "Is a node running there? --endpoints or SHARDCTL_ENDPOINTS name others; "+
		"`shardctl init` makes a cluster of fresh nodes.", "no answer from %s: %s", strings.Join(o.endpoints, ", "),
		dialReason(text))
}

// whoIsUp asks all endpoints at once what they are, after a command has failed.
func (o *conn) whoIsUp() (up []*sharddv1.NodeStatusResponse) {
	a, err := o.openAdmin()
	if err != nil {
		return nil // the command has failed with the same error
	}
	defer a.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	all := make([]*sharddv1.NodeStatusResponse, len(o.endpoints))
	var wg sync.WaitGroup
	for i, e := range o.endpoints {
		wg.Go(func() {
			if st, err := a.At(e).NodeStatus(ctx); err == nil {
				all[i] = st
			}
		})
	}
	wg.Wait()
	return slices.DeleteFunc(all, func(st *sharddv1.NodeStatusResponse) bool { return st == nil })
}

// noCluster says what to do with a node that belongs to no cluster yet.
func noCluster(code int, st *sharddv1.NodeStatusResponse) error {
	return cli.Fail(code, "`shardctl init "+st.GetAddress()+"` makes a cluster of it; `shardd start --join` takes it into one.",
		"the node at %s belongs to no cluster: %s", st.GetAddress(), orElse(st.GetWaiting(), "it waits"))
}

// interrupted is what a command ends with at Ctrl-C.
func interrupted(err error) error {
	next := ""
	var e *admin.Error
	switch {
	case errors.Is(err, client.ErrAmbiguous):
		next = mayHaveHappened
	case errors.As(err, &e) && e.Remedy != "":
		next = strings.ToUpper(e.Remedy[:1]) + e.Remedy[1:] + "."
	}
	return &cli.Error{Code: cli.ExitInterrupted, Err: errors.New("interrupted"), Next: next}
}

// reasons maps parts of a connection's error to text for people. An empty text keeps the part as it is.
var reasons = []struct{ part, text string }{
	{"connection refused", ""}, {"no such host", ""}, {"i/o timeout", ""}, {"network is unreachable", ""}, {"no route to host", ""},
	{"produced zero addresses", "no such host"}, {"error reading server preface", "something takes connections there, and does not answer"},
	{"waiting for connections to become ready", "timed out"},
}

// dialReason returns the part of a connection's error that reasons knows, or all of the error if it knows none.
func dialReason(text string) string {
	if cause := verdict.TLSCause(text); cause != "" { // gRPC wraps it in the texts of other reasons
		return cause
	}
	for _, r := range reasons {
		if strings.Contains(text, r.part) {
			return orElse(r.text, r.part)
		}
	}
	return text
}

// eachNode asks every node that is up, or only the named one, one after the other. It asks them all even if some do not
// answer; the error counts those.
func (o *conn) eachNode(c *cobra.Command, only string,
	ask func(ctx context.Context, n *sharddv1.NodeInfo, a *admin.Client) error) error {
	want := uint64(0)
	if only != "" {
		var err error
		if want, err = nodeID(c, o, only); err != nil {
			return err
		}
	}
	return o.withAdmin(c, func(ctx context.Context, a *admin.Client) error {
		nodes, err := a.ListNodes(ctx)
		if err != nil {
			return err
		}
		asked := 0
		var silent []error
		for _, n := range nodes {
			if want != 0 && n.GetNodeId() != want || want == 0 && !n.GetAlive() {
				continue
			}
			asked++
			if err := ask(ctx, n, a.At(n.GetAddress())); err != nil {
				silent = append(silent, fmt.Errorf("%s: %w", nodeName(n.GetNodeId()), err))
			}
		}
		switch {
		case want != 0 && asked == 0:
			return cli.Fail(cli.ExitNotFound, "`shardctl nodes list` shows the nodes.", "no node %s", nodeName(want))
		case len(silent) > 0:
			return cli.Fail(cli.ExitUnreachable, "The other nodes have answered.", "%d of %d nodes could not be asked: %w",
				len(silent), asked, silent[0])
		}
		return nil
	})
}

// printAnswers prints what nodes have answered, as JSON or by text. It then returns err, the error of eachNode: a node
// that does not answer must not hide what the others say.
func printAnswers(c *cobra.Command, asJSON bool, answers any, err error, text func(w io.Writer) error) error {
	if asJSON {
		text = func(w io.Writer) error { return cli.JSON(w, answers) }
	}
	if perr := text(c.OutOrStdout()); perr != nil {
		return perr
	}
	return err
}
