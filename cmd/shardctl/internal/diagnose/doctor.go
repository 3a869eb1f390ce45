package diagnose

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/cluster"
	"github.com/shardd/shardd/cmd/shardctl/internal/doctor"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/verdict"
)

func newDoctor(o *env.Conn) *cobra.Command {
	var all, strict bool
	var known []string
	for _, name := range doctor.Names() {
		if !slices.Contains(known, checkGroup(name)) {
			known = append(known, checkGroup(name))
		}
		known = append(known, name)
	}
	c := &cobra.Command{
		Use:   "doctor [CHECK ...]",
		Short: "Check the disks, clocks, network, limits and settings of all nodes",
		Long: `Check the machines that the nodes run on. Each node times a few disk syncs and a few calls to other nodes, and
reports its limits and settings. In a cluster of more than nine nodes, it calls its neighbours and the nodes to which
its requests fail. Each finding comes with its evidence and with a command that fixes it. One reachable endpoint is
enough, and the cluster needs no quorum. A node that cannot be reached from here is queried through the endpoint.

The exit code is 4 if a check is bad, and 7 if no endpoint responds. With --strict, a warning also gives exit code 4.
A node that could not be checked is always reported. CHECK is a group such as disk, or one of these checks:

  ` + strings.Join(cli.Wrap(strings.Join(doctor.Names(), " "), cli.Width), "\n  "),
		Example:   "  shardctl doctor\n  shardctl doctor disk clock.offset --all\n  shardctl doctor --strict -o json",
		Args:      cobra.ArbitraryArgs,
		ValidArgs: known,
		RunE: func(c *cobra.Command, args []string) error {
			for _, arg := range args {
				if !slices.Contains(known, arg) {
					near := config.Nearest(known, arg)
					if strings.Contains(arg, ".") { // otherwise its group would always be the nearest
						near = config.Nearest(doctor.Names(), arg)
					}
					return cli.Fail(cli.ExitUsage, "Did you mean "+near+"? `shardctl doctor --help` lists the checks.",
						"there is no check %q", arg)
				}
			}
			return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
				s, err := takeSurvey(ctx, o, a)
				if err != nil {
					return err
				}
				report := toDoctorJSON(s, args, strict)
				if !report.OK {
					err = cli.Fail(cli.ExitUnhealthy, "", "unhealthy: %s", tally(report.Checks))
				}
				return render.Print(c, o.JSON(), report, err, doctorText(report, all))
			})
		},
	}
	c.Flags().BoolVar(&all, "all", false, "show the evidence from every node, including checks that pass")
	c.Flags().BoolVar(&strict, "strict", false, "exit with 4 on warnings too")
	return c
}

func checkGroup(name string) string {
	group, _, _ := strings.Cut(name, ".")
	return group
}

type doctorJSON struct {
	OK     bool            `json:"ok"` // the exit code is 0
	Checks []doctor.Result `json:"checks"`
	Links  []linkJSON      `json:"links"`
}

// linkJSON is what one node has measured of another.
type linkJSON struct {
	From        string `json:"from"`
	To          string `json:"to"`
	RoundTrip   uint64 `json:"round_trip_us,omitempty"`
	ClockOffset *int64 `json:"clock_offset_us,omitempty"` // the clock of To less that of From
	Error       string `json:"error,omitempty"`
}

// toDoctorJSON judges a survey. only names checks or groups; none: all.
func toDoctorJSON(s *survey, only []string, strict bool) doctorJSON {
	out := doctorJSON{OK: true, Checks: []doctor.Result{}, Links: []linkJSON{}}
	isSelected := func(r doctor.Result) bool {
		return len(only) == 0 || slices.Contains(only, r.Name) || slices.Contains(only, checkGroup(r.Name))
	}
	results := doctor.Judge(&s.Cluster)
	selected := slices.DeleteFunc(slices.Clone(results), func(r doctor.Result) bool { return !isSelected(r) })
	for _, r := range results {
		if isSelected(r) || r.Explains(selected) {
			out.Checks = append(out.Checks, r)
			out.OK = out.OK && r.State != doctor.Bad && (r.State != doctor.Warn || !strict)
		}
	}
	for _, n := range s.Nodes {
		for _, p := range n.Report.GetPeers() {
			out.Links = append(out.Links, linkJSON{n.String(), render.NodeName(p.GetNodeId()), p.GetRoundTripMicros(), p.ClockOffsetMicros, p.GetError()})
		}
	}
	return out
}

// tally is "1 bad, 2 warn, 30 ok".
func tally(results []doctor.Result) string {
	count := make(map[doctor.State]int)
	for _, r := range results {
		count[r.State]++
	}
	var parts []string
	for _, s := range []doctor.State{doctor.Bad, doctor.Warn, doctor.Skipped, doctor.OK} {
		if count[s] > 0 {
			parts = append(parts, fmt.Sprint(count[s], " ", s))
		}
	}
	return strings.Join(parts, ", ")
}

// doctorText lists the checks and then the remedies, which are not wrapped so that their commands can be copied. Unless all
// is set, the nodes that pass a check share a line.
func doctorText(report doctorJSON, all bool) string {
	type remedy struct{ check, text string }
	var remedies []remedy
	var rows []doctor.Result
	needs, passed, shown := map[remedy][]string{}, map[string]int{}, map[string]bool{}
	for _, r := range report.Checks {
		if r.State == doctor.OK {
			passed[r.Name]++
		}
	}
	for _, r := range report.Checks {
		if m := (remedy{r.Name, r.Remedy}); m.text != "" {
			if needs[m] == nil {
				remedies = append(remedies, m)
			}
			needs[m], r.State = append(needs[m], r.Where), doctor.State(strings.ToUpper(string(r.State)))
		}
		if r.State == doctor.OK && passed[r.Name] > 1 && !all {
			if shown[r.Name] {
				continue
			}
			shown[r.Name], r.Evidence = true, r.Where+": "+r.Evidence
			r.Where, r.NodeName = fmt.Sprintf("%d nodes", passed[r.Name]), ""
		}
		rows = append(rows, r)
	}
	text := resultColumns.Wrapped(rows) + render.Section("to fix", render.ListOf(remedies, func(m remedy) string {
		return fmt.Sprintf("%s, %s: %s", m.check, strings.Join(needs[m], " "), m.text)
	}))
	if report.OK { // otherwise the error has the tally
		text += "\n" + tally(report.Checks) + "\n"
	}
	return text
}

var resultColumns = render.Columns[doctor.Result]{
	{Header: "CHECK", Value: func(r doctor.Result) string { return r.Name }},
	{Header: "WHERE", Value: func(r doctor.Result) string { return render.NodeTitle(r.Where, r.NodeName) }},
	{Header: "STATE", Value: func(r doctor.Result) string { return string(r.State) }},
	{Header: "EVIDENCE", Value: func(r doctor.Result) string { return r.Evidence }},
}

// survey is what all nodes have measured, and the way to each of them.
type survey struct {
	doctor.Cluster
	endpoint map[*doctor.Node]string // of the nodes that are endpoints, which may differ from their addresses
}

// takeSurvey has every node measure, within the time-out. It asks the endpoints first, and then the members that the meta
// shard or the endpoints know of. It fails only if no endpoint answers or the caller is denied.
func takeSurvey(ctx context.Context, o *env.Conn, a *admin.Client) (*survey, error) {
	direct, err := o.OpenDirect()
	if err != nil {
		return nil, err
	}
	defer direct.Close()
	ctx, cancel := context.WithTimeout(ctx, o.Timeout)
	defer cancel()
	first, cancel := context.WithTimeout(ctx, o.Timeout*2/5)
	defer cancel()
	s := &survey{endpoint: make(map[*doctor.Node]string)}
	var listed []*sharddv1.NodeInfo
	var wg sync.WaitGroup
	wg.Go(func() {
		self, _ := a.NodeStatus(first) // without it, only the endpoints' view counts
		found := cluster.Asker(a).FindStatus(first, a, self)
		if found.Status == nil {
			s.MetaError, listed = cause(found.Err), found.Nodes[1:] // the first is an endpoint
			return
		}
		s.Status, listed = found.Status, found.Nodes
		s.Driver, _ = a.BalanceStatus(first) // without it, its check is skipped
	})
	endpoints, errs := make([]*doctor.Node, len(o.Endpoints)), make([]error, len(o.Endpoints))
	for i, e := range o.Endpoints {
		wg.Go(func() { endpoints[i], errs[i] = surveyEndpoint(first, a, e) })
	}
	wg.Wait()
	if i := slices.IndexFunc(errs, env.DeniedByRules); i >= 0 {
		return nil, errs[i]
	}
	if !slices.Contains(errs, nil) && !errors.Is(ctx.Err(), context.Canceled) {
		return nil, o.Unreachable(errs[0])
	}

	members := make(map[uint64]*doctor.Node)
	var relay *doctor.Node
	for i, n := range endpoints {
		s.endpoint[n] = o.Endpoints[i]
		if n.ID != 0 {
			members[n.ID] = n
			relay = cmp.Or(relay, n)
		}
	}
	for _, n := range listed {
		if id := n.GetNodeId(); members[id] == nil && !render.Removed(n) {
			members[id] = &doctor.Node{ID: id, Name: n.GetName(), Address: n.GetAddress(), Version: n.GetVersion(),
				WayOut: verdict.WayOut(n)}
		}
	}
	for _, n := range endpoints {
		for _, p := range n.Report.GetPeers() {
			if id := p.GetNodeId(); members[id] == nil && s.MetaError != "" {
				members[id] = &doctor.Node{ID: id, Address: p.GetAddress()}
			}
		}
	}
	for _, n := range members {
		s.Nodes = append(s.Nodes, n)
		if s.endpoint[n] == "" {
			wg.Go(func() { surveyMember(ctx, a, direct, n, s.endpoint[relay], o.Timeout/5) })
		}
	}
	wg.Wait()
	slices.SortFunc(s.Nodes, func(a, b *doctor.Node) int { return cmp.Compare(a.ID, b.ID) })
	for _, n := range endpoints {
		if n.ID == 0 && !slices.ContainsFunc(s.Nodes, func(m *doctor.Node) bool { return m.Address == n.Address }) {
			s.Nodes = append(s.Nodes, n)
		}
	}
	if errors.Is(ctx.Err(), context.Canceled) {
		return nil, ctx.Err()
	}
	return s, nil
}

// surveyEndpoint queries the node at an address. The node has an id only if it has answered.
func surveyEndpoint(ctx context.Context, a *admin.Client, address string) (*doctor.Node, error) {
	r, err := a.At(address).Diagnose(ctx, 0)
	if err != nil {
		return &doctor.Node{Address: address, Error: cause(err)}, err
	}
	n := &doctor.Node{ID: r.GetStatus().GetNodeId(), Address: r.GetStatus().GetAddress()}
	takeReport(n, r)
	return n, nil
}

// surveyMember asks a node at its address or, if it does not answer there within timeout, through the endpoint relay.
func surveyMember(ctx context.Context, a, direct *admin.Client, n *doctor.Node, relay string, timeout time.Duration) {
	probe, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if st, err := direct.At(n.Address).NodeStatus(probe); err != nil || st.GetNodeId() != n.ID {
		n.Relay = relay
		if err != nil {
			n.DirectError = cause(err)
		}
	}
	r, err := a.At(cmp.Or(n.Relay, n.Address)).Diagnose(ctx, n.ID)
	if err != nil {
		n.Error = cause(err)
		return
	}
	takeReport(n, r)
}

func takeReport(n *doctor.Node, r *sharddv1.DiagnoseResponse) {
	n.Name, n.Version, n.Report = r.GetStatus().GetName(), r.GetStatus().GetVersion(), r
	for _, p := range r.GetPeers() {
		if why, ok := strings.CutPrefix(p.GetError(), verdict.NoNewConnection); ok {
			p.Error = verdict.NoNewConnection + env.DialReason(why)
		} else {
			p.Error = env.DialReason(p.GetError())
		}
	}
}

// cause is what a node or its connection has said, without the advice of the admin client.
func cause(err error) string {
	if errors.Is(err, admin.ErrTimedOut) {
		return "timed out"
	}
	if e := new(admin.Error); errors.As(err, &e) && e.Err != nil {
		return env.DialReason(strings.TrimPrefix(e.Err.Error(), strings.Join(e.Endpoints, ", ")+": "))
	}
	return env.DialReason(err.Error())
}
