package pki

import (
	"crypto/x509"
	"errors"
	"fmt"
	"net/url"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/shardd/shardd/internal/base"
)

const scheme = "shardd"

// Identity is whom a certificate names: a node, a principal, or, with neither, the CA of a cluster.
type Identity struct {
	// Cluster is zero for a principal of a PKI that knows no clusters.
	Cluster   base.ClusterID
	Node      base.StoreID // 0: no node; with Pod, the first of its ids
	Principal string       // a person or a program; empty: none
	Pod       string       // the pod of a StatefulSet, whichever node runs in it (see PodIDStep); empty: none
}

// String returns the form for logs and errors. The word in front keeps a principal that is called n3 from passing for
// the node.
func (id Identity) String() string {
	switch {
	case id.Pod != "":
		return "pod " + id.Pod
	case id.Node != 0:
		return "node " + id.Node.String()
	case id.Principal != "":
		return "principal " + id.Principal
	case id.Cluster.IsZero():
		return "nobody"
	}
	return "CA of cluster " + id.Cluster.String()
}

// URI returns the name that a certificate carries, nil if there is none for want of a cluster.
func (id Identity) URI() *url.URL {
	if id.Cluster.IsZero() {
		return nil
	}
	u := &url.URL{Scheme: scheme, Host: id.Cluster.String()}
	switch {
	case id.Pod != "":
		u.Path = "/pod/" + id.Pod
	case id.Node != 0:
		u.Path = "/node/" + strconv.FormatUint(uint64(id.Node), 10)
	case id.Principal != "":
		u.Path, u.RawPath = "/principal/"+id.Principal, "/principal/"+url.PathEscape(id.Principal)
	}
	return u
}

// ParseURI reads what URI returns. It takes no second spelling of a node's number or a cluster's id, so that two
// certificates for the same node look the same.
func ParseURI(s string) (Identity, error) {
	var id Identity
	u, err := url.Parse(s)
	if err != nil || u.Scheme != scheme {
		return id, fmt.Errorf("%q is not a %s:// URI", s, scheme)
	}
	bad := func(why string) (Identity, error) { return Identity{}, fmt.Errorf("URI %q: %s", s, why) }
	if u.User != nil || u.RawQuery != "" || u.ForceQuery || strings.Contains(s, "#") {
		return bad("want no user, query or fragment")
	}
	var ok bool
	if id.Cluster, ok = base.ParseClusterID(u.Host); !ok || id.Cluster.String() != u.Host {
		return bad("want the cluster's id, 32 hex digits in lower case, after " + scheme + "://")
	}
	if u.EscapedPath() == "" {
		return id, nil
	}
	parts := strings.Split(u.EscapedPath(), "/")
	if len(parts) != 3 {
		return bad("want /node/NUMBER or /principal/NAME after the cluster's id, or /pod/NAME")
	}
	switch kind, name := parts[1], parts[2]; kind {
	case "node":
		n, err := strconv.ParseUint(name, 10, 64)
		if err != nil || n == 0 || strconv.FormatUint(n, 10) != name {
			return bad("the node id must be a number of at least 1")
		}
		id.Node = base.StoreID(n)
	case "pod":
		if id, err = PodIdentity(id.Cluster, name); err != nil {
			return bad(err.Error())
		}
	case "principal":
		if id.Principal, err = url.PathUnescape(name); err != nil {
			return bad("the principal's name is not correctly escaped for a URI")
		}
		if err := CheckPrincipal(id.Principal); err != nil {
			return bad(err.Error())
		}
	default:
		return bad("want /node/NUMBER or /principal/NAME after the cluster's id, or /pod/NAME")
	}
	return id, nil
}

// maxPrincipal is what X.509 allows in a common name.
const maxPrincipal = 64

// CheckPrincipal says what is wrong with a principal's name: it is 1 to 64 printable characters without a blank at either
// end, so that a name in a log or a document is the name, and nothing that only looks like it.
func CheckPrincipal(name string) error {
	switch n := utf8.RuneCountInString(name); {
	case IsSecret(name):
		return errors.New("the name of a principal must not be a token or a private key")
	case n == 0:
		return errors.New("the principal's name is empty")
	case n > maxPrincipal:
		return fmt.Errorf("the principal's name has %d characters, but the limit is %d", n, maxPrincipal)
	case !utf8.ValidString(name) || strings.ContainsFunc(name, func(r rune) bool { return !unicode.IsPrint(r) }):
		return fmt.Errorf("the principal's name %q has characters that cannot be printed", name)
	case strings.TrimSpace(name) != name:
		return fmt.Errorf("the principal's name %q begins or ends with a space", name)
	}
	return nil
}

// ownURIs returns the shardd:// URIs of a certificate.
func ownURIs(c *x509.Certificate) (found []string) {
	for _, u := range c.URIs {
		if u.Scheme == scheme {
			found = append(found, u.String())
		}
	}
	return found
}

// ErrNameless means that a certificate names nobody.
var ErrNameless = errors.New("the certificate has no identity: it has no " + scheme + ":// URI and no common name")

// IdentityOf returns whom a certificate names. It does not verify the certificate.
func IdentityOf(c *x509.Certificate) (Identity, error) {
	found := ownURIs(c)
	switch {
	case len(found) > 1:
		return Identity{}, fmt.Errorf("the certificate has %d %s:// URIs, want one: %s", len(found), scheme,
			strings.Join(found, ", "))
	case len(found) == 1:
		return ParseURI(found[0])
	case c.IsCA:
		return Identity{}, nil
	case c.Subject.CommonName == "":
		return Identity{}, ErrNameless
	}
	if err := CheckPrincipal(c.Subject.CommonName); err != nil {
		return Identity{}, fmt.Errorf("common name of the certificate: %w", err)
	}
	return Identity{Principal: c.Subject.CommonName}, nil
}

// Serial returns a certificate's serial number as `shardctl certs show` prints it and an access document revokes it.
func Serial(c *x509.Certificate) string { return c.SerialNumber.Text(16) }
