package cluster

import (
	"cmp"
	"net"
	"strings"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
)

const (
	modeOff     = "off"
	modeAccept  = "accept"
	modeRequire = "require"
)

// quietFor is how long no connection without TLS may have come before nobody seems to need them.
const quietFor = time.Hour

// tlsState says which nodes are in which mode, and what the next step is on the way to TLS everywhere. Both are empty for a
// cluster without TLS that nobody else can reach.
func tlsState(nodes []*sharddv1.NodeInfo) (modes, next string) {
	in := map[string][]string{}
	var plain []string // nodes that still have clients without TLS
	private, all := true, 0
	for _, n := range nodes {
		if render.Removed(n) || !render.Reported(n) {
			continue
		}
		all++
		mode := cmp.Or(n.GetTls().GetMode(), modeOff)
		in[mode] = append(in[mode], render.NodeName(n.GetNodeId()))
		if ms := n.GetTls().GetPlainAgoMs(); ms > 0 && ms < uint64(quietFor.Milliseconds()) {
			plain = append(plain, render.NodeName(n.GetNodeId()))
		}
		host, _, _ := net.SplitHostPort(n.GetAddress())
		ip := net.ParseIP(host)
		private = private && (host == "localhost" || ip != nil && ip.IsLoopback())
	}
	off, accept, require := in[modeOff], in[modeAccept], in[modeRequire]
	if all == 0 || len(off) == all && private {
		return "", ""
	}
	var parts []string
	for _, m := range []string{modeOff, modeAccept, modeRequire} {
		switch len(in[m]) {
		case 0:
		case all:
			parts = append(parts, m+" on all nodes")
		default:
			parts = append(parts, m+" on "+strings.Join(in[m], " "))
		}
	}
	modes = strings.Join(parts, ", ")
	switch {
	case len(off) == all:
		modes += ": whoever reaches a node can read and change everything"
		next = "make certificates (`shardctl certs`), and start one node after the other with them and tls-mode accept"
	case len(off) > 0 && len(require) > 0:
		modes += ": these do not talk to each other"
		next = "start " + strings.Join(require, " ") + " with tls-mode accept"
	case len(off) > 0:
		next = "start " + off[0] + " with its certificate and tls-mode accept"
	case len(accept) > 0 && len(plain) > 0:
		next = "give the clients --tls-ca (client.WithTLS): within the last hour some came to " + strings.Join(plain, " ") + " without TLS"
	case len(accept) > 0:
		next = "start " + accept[0] + " without tls-mode: it takes only TLS then"
	}
	return modes, next
}
