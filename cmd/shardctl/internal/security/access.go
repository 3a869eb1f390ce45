package security

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/ctxutil"
)

func newAccess(o *env.Conn) *cobra.Command {
	c := &cobra.Command{
		Use:   "access",
		Short: "Show and change access rights, and explain denials",
		Long: `Show and change access rights, and explain denials. The access document lists principals, which are the names in
certificates and tokens. It says which keys each principal may read, write or watch, and which principals are admins.
Anything that it does not allow is denied. Without a document, a node that requires TLS serves only the certificates of
nodes, and any other node serves everyone who can connect.
docs/howto/access.md describes the file.`,
	}
	c.AddCommand(newAccessShow(o), newAccessApply(o), newAccessExplain(o), newAccessUsage(o))
	return c
}

// firstAccess is what show prints while there is no document.
const firstAccess = `# No access document. This is a template for "shardctl access apply";
# docs/howto/access.md describes the other fields.
#
# principals:
#   - name: YOUR-NAME        # as in your certificate
#     grants: [{admin: true}]
#   - name: shop
#     grants:
#       - {on: {prefix: shop/}, may: [read, write, watch]}`

type accessJSON struct {
	Version   uint64   `json:"version"`
	YAML      string   `json:"yaml"`
	AppliedBy string   `json:"appliedBy,omitempty"`
	AppliedAt string   `json:"appliedAt,omitempty"`
	Behind    []string `json:"behind"`
}

func newAccessShow(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "show",
		Short: "Print the access document as YAML",
		Long: `Print the access document as YAML, in the form that "shardctl access apply" accepts. A comment says who applied it and
when. The field "version" keeps your next change from undoing a change that another admin makes in the meantime.`,
		Example: "  shardctl access show > access.yaml",
		RunE: o.RunAdmin(func(ctx context.Context, a *admin.Client, c *cobra.Command) error {
			r, err := a.GetAccess(ctx)
			if err != nil {
				return err
			}
			at := render.Either(r.GetVersion() == 0, "", time.UnixMilli(int64(r.GetAppliedUnixMs())).UTC().Format(time.RFC3339))
			out := accessJSON{r.GetVersion(), r.GetYaml(), r.GetAppliedBy(), at, render.ListOf(r.GetBehind(), render.NodeName)}
			if o.JSON() || r.GetVersion() == 0 {
				return render.Print(c, o.JSON(), out, nil, firstAccess+"\n")
			}
			text := accessText(r.GetAppliedBy(), at, r.GetYaml())
			return cmp.Or(render.Write(c.OutOrStdout(), text), render.Write(c.ErrOrStderr(), notEverywhere(r.GetBehind())))
		}),
	}
}

// accessHeader matches the comment that accessText writes.
var accessHeader = regexp.MustCompile(`^# applied by .+ at \d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ$`)

func accessText(by, at, yaml string) string {
	return fmt.Sprintf("# applied by %s at %s\n%s\n", cli.Quote([]byte(by)), at, render.StoredYAML(yaml, accessHeader))
}

// notEverywhere names the nodes that do not decide by the newest document.
func notEverywhere(behind []uint64) string {
	if len(behind) == 0 {
		return ""
	}
	return fmt.Sprintf("not yet in force on %s: a node loads the document within seconds once it can reach the others (`shardctl health`)\n",
		strings.Join(render.ListOf(behind, render.NodeName), ", "))
}

// readAccess reads a document, and checks it here, so that errors name the file and its lines.
func readAccess(c *cobra.Command, file string) (string, error) {
	b, err := input.ReadFile("FILE", file, c.InOrStdin())
	if err != nil {
		return "", err
	}
	name := render.Either(file == "-", "standard input", file)
	if _, err := access.ParseNew(name, b); err != nil {
		return "", cli.Fail(cli.ExitUsage, "docs/howto/access.md describes the file.", "%w", err)
	}
	return access.Text(b)
}

func newAccessApply(o *env.Conn) *cobra.Command {
	var yes, dryRun bool
	c := &cobra.Command{
		Use:   "apply FILE",
		Short: "Check a new access document, show the changes, and apply it",
		Long: `Check a new access document, show the changes, ask for confirmation, and apply it. If FILE is -, the document is read
from standard input. The command fails with exit code 6 if another admin has changed the document since the changes
were shown, or since the "version" in FILE. It also rejects a document that leaves no admin. When the command returns,
all nodes use the new document, except for any nodes that it lists.

Pass --yes to confirm without a prompt. Pass --dry-run to show the changes without applying them.`,
		Example: `  shardctl access show > access.yaml
  shardctl access apply access.yaml --dry-run
  shardctl access apply access.yaml`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if args[0] == "-" && !yes && !dryRun {
				return cli.Usagef("cannot ask for confirmation, because the document comes from standard input: pass --yes or --dry-run")
			}
			text, err := readAccess(c, args[0])
			if err != nil {
				return err
			}
			return applyAccess(o, c, text, dryRun, yes, o.JSON())
		},
	}
	c.Flags().BoolVar(&dryRun, "dry-run", false, "check the document and show the changes, but do not apply them")
	c.Flags().BoolVar(&yes, "yes", false, "do not ask")
	c.MarkFlagsMutuallyExclusive("dry-run", "yes")
	return c
}

// applyAccess checks the document, shows the changes, asks the user and applies it. Each call has a time-out of its own,
// since the user may take long to answer.
func applyAccess(o *env.Conn, c *cobra.Command, text string, dryRun, yes, asJSON bool) error {
	var checked *sharddv1.ApplyAccessResponse
	if err := o.WithAdmin(c, func(ctx context.Context, a *admin.Client) (err error) {
		if checked, err = a.CheckAccess(ctx, text); err != nil || dryRun || len(checked.GetDiff()) > 0 {
			return err
		}
		// An earlier try may have applied it, and ended before all nodes had it.
		now, err := a.GetAccess(ctx)
		checked.Behind = now.GetBehind()
		return err
	}); err != nil {
		return err
	}
	if err := render.Write(render.Preview(c, asJSON, !yes && !dryRun), accessChange(checked)); err != nil {
		return err
	}
	for _, w := range checked.GetWarnings() {
		if why, refused := strings.CutPrefix(w, "error: "); refused && len(checked.GetDiff()) > 0 {
			err := cli.Fail(cli.ExitConflict, "Nothing was changed.", "%s", why)
			return render.Print(c, asJSON && dryRun, toAppliedAccess(checked, false), err, "")
		}
	}
	if dryRun || len(checked.GetDiff()) == 0 {
		return render.Print(c, asJSON, toAppliedAccess(checked, false), nil, notEverywhere(checked.GetBehind()))
	}
	if !yes {
		if err := env.AskYesNo(c, "\nMake this the access document?", "--yes"); err != nil {
			return err
		}
	}
	return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
		r, err := a.ApplyAccess(ctx, text, checked.GetVersion())
		if err != nil {
			return err
		}
		return render.Printf(c, asJSON, toAppliedAccess(r, true), "\napplied: version %d\n%s", r.GetVersion(), notEverywhere(r.GetBehind()))
	})
}

// appliedAccess is a change of the access document, planned or applied.
type appliedAccess struct {
	Applied  bool     `json:"applied"`
	Version  uint64   `json:"version"`
	Diff     []string `json:"diff"`
	Warnings []string `json:"warnings"`
	Behind   []string `json:"behind"`
}

func toAppliedAccess(r *sharddv1.ApplyAccessResponse, applied bool) appliedAccess {
	return appliedAccess{applied, r.GetVersion(), append([]string{}, r.GetDiff()...), append([]string{}, r.GetWarnings()...),
		render.ListOf(r.GetBehind(), render.NodeName)}
}

func accessChange(r *sharddv1.ApplyAccessResponse) string {
	if len(r.GetDiff()) == 0 {
		return fmt.Sprintf("nothing changes: this is the access document (version %d)\n", r.GetVersion())
	}
	return "what changes\n" + render.Indent(r.GetDiff()) + render.Section("look at this", r.GetWarnings())
}

type explainedAccess struct {
	Allowed bool     `json:"allowed"`
	Why     string   `json:"why"`
	Grants  []string `json:"grants"`
	Missing []string `json:"missing"`
	Remedy  string   `json:"remedy,omitempty"`
	Version uint64   `json:"version"`
}

func newAccessExplain(o *env.Conn) *cobra.Command {
	var to, may string
	var isHex bool
	c := &cobra.Command{
		Use:   "explain PRINCIPAL KEY",
		Short: "Explain why a principal may or may not access a key or a range",
		Long: `Explain why a principal may or may not access a key. With --end, the question is about the range from KEY up to that
key, exclusive. The output names the grant that allows the access, or the grant that would allow it. The exit code is
0 in both cases. The answer is based on the access document that the responding node currently uses.`,
		Example: `  shardctl access explain shop shop/1 --may write
  shardctl access explain reports a --end m`,
		Args: cobra.ExactArgs(2),
		RunE: func(c *cobra.Command, args []string) (err error) {
			req := &sharddv1.ExplainAccessRequest{Principal: args[0], May: may}
			if req.Key, err = input.ReadKey(args[1], isHex); err != nil {
				return cli.Usagef("KEY: %w", err)
			}
			if c.Flags().Changed("end") {
				if req.To, err = input.ReadKey(to, isHex); err != nil {
					return cli.Usagef("--end: %w", err)
				}
			}
			return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
				r, err := a.ExplainAccess(ctx, req)
				if err != nil {
					return err
				}
				grants := make([]string, len(r.GetGrants()))
				for i, g := range r.GetGrants() {
					grants[i] = fmt.Sprintf("line %d: %s", g.GetLine(), g.GetGrant())
				}
				text := cli.Fields("answer", render.Either(r.GetAllowed(), "allowed", "DENIED"), "why", r.GetWhy(), "to allow it", r.GetRemedy())
				text += render.Section("grants (`shardctl access show`)", grants)
				if len(r.GetMissing()) > 1 {
					text += render.Section("not allowed", r.GetMissing())
				}
				out := explainedAccess{r.GetAllowed(), r.GetWhy(), grants, append([]string{}, r.GetMissing()...), r.GetRemedy(), r.GetVersion()}
				return render.Print(c, o.JSON(), out, nil, text)
			})
		},
	}
	c.Flags().StringVar(&to, "end", "", `end of a range that begins at KEY, exclusive; "" means the end of all keys`)
	c.Flags().StringVar(&may, "may", "read", "read, write or watch")
	c.Flags().BoolVar(&isHex, "hex", false, "read keys as hex digits")
	return c
}

// limitJSON is what a caller takes of something.
type limitJSON struct {
	Used    uint64 `json:"used"`
	Most    uint64 `json:"most,omitempty"` // 0: there is no limit
	Refused uint64 `json:"refused"`
}

type callerJSON struct {
	Node      string `json:"node"`
	Principal string `json:"principal,omitempty"`
	Host      string `json:"host,omitempty"`

	Connections       limitJSON `json:"connections"`
	Streams           limitJSON `json:"streams"`
	Bytes             limitJSON `json:"bytes"`
	RequestsPerSecond limitJSON `json:"requestsPerSecond"`
}

func newAccessUsage(o *env.Conn) *cobra.Command {
	var node string
	var over time.Duration
	c := &cobra.Command{
		Use:   "usage",
		Short: "Show each principal's resource usage and limits",
		Long: `Show each principal's resource usage and limits on each node: connections, streams and unary calls, bytes of requests
in flight, and requests per second. Requests are counted over the next second (--for). Anonymous callers are counted
by their host. REFUSED is the number of requests that a limit has rejected. To change the limits, edit the field
"limits" of the access document. No restart is needed.`,
		Example: `  shardctl access usage
  shardctl access usage --node n2 -o json`,
		RunE: func(c *cobra.Command, _ []string) error {
			if over <= 0 || over >= time.Hour {
				return cli.Usagef("--for %s: want more than 0, and less than an hour", over)
			}
			before, err := env.AskNodes(o, c, node, (*admin.Client).AccessUsage)
			if len(before) == 0 && err != nil {
				return err
			}
			if !ctxutil.Sleep(c.Context(), over) {
				return c.Context().Err()
			}
			after, err := env.AskNodes(o, c, node, (*admin.Client).AccessUsage)
			if len(after) == 0 && err != nil {
				return err
			}
			out := []callerJSON{}
			for _, now := range after {
				i := slices.IndexFunc(before, func(r *sharddv1.AccessUsageResponse) bool {
					return r.GetNodeId() == now.GetNodeId() && r.GetIncarnation() == now.GetIncarnation()
				})
				if i >= 0 { // else it was started in between, and is asked the next time
					out = append(out, usageOf(now, before[i])...)
				}
			}
			return render.Print(c, o.JSON(), out, err, render.Either(len(out) == 0, "Nobody is connected.\n", callerColumns.Text(out)))
		},
	}
	c.Flags().StringVar(&node, "node", "", "only this node, such as n3 (default: all)")
	c.Flags().DurationVar(&over, "for", time.Second, "how long to count requests")
	return c
}

// usageOf returns what the callers of a node take now, with the rate of requests since was.
func usageOf(now, was *sharddv1.AccessUsageResponse) (out []callerJSON) {
	for _, u := range now.GetCallers() {
		c := callerJSON{Node: render.NodeName(now.GetNodeId()), Principal: u.GetPrincipal(), Host: u.GetHost()}
		for _, l := range u.GetLimits() {
			v := limitJSON{l.GetUsed(), l.GetMost(), l.GetRefused()}
			switch l.GetLimit() {
			case "connections":
				c.Connections = v
			case "streams":
				c.Streams = v
			case "bytes":
				c.Bytes = v
			case "requests":
				old := requestsOf(was, u)
				if old > v.Used { // it was away so long that it was forgotten
					old = 0
				}
				v.Used = (v.Used - old) * 1e6 / max(now.GetTimeUs()-was.GetTimeUs(), 1)
				c.RequestsPerSecond = v
			}
		}
		out = append(out, c)
	}
	return out
}

// requestsOf returns how many requests of a caller a response has counted.
func requestsOf(r *sharddv1.AccessUsageResponse, of *sharddv1.CallerUsage) uint64 {
	for _, u := range r.GetCallers() {
		if u.GetPrincipal() == of.GetPrincipal() && u.GetHost() == of.GetHost() {
			for _, l := range u.GetLimits() {
				if l.GetLimit() == "requests" {
					return l.GetUsed()
				}
			}
		}
	}
	return 0
}

var callerColumns = render.Columns[callerJSON]{
	{Header: "NODE", Value: func(c callerJSON) string { return c.Node }},
	{Header: "WHO", Value: func(c callerJSON) string {
		return render.Either(c.Principal == "", "host "+c.Host, cli.Quote([]byte(c.Principal)))
	}},
	{Header: "CONNECTIONS", Value: func(c callerJSON) string { return c.Connections.text(decimal) }},
	{Header: "STREAMS", Value: func(c callerJSON) string { return c.Streams.text(decimal) }},
	{Header: "BYTES", Value: func(c callerJSON) string { return c.Bytes.text(cli.Bytes) }},
	{Header: "REQUESTS/S", Value: func(c callerJSON) string { return c.RequestsPerSecond.text(decimal) }},
	{Header: "REFUSED", Value: func(c callerJSON) string {
		return decimal(c.Connections.Refused + c.Streams.Refused + c.Bytes.Refused + c.RequestsPerSecond.Refused)
	}},
}

func decimal(n uint64) string { return strconv.FormatUint(n, 10) }

// text returns "3 of 10", or "3" if there is no limit.
func (l limitJSON) text(format func(uint64) string) string {
	return format(l.Used) + render.Either(l.Most == 0, "", " of "+format(l.Most))
}
