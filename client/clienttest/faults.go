package clienttest

import (
	"slices"
	"time"

	"github.com/shardd/shardd/internal/memnet"
)

// Partition cuts the given nodes off from the other nodes, until Heal. They still reach each other, and clients reach all
// nodes. Connections across the cut stay open and carry nothing, as when packets are dropped. Partitions add up.
func (c *Cluster) Partition(nodes ...*Node) {
	for _, a := range nodes {
		for _, b := range c.nodes {
			if !slices.Contains(nodes, b) {
				c.CutOneWay(a, b)
				c.CutOneWay(b, a)
			}
		}
	}
}

// CutOneWay drops the packets from one node to another, until Heal. Packets in the other direction still arrive on the
// connections that are open. Neither node can open a new connection to the other, because a handshake needs both directions.
func (c *Cluster) CutOneWay(from, to *Node) {
	c.machines.Net.ChangeLink(from.machine.Host, to.machine.Host, cut)
}

func cut(l *memnet.Link) { l.Cut = true }

// Isolate cuts a node off from the other nodes and from clients, until Heal. To them it is like a machine that hangs.
func (c *Cluster) Isolate(n *Node) {
	c.Partition(n)
	c.changeClientLinks(cut, n)
}

// SetLatency delays everything between clients and nodes by d in each direction.
func (c *Cluster) SetLatency(d time.Duration) {
	c.changeClientLinks(func(l *memnet.Link) { l.Latency = max(d, 0) }, c.nodes...)
}

// SetPeerLatency delays everything between nodes by d in each direction. The election timeout is 1 s in virtual time and
// 400 ms on the real clock. Round trips near that leave shards without leaders; WithNodeConfig can raise Settings.Tick and
// Settings.LeaseSupport.
func (c *Cluster) SetPeerLatency(d time.Duration) {
	c.changePeerLinks(func(l *memnet.Link) { l.Latency = max(d, 0) })
}

// SetPacketLoss loses each packet between clients and nodes with probability p, from 0 to 1. As with TCP, a lost packet is
// sent again, so the loss shows as a stall of its connection. The first loss of a packet costs 200 ms and each further one
// twice as much. The seventh attempt always arrives.
func (c *Cluster) SetPacketLoss(p float64) {
	c.changeClientLinks(func(l *memnet.Link) { l.Loss = p }, c.nodes...)
}

// SetPeerPacketLoss is SetPacketLoss for the packets between nodes.
func (c *Cluster) SetPeerPacketLoss(p float64) {
	c.changePeerLinks(func(l *memnet.Link) { l.Loss = p })
}

// LoseAnswers loses the answers to the next n writes of Go clients that succeed. Each of them has happened. Its client sends
// it again, which counts as another write, and gets the first result; with client.WithoutSessions the caller gets
// client.ErrAmbiguous. The client's connection to the node breaks, so the same holds for other writes in flight on it.
// n replaces what is left of an earlier call.
func (c *Cluster) LoseAnswers(n int) { c.losses.set(toClient, n) }

// LoseWrites is LoseAnswers for the other direction: the next n writes are lost on their way to the node. With
// client.WithoutSessions they never happen.
func (c *Cluster) LoseWrites(n int) { c.losses.set(toNode, n) }

// Heal ends all partitions, cuts, latencies and losses. What waited behind a cut on a connection that is still open arrives
// now. Heal starts no node.
func (c *Cluster) Heal() {
	c.LoseAnswers(0)
	c.LoseWrites(0)
	c.machines.Net.Heal()
}

// changeClientLinks changes both directions between the clients and the given nodes.
func (c *Cluster) changeClientLinks(change func(*memnet.Link), nodes ...*Node) {
	for _, n := range nodes {
		c.machines.Net.ChangeLink(c.machines.Clients, n.machine.Host, change)
		c.machines.Net.ChangeLink(n.machine.Host, c.machines.Clients, change)
	}
}

// changePeerLinks changes the links from each node to each other node.
func (c *Cluster) changePeerLinks(change func(*memnet.Link)) {
	for _, from := range c.nodes {
		for _, to := range c.nodes {
			if from != to {
				c.machines.Net.ChangeLink(from.machine.Host, to.machine.Host, change)
			}
		}
	}
}
