package etcdapi

import (
	"crypto/x509"
	"slices"
	"strings"
)

// A caller with a grant for only one keyspace may use a *plain* host name, which names a machine or a service. A name such as
// events.db1.example.com is not plain, and must never lead to another keyspace than events. Whether that keyspace exists cannot tell
// the two kinds apart, because it may not have been created yet. The names of the nodes and the node's certificate tell instead.

// hostKind says what the first label of a host name means.
type hostKind uint8

const (
	unknownHost  hostKind = iota // nothing tells; the label means a keyspace if one has that name
	plainHost                    // the label is a part of the name of a machine
	keyspaceHost                 // the label means a keyspace, even if there is no such keyspace
)

// hostNames holds what a node knows about its host names.
type hostNames struct {
	nodes       []string          // the hosts of all nodes, in lower case
	certificate *x509.Certificate // that this node has shown to the caller; nil without TLS
}

func (s *Server) hostNames(c *conn, m Member) hostNames {
	h := hostNames{nodes: []string{hostIn(s.cfg.Port.Address), hostIn(s.cfg.Listen), hostIn(m.Address)}, certificate: c.Certificate}
	for _, address := range m.Peers.Addresses() {
		h.nodes = append(h.nodes, hostIn(address))
	}
	h.nodes = slices.DeleteFunc(h.nodes, func(host string) bool { return host == "" || isIP(host) })
	return h
}

// kindByNodes classifies a host name as NODE or LABEL.NODE.
func (h hostNames) kindByNodes(host string) hostKind {
	_, parent, _ := strings.Cut(host, ".")
	// A resolver completes short names, so db1 and db1.example.com count as one name. An exact match comes first.
	resembles := func(name string) bool {
		return slices.ContainsFunc(h.nodes, func(node string) bool {
			return strings.HasPrefix(name, node+".") || strings.HasPrefix(node, name+".")
		})
	}
	switch {
	case slices.Contains(h.nodes, host):
		return plainHost
	case slices.Contains(h.nodes, parent):
		return keyspaceHost
	case resembles(host):
		return plainHost
	case resembles(parent):
		return keyspaceHost
	}
	return unknownHost
}

// kind classifies a host name for a caller who has a grant for only the named keyspace.
func (h hostNames) kind(host, granted string) hostKind {
	if kind := h.kindByNodes(host); kind != unknownHost {
		return kind
	}
	_, parent, _ := strings.Cut(host, ".")
	switch sibling := strings.TrimSuffix(granted+"."+parent, "."); {
	case host == "" || host == "localhost" || h.lists("*."+host):
		return plainHost
	case parent == "localhost" || h.lists(parent) || h.lists(sibling):
		return keyspaceHost
	case h.lists("*."+parent) && !h.lists(host):
		return keyspaceHost
	}
	return unknownHost
}

// lists reports whether the certificate has exactly this name.
func (h hostNames) lists(name string) bool {
	return h.certificate != nil && slices.ContainsFunc(h.certificate.DNSNames, func(own string) bool { return strings.EqualFold(own, name) })
}
