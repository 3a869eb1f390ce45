package etcdapi

import (
	"context"
	"fmt"
	"net/netip"
	"net/url"
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/port/authz"
)

// choice is what has chosen a keyspace.
type choice uint8

const (
	byPort choice = iota
	byHost
	byGrant
)

// route is the keyspace of one caller that uses one host name. A connection remembers its last route, so most calls find their
// keyspace and their rights with two comparisons.
type route struct {
	caller    *authz.KeyspaceCaller
	authority string

	name     string
	chosen   choice
	rights   access.Verb
	requests prometheus.Counter
	series   *callSeries
}

// routeOf returns the route of a call whose caller is admitted.
func (s *Server) routeOf(c *call, m Member) (_ *route, err error) {
	authority := authorityOf(c)
	if r := c.conn.route.Load(); r != nil && r.caller == c.caller && r.authority == authority {
		return r, nil
	}
	r := &route{caller: c.caller, authority: authority}
	r.name, r.chosen, err = s.choose(c, m, strings.TrimSuffix(hostOf(authority, c.conn), "."))
	if err != nil {
		return nil, err
	}
	r.rights = c.caller.Rights(r.name)
	r.requests, r.series = s.metrics.ofKeyspace(r.name)
	c.conn.route.Store(r)
	return r, nil
}

// choose finds the keyspace of a call. A host name that means a keyspace wins even if the caller has no right to that keyspace.
// Otherwise a client with the wrong credentials would quietly use another one.
//
// The choice by grant depends on the access document, the nodes' names and the certificate. If it used the catalog, creating or
// deleting a keyspace could redirect a client.
func (s *Server) choose(c *call, m Member, host string) (name string, chosen choice, err error) {
	label, _, _ := strings.Cut(host, ".")
	names := s.hostNames(c.conn, m)
	if bound := s.cfg.Port.Keyspace; bound != "" {
		if label != bound && names.kindByNodes(host) == keyspaceHost {
			return "", 0, status.Errorf(codes.NotFound, "the host name begins with %.63q, but this port serves only the keyspace %s: "+
				"leave that label out, or start the node without --etcd-keyspace", label, bound)
		}
		return bound, byPort, nil
	}
	granted, kind := c.caller.OnlyKeyspace(), unknownHost
	if granted != "" && granted != label {
		kind = names.kind(host, granted)
	}
	if kind == plainHost {
		return granted, byGrant, nil
	}
	if base.CheckKeyspaceName(label) == nil {
		known, err := m.Keyspaces.NodeStatus(c, label)
		if err == nil && !known.Known() { // only a quorum can tell that a keyspace does not exist
			_, err = m.Keyspaces.Status(c, label)
		}
		switch status.Code(err) {
		case codes.OK, codes.FailedPrecondition: // it exists, even if it is not active
			return label, byHost, nil
		case codes.NotFound:
		default:
			return "", 0, err
		}
	} else if kind == unknownHost {
		label = ""
	}
	switch {
	case granted == "":
		return "", 0, noKeyspaceError{label}
	case kind == keyspaceHost:
		return "", 0, status.Errorf(codes.NotFound, "the host name begins with %.63q, but no keyspace has that name (see `shardctl "+
			"keyspace list`): create it, or reach the keyspace %s by a host name that begins with %[2]s, by the node's own name or by "+
			"its IP address", label, granted)
	}
	return granted, byGrant, nil
}

// noKeyspaceError means that nothing has chosen a keyspace.
type noKeyspaceError struct {
	label string // the first label of the host name, if it could name a keyspace
}

func (e noKeyspaceError) Error() string {
	why := "the call names no keyspace"
	if e.label != "" {
		why = fmt.Sprintf("the host name begins with %s, but no keyspace has that name (see `shardctl keyspace list`)", e.label)
	}
	return why + ": connect to a host name whose first label is a keyspace, use credentials with a grant for only one keyspace, or " +
		"start the node with --etcd-keyspace NAME"
}

// GRPCStatus returns the status that the client receives.
func (e noKeyspaceError) GRPCStatus() *status.Status { return status.New(codes.NotFound, e.Error()) }

func isNoKeyspace(err error) bool {
	_, is := err.(noKeyspaceError)
	return is
}

// authorityOf returns the host and port that the client has put in its call.
func authorityOf(ctx context.Context) string { return header(ctx, ":authority") }

// hostOf returns the host name of a call in lower case. If the call has only an IP address, the name comes from the TLS handshake.
func hostOf(authority string, c *conn) string {
	host := (&url.URL{Host: authority}).Hostname()
	if host == "" || isIP(host) {
		host = c.ServerName
	}
	return strings.ToLower(host)
}

func isIP(host string) bool {
	_, err := netip.ParseAddr(host)
	return err == nil
}
