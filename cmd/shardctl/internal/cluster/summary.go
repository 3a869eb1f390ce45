package cluster

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/cmd/shardctl/internal/jobs"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/verdict"
)

// On a terminal, health and status of a cluster of more than verdict.FewNodes lead with the verdict and the exceptions, and sum up
// the rest. A pipe gets every row, as for a small cluster. The verdict and the sums follow those rows.

const (
	// mostAlike is the number of nodes that get a line of their own for the same check.
	mostAlike = 2
	// mostRows bounds the tables of nodes and jobs.
	mostRows = 6
)

func someNames(names []string, most int) string {
	return strings.Join(render.Abridge(names, most), " ")
}

// mergeAlike keeps the first few failures or warnings of each check, and puts the others into one line.
func mergeAlike(checks []verdict.Check) (merged []verdict.Check) {
	alike := make(map[verdict.Check][]verdict.Check)
	var kinds []verdict.Check
	for _, c := range checks {
		if c.OK && !c.Warns() {
			merged = append(merged, c)
			continue
		}
		kind := verdict.Check{Name: c.Name, OK: c.OK}
		if strings.HasPrefix(c.Name, "reaches ") {
			kind.Name = "reaches"
		}
		if alike[kind] == nil {
			kinds = append(kinds, kind)
		}
		alike[kind] = append(alike[kind], c)
	}
	for _, rest := range kinds {
		found := alike[rest]
		if len(found) <= mostAlike+1 {
			merged = append(merged, found...)
			continue
		}
		places := slices.Compact(render.ListOf(found[mostAlike:], func(c verdict.Check) string { return c.Where }))
		rest.Where = fmt.Sprintf("%d more", len(found)-mostAlike)
		rest.Detail = render.Either(rest.OK, verdict.WarningPrefix, "") + "on " + someNames(places, verdict.FewNodes) + "; --all shows each"
		merged = append(append(merged, found[:mostAlike]...), rest)
	}
	return merged
}

// statusVerdict judges by what the nodes have reported. Unlike health, it has not asked them.
func statusVerdict(st *sharddv1.ClusterStatusResponse) string {
	checks := verdict.OfCluster(st)
	for _, n := range slices.DeleteFunc(slices.Clone(st.GetNodes()), render.Removed) {
		where := render.NodeName(n.GetNodeId())
		failed, _, _ := strings.Cut(n.GetUnhealthy(), ":")
		checks = append(checks,
			verdict.Check{Where: where, Name: "answers", OK: n.GetAlive()},
			verdict.Check{Where: where, Name: failed, OK: failed == "" || !n.GetAlive()})
	}
	if !slices.ContainsFunc(checks, verdict.Check.Alerts) {
		return "no fault is reported; `shardctl health` also checks each node\n"
	}
	if st.Details == nil {
		return "a fault is reported; `shardctl health` says more\n"
	}
	level, why := verdict.Judge(checks, func([]uint64) (*sharddv1.ClusterStatusResponse, error) { return st, nil })
	return fmt.Sprintf("%s: %s; `shardctl health` says more\n", level, why)
}

// urgency ranks the nodes that are exceptions. It is 0 for the others.
func urgency(n node) int {
	switch {
	case !n.GetAlive():
		return 3
	case n.GetUnhealthy() != "" || cmp.Or(n.GetDiskLevel(), "ok") != "ok":
		return 2
	case n.GetCommission() != "" || cmp.Or(n.GetDraining(), "none") != "none":
		return 1
	}
	return 0
}

// nodeSummary shows the exceptions, and then a line for each zone.
func nodeSummary(nodes []node) string {
	var text string
	exceptions := slices.DeleteFunc(slices.Clone(nodes), func(n node) bool { return urgency(n) == 0 })
	slices.SortStableFunc(exceptions, func(a, b node) int { return urgency(b) - urgency(a) })
	if len(exceptions) > 0 {
		text = "\n" + nodeTable(exceptions[:min(len(exceptions), mostRows)])
	}
	if more := len(exceptions) - mostRows; more > 0 {
		text += fmt.Sprintf("and %d more\n", more)
	}
	return text + "\n" + zoneTable(nodes) + "\nThe sums are of the nodes that are up. `shardctl nodes list` shows every node.\n"
}

func zoneTable(nodes []node) string {
	byZone := make(map[string][]node)
	for _, n := range nodes {
		byZone[zoneOf(n)] = append(byZone[zoneOf(n)], n)
	}
	zones := render.ListOf(slices.Sorted(maps.Keys(byZone)), func(zone string) []node { return byZone[zone] })
	return zoneColumns.Text(zones)
}

func zoneOf(n node) string {
	return cmp.Or(strings.Trim(n.GetLabels()["region"]+"/"+n.GetLabels()["zone"], "/"), "-")
}

var zoneColumns = render.Columns[[]node]{
	{Header: "ZONE", Value: func(zone []node) string { return zoneOf(zone[0]) }},
	{Header: "UP", Value: func(zone []node) string {
		up, all := render.NodesUp(zone)
		return fmt.Sprintf("%d of %d", up, all)
	}},
	{Header: "REPLICAS", Value: func(zone []node) string { return fmt.Sprint(sumOf(zone, node.GetReplicas)) }},
	{Header: "LEADERS", Value: func(zone []node) string { return fmt.Sprint(sumOf(zone, node.GetLeaders)) }},
	{Header: "DISK", Value: func(zone []node) string { return cli.Bytes(sumOf(zone, node.GetDiskBytes)) }},
	{Header: "FREE", Value: func(zone []node) string { return cli.Bytes(sumOf(zone, node.GetDiskFreeBytes)) }},
	{Header: "REQ/S", Value: func(zone []node) string {
		return render.Requests(&sharddv1.Load{Reads: sumOf(zone, func(n node) float64 { return n.GetLoad().GetReads() + n.GetLoad().GetWrites() })})
	}},
}

func sumOf[N uint32 | uint64 | float64](nodes []node, of func(node) N) (sum N) {
	for _, n := range nodes {
		if alive(n) {
			sum += of(n)
		}
	}
	return sum
}

func firstJobs(running []*sharddv1.Job) string {
	if len(running) <= mostRows {
		return jobs.Columns.Section(running)
	}
	return jobs.Columns.Section(running[:mostRows]) + "`shardctl jobs list` shows the other jobs.\n"
}
