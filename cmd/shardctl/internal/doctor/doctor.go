// Package doctor evaluates what the nodes have measured about their disks, clocks, network, limits and settings. It is a pure
// function of those measurements: it reads no clock and contacts no node. To add a check, add a row to the table checks.
package doctor

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/verdict"
)

// Cluster holds the measurements of all nodes.
type Cluster struct {
	Nodes []*Node
	// MetaError is the error from listing the nodes in the meta shard, if any.
	MetaError string
	// Status has the cluster's account of its data; nil: it is not known.
	Status *pb.ClusterStatusResponse
	// Driver is the state of the placement driver; nil: it is not known.
	Driver *pb.BalanceStatusResponse
}

// Node holds the measurements of one node.
type Node struct {
	ID            uint64 // 0: it belongs to no cluster, or is an endpoint that has not answered
	Name, Address string
	Version       string
	// Report is nil if Error is set.
	Report *pb.DiagnoseResponse
	// Error says why the node has not answered.
	Error string
	// Relay is the endpoint that forwarded the request, because the node did not respond at its own address.
	Relay string
	// DirectError says why its own address did not answer.
	DirectError string
	// WayOut is the remedy for a member that the meta shard knows to be down.
	WayOut string
}

// String returns the id of the node, or its address if it has none.
func (n *Node) String() string {
	if n.ID == 0 {
		return n.Address
	}
	return base.StoreID(n.ID).String()
}

// State is the verdict of a check.
type State string

// The verdicts.
const (
	OK      State = "ok"
	Skipped State = "skipped" // it could not be measured
	Warn    State = "warn"    // the cluster serves, but more slowly or less safely than it could
	Bad     State = "bad"     // requests fail, or are about to, or acknowledged writes can be lost
)

// Result is one check of one node, or of the cluster.
type Result struct {
	Where    string `json:"where"` // a node or "cluster"
	NodeName string `json:"node_name,omitempty"`
	Name     string `json:"name"`
	State    State  `json:"state"`
	Evidence string `json:"evidence"`
	Remedy   string `json:"remedy,omitempty"` // of Warn and Bad
}

func result(s State, remedy, format string, args ...any) Result {
	if s == OK {
		remedy = ""
	}
	return Result{State: s, Remedy: remedy, Evidence: fmt.Sprintf(format, args...)}
}

func grade(warn, bad bool) State {
	switch {
	case bad:
		return Bad
	case warn:
		return Warn
	}
	return OK
}

func unknown() Result { return result(Skipped, "", "the node cannot measure this") }

// check sets one of three functions: report runs for each node with a report, node for every node, and cluster once.
type check struct {
	name    string
	report  func(*Cluster, *Node) Result
	node    func(*Node) Result
	cluster func(*Cluster) []Result
}

// Scripts rely on the names.
var checks = []check{
	{name: "node.answers", node: answers},
	{name: "node.health", report: health},
	{name: "cluster.meta", cluster: meta},
	{name: "cluster.shards", cluster: shards},
	{name: "disk.sync", report: diskSync},
	{name: "disk.space", report: diskSpace},
	{name: "disk.filesystem", report: fileSystem},
	{name: "disk.encryption", report: encryption},
	{name: "clock.offset", report: clockOffset},
	{name: "network.reach", report: reach},
	{name: "network.latency", report: latency},
	{name: "limits.files", report: files},
	{name: "limits.memory", report: memory},
	{name: "limits.cpu", report: cpu},
	{name: "settings.unsafe", report: unsafeSettings},
	{name: "settings.driver", cluster: driverSettings},
	{name: "settings.differ", cluster: differingSettings},
	{name: "settings.names", cluster: duplicateNames},
	{name: "settings.versions", cluster: versions},
}

// Names returns the names of the checks, each GROUP.CHECK, in the order of the results.
func Names() (out []string) {
	for _, k := range checks {
		out = append(out, k.name)
	}
	return out
}

// Explains reports whether a result says why some of the selected results were not measured. A selection must include it, or else
// the disk of a node that is down would pass, and so would the shards of a cluster without a quorum.
func (r Result) Explains(selected []Result) bool {
	switch r.Name {
	case "node.answers":
		return r.State == Bad || r.State == Skipped
	case "cluster.meta":
		return r.State == Bad && slices.ContainsFunc(selected, func(s Result) bool {
			return s.Name == "cluster.shards" || s.Name == "settings.driver"
		})
	}
	return false
}

// Judge runs all checks.
func Judge(c *Cluster) (out []Result) {
	for _, k := range checks {
		add := func(r Result, where, name string) {
			if r.State == "" { // the check does not apply
				return
			}
			r.Name, r.Where, r.NodeName = k.name, where, name
			out = append(out, r)
		}
		if k.cluster != nil {
			for _, r := range k.cluster(c) {
				add(r, "cluster", "")
			}
			continue
		}
		for _, n := range c.Nodes {
			if k.node != nil {
				add(k.node(n), n.String(), n.Name)
			} else if n.Report != nil {
				add(k.report(c, n), n.String(), n.Name)
			}
		}
	}
	return out
}

func answers(n *Node) Result {
	switch {
	case verdict.TLSCause(n.Error) != "":
		return result(grade(true, n.ID != 0), verdict.TLSRemedy, "at %s: %s", n.Address, n.Error)
	case n.Error != "" && n.ID == 0:
		return result(Warn, "start the node, or leave the address out of `--endpoints`", "%s", n.Error)
	case n.Error != "":
		remedy := fmt.Sprintf("start the node, for example with `systemctl start shardd`; if it is permanently lost and the "+
			"others have a quorum, run `shardctl nodes remove %s --dead`", n)
		return result(Bad, cmp.Or(n.WayOut, remedy), "at %s: %s", n.Address, n.Error)
	case verdict.TLSCause(n.DirectError) != "":
		return result(Bad, verdict.TLSRemedy, "only through %s; at %s: %s", n.Relay, n.Address, n.DirectError)
	case n.Relay != "":
		return result(Warn, "clients must reach every node: open the firewall, or give the node another address with `shardd start "+
			"--advertise HOST:PORT`",
			"only through %s: its address %s cannot be reached from here", n.Relay, n.Address)
	}
	return result(OK, "", "at %s", n.Address)
}

func health(_ *Cluster, n *Node) Result {
	if n.ID == 0 {
		return result(Bad, fmt.Sprintf("add the node to your cluster with `shardd start --join ADDR`; only if there is no cluster "+
			"yet, run `shardctl init %s`", n.Address),
			"the node belongs to no cluster")
	}
	var failed, warnings []string
	for _, k := range n.Report.GetChecks() {
		warning, warns := strings.CutPrefix(k.GetDetail(), verdict.WarningPrefix)
		switch {
		case !k.GetOk():
			failed = append(failed, k.GetName()+": "+k.GetDetail())
		case warns:
			warnings = append(warnings, k.GetName()+": "+warning)
		}
	}
	if len(failed) > 0 {
		return result(Bad, "`shardctl health` shows how this affects the shards", "%s", strings.Join(failed, "; "))
	}
	if len(warnings) > 0 {
		return result(Warn, "do what the warning says; `shardctl health` shows it too", "%s", strings.Join(warnings, "; "))
	}
	return result(OK, "", "passes its %d own checks", len(n.Report.GetChecks()))
}

func meta(c *Cluster) []Result {
	if c.MetaError == "" {
		evidence := "the meta shard answers"
		if retired := c.Status.GetRetiredNodes(); len(retired) > 0 { // no warning, because a replacement leaves a sound cluster
			evidence += "; " + verdict.Retired(retired)
		}
		return []Result{result(OK, "", "%s", evidence)}
	}
	if !slices.ContainsFunc(c.Nodes, func(n *Node) bool { return n.ID != 0 }) {
		return []Result{result(Skipped, "", "there is no cluster yet")}
	}
	var silent []string
	for _, n := range c.Nodes {
		if n.ID != 0 && n.Error != "" {
			silent = append(silent, n.String())
		}
	}
	return []Result{result(Bad, verdict.QuorumRemedy(silent), "the meta shard does not answer: %s", c.MetaError)}
}

func shards(c *Cluster) []Result {
	if c.Status == nil {
		return []Result{result(Skipped, "", "the meta shard does not answer")}
	}
	var failed []string
	stopped := false
	remedy := "`shardctl balance status` shows the driver's moves, and `shardctl zones show` shows the rules that set the spread"
	checks := verdict.OfCluster(c.Status)
	for _, k := range checks {
		if !k.OK || k.Warns() {
			failed = append(failed, k.Name+": "+k.Detail)
			stopped = stopped || k.Level() > verdict.Degraded
		}
		if !k.OK { // otherwise there is at most a warning about the spread, and no node is at fault
			remedy = "`shardctl health` names the nodes that cause this"
		}
	}
	if len(failed) == 0 {
		return []Result{result(OK, "", "all %d shards pass the %d checks of the cluster", c.Status.GetShards(), len(checks))}
	}
	return []Result{result(grade(true, stopped), remedy, "%s", strings.Join(failed, "; "))}
}

// micros returns a measurement with three significant digits.
func micros[N uint64 | int64](n N) time.Duration {
	d, unit := time.Duration(n)*time.Microsecond, time.Microsecond
	for d.Abs()/1000 >= unit {
		unit *= 10
	}
	return d.Round(unit)
}
