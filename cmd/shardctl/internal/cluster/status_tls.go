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

// quietFor is how long a node must see no plaintext connection before status advises to require TLS.
const quietFor = time.Hour

// tlsState returns the TLS modes of the nodes and the next step towards requiring TLS. Both are empty for a cluster without TLS
// that listens only on loopback addresses.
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
		modes += ": anyone who can connect to a node can read and change all data"
		next = "create certificates with `shardctl certs`, then restart the nodes one at a time with them and with tls-mode accept"
	case len(off) > 0 && len(require) > 0:
		modes += ": these nodes cannot connect to each other"
		next = "start " + strings.Join(require, " ") + " with tls-mode accept"
	case len(off) > 0:
		next = "start " + off[0] + " with its certificate and tls-mode accept"
	case len(accept) > 0 && len(plain) > 0:
		next = "configure TLS in all clients (--tls-ca, client.WithTLS): in the last hour, clients connected to " +
			strings.Join(plain, " ") + " without TLS"
	case len(accept) > 0:
		next = "start " + accept[0] + " without tls-mode, so that it requires TLS"
	}
	return modes, next
}
