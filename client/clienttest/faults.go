package clienttest

import (
	"slices"
	"time"

	"github.com/shardd/shardd/internal/test/memnet"
)

// Partition cuts the given nodes off from the other nodes until Heal is called. The given nodes still reach each other, and
// clients reach all nodes. Connections across the partition stay open but deliver nothing, as when packets are dropped. Several
// partitions can be in effect at once.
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

// Isolate cuts a node off from the other nodes and from clients until Heal is called. The node appears to hang.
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

// LoseAnswers drops the responses to the next n successful writes of Go clients. Each of these writes has been applied. The
// client retries it and gets the original result, and the retry counts as another of the n writes. With client.WithoutSessions
// the caller gets client.ErrAmbiguous instead. The client's connection to the node breaks, which affects the other writes in
// flight on it in the same way. n replaces the count that remains from an earlier call.
func (c *Cluster) LoseAnswers(n int) { c.losses.set(toClient, n) }

// LoseWrites is like LoseAnswers, but drops the next n writes before they reach the node. With client.WithoutSessions these
// writes never happen.
func (c *Cluster) LoseWrites(n int) { c.losses.set(toNode, n) }

// Heal ends all partitions, cuts, latencies and losses. Data that was held up on a connection that is still open is now
// delivered. Heal does not restart nodes.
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
