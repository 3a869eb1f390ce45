package doctor

import (
	"fmt"
	"slices"
	"strings"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/verdict"
)

// Leases use boot time, so a clock offset cannot cause a stale read. An offset misorders process logs, and uses up the
// majority on which TTLs rely. With a large offset, nodes reject new tokens and certificates.
const warnOffset, badOffset = 500 * time.Millisecond, time.Minute

// clockOffset blames a node that disagrees with at least half of the clocks, so that one wrong clock is one finding. Only
// the part of an offset counts that the round trip cannot explain.
func clockOffset(_ *Cluster, n *Node) Result {
	peers := slices.DeleteFunc(slices.Clone(n.Report.GetPeers()), func(p *pb.PeerProbe) bool { return p.ClockOffsetMicros == nil })
	if len(peers) == 0 {
		return result(Skipped, "", "no other clock to compare with")
	}
	certain := func(p *pb.PeerProbe) time.Duration {
		return micros(p.GetClockOffsetMicros()).Abs() - micros(p.GetRoundTripMicros()/2)
	}
	slices.SortStableFunc(peers, func(a, b *pb.PeerProbe) int { return int(certain(a) - certain(b)) })
	p := peers[(len(peers)-1)/2]
	side := "ahead of"
	if p.GetClockOffsetMicros() > 0 {
		side = "behind"
	}
	return result(grade(certain(p) > warnOffset, certain(p) > badOffset),
		"run `timedatectl set-ntp true` on the node's machine; `chronyc makestep` corrects the clock at once", "%s %s n%d, give or take %s",
		micros(p.GetClockOffsetMicros()).Abs(), side, p.GetNodeId(), micros(p.GetRoundTripMicros()/2))
}

// down reports whether a node answers neither the caller nor any other node.
func (c *Cluster) down(id uint64) bool {
	return !slices.ContainsFunc(c.Nodes, func(n *Node) bool {
		return n.ID == id && n.Error == "" ||
			slices.ContainsFunc(n.Report.GetPeers(), func(p *pb.PeerProbe) bool { return p.GetNodeId() == id && answered(p) })
	})
}

// answered reports whether a peer has answered at least on an open connection.
func answered(p *pb.PeerProbe) bool { return p.GetError() == "" || p.GetRoundTripMicros() > 0 }

// reach leaves out the links to a node that is down: that node has its own finding.
func reach(c *Cluster, n *Node) Result {
	var broken []string
	reached, address := 0, ""
	for _, p := range n.Report.GetPeers() {
		if p.GetError() == "" {
			reached++
		} else if !c.down(p.GetNodeId()) {
			address = p.GetAddress()
			broken = append(broken, fmt.Sprintf("n%d at %s (%s)", p.GetNodeId(), address, p.GetError()))
		}
	}
	switch {
	case slices.ContainsFunc(broken, func(why string) bool { return verdict.TLSCause(why) != "" }):
		return result(Bad, verdict.TLSRemedy, "cannot reach %s", strings.Join(broken, ", "))
	case len(broken) > 0:
		return result(Bad, fmt.Sprintf("open the firewall, or correct the other node's --advertise; to test the connection, run "+
			"`shardctl version --endpoints %s` on the machine of %s", address, n), "cannot reach %s", strings.Join(broken, ", "))
	case reached == 0:
		return result(Skipped, "", "no other node is up")
	}
	return result(OK, "", "reaches %d of %d other nodes", reached, len(n.Report.GetPeers()))
}

// latency warns if an election timeout is shorter than ten round trips. With fewer than two, leaders are not stable.
func latency(_ *Cluster, n *Node) Result {
	var worst *pb.PeerProbe
	for _, p := range n.Report.GetPeers() {
		if p.GetRoundTripMicros() > worst.GetRoundTripMicros() {
			worst = p
		}
	}
	if worst == nil {
		return result(Skipped, "", "the node reaches no other node")
	}
	trip, election := micros(worst.GetRoundTripMicros()), n.electionTimeout()
	tick := (2 * trip).Round(time.Millisecond)
	return result(grade(10*trip > election, 2*trip > election),
		fmt.Sprintf("if the nodes are really that far apart, restart one at a time with `shardd start --tick %s --election-ticks 10 "+
			"--lease-support %s`", tick, 8*tick),
		"longest round trip %s, to n%d; election timeout %s", trip, worst.GetNodeId(), election)
}
