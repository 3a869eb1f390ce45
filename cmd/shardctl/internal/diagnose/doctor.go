package diagnose

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/doctor"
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
		Long: `Check the machines that the nodes run on. Each node times a few disk syncs and a few calls to every other node, and
reports its limits and settings. Each finding comes with its evidence and with a command that fixes it. One reachable
endpoint is enough, and the cluster needs no quorum. A node that cannot be reached from here is queried through the
endpoint.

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
				return render.Print(c, o.JSON(), report, err, func(w io.Writer) error { return doctorText(w, report, all) })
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
	for _, r := range doctor.Judge(&s.Cluster) {
		// Otherwise the disk of a node that is down would pass.
		unchecked := r.Name == "node.answers" && (r.State == doctor.Bad || r.State == doctor.Skipped)
		if len(only) == 0 || unchecked || slices.Contains(only, r.Name) || slices.Contains(only, checkGroup(r.Name)) {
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

// doctorText prints the checks and then the remedies, which are not wrapped so that their commands can be copied. Unless all
// is set, the nodes that pass a check share a line.
func doctorText(w io.Writer, report doctorJSON, all bool) error {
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
	if err := resultColumns.PrintWrapped(w, rows); err != nil {
		return err
	}
	err := render.Section(w, "to fix", render.ListOf(remedies, func(m remedy) string {
		return fmt.Sprintf("%s, %s: %s", m.check, strings.Join(needs[m], " "), m.text)
	}))
	if err == nil && report.OK { // otherwise the error has the tally
		_, err = fmt.Fprintf(w, "\n%s\n", tally(report.Checks))
	}
	return err
}

var resultColumns = render.Columns[doctor.Result]{
	{Header: "CHECK", Value: func(r doctor.Result) string { return r.Name }},
	{Header: "WHERE", Value: func(r doctor.Result) string { return render.NodeTitle(r.Where, r.NodeName) }},
	{Header: "STATE", Value: func(r doctor.Result) string { return string(r.State) }},
	{Header: "EVIDENCE", Value: func(r doctor.Result) string { return r.Evidence }},
}
