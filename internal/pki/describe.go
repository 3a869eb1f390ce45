package pki

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// Description explains a certificate or a private key to its owner.
type Description struct {
	File     string
	Identity Identity
	CA       bool
	Key      bool      // a private key: of the rest only Fields, Problems and File are set
	From     time.Time // from when and until when it is valid
	Until    time.Time
	Serial   string
	Fields   []Field
	Problems []string // for which somebody will refuse it
	Notes    []string // that are worth knowing
}

// Field is one of a certificate's fields, and what Shardd makes of it.
type Field struct {
	Name   string
	Value  string
	Counts bool
	Why    string
}

// soon is how long before its end a certificate is worth a note.
const soon = 30 * 24 * time.Hour

// Describe explains each certificate of a file, or its private key. With the file of a CA it says whether that has signed
// them. A key beside the certificate, with the same name and .key, is looked at too.
func Describe(file, ca string, now time.Time) ([]Description, error) {
	text, err := readFile(file)
	if err != nil {
		return nil, err
	}
	certs, err := parseCerts(file, text)
	if err != nil {
		if k, kerr := parseKey(file, text); kerr == nil {
			return []Description{describeKey(file, k)}, nil
		}
		return nil, err
	}
	var trusted *trust
	if ca != "" {
		b, err := readFile(ca)
		if err != nil {
			return nil, err
		}
		if trusted, err = parseTrust(ca, b, now); err != nil {
			return nil, err
		}
	}
	first := slices.IndexFunc(certs, isLeaf) // -1: the file has only CAs
	out := make([]Description, len(certs))
	for i, c := range certs {
		d := &out[i]
		*d = describe(c)
		d.File = file
		switch {
		case isLeaf(c):
			d.checkChain(chain{trusted, file, slices.Concat(certs[i:], certs[:i]), d.Identity}, now)
		case first < 0:
			d.checkTime(howToRenewRoot(c), now)
		default:
			d.checkTime(howToRenewIntermediate(file), now)
			if trusted != nil { // the chain has been judged as a whole, and may not need this CA
				d.Problems, d.Notes = nil, append(d.Notes, d.Problems...)
			}
		}
	}
	out[max(first, 0)].checkKey(certs)
	return out, nil
}

// isLeaf reports whether a process may present a certificate as its own. A node does not mind if its certificate is also a CA.
func isLeaf(c *x509.Certificate) bool {
	id, _ := IdentityOf(c) // a bad identity names no node
	return !isCA(c) || id.Node != 0
}

func describe(c *x509.Certificate) Description {
	d := Description{CA: isCA(c), From: c.NotBefore, Until: c.NotAfter, Serial: Serial(c)}
	var err error
	if d.Identity, err = IdentityOf(c); err != nil {
		d.Problems = append(d.Problems, err.Error())
	}
	add := func(name, value string, counts bool, why string) {
		if value != "" {
			d.Fields = append(d.Fields, Field{name, value, counts, why})
		}
	}
	uris := ownURIs(c)
	add("URI", strings.Join(uris, " "), true, "identifies the owner")
	switch {
	case len(uris) > 0:
		add("common name", c.Subject.CommonName, false, "ignored: the URI identifies the owner")
	case d.CA:
		add("common name", c.Subject.CommonName, false, "ignored: a CA is identified by its key")
	default:
		add("common name", c.Subject.CommonName, true, "names the principal, because there is no "+scheme+":// URI")
	}
	add("valid", day(c.NotBefore)+" to "+day(c.NotAfter), true, "checked at each connection")
	if d.CA {
		add("basic constraints", "CA", true, "may sign other certificates")
	} else {
		uses, server, client := usesOf(c)
		add("extended key usage", uses, true, "a node needs serverAuth and clientAuth; a principal needs clientAuth")
		if !client || d.Identity.Node != 0 && !server {
			d.Problems = append(d.Problems, "the extended key usage is missing a required value: "+uses)
		}
	}
	add("hosts", strings.Join(HostsOf(c), " "), false, "for browsers and curl, not for nodes and clients")
	if !d.CA {
		add("signed by", c.Issuer.String(), true, "must be a CA that the other side trusts")
		add("serial number", d.Serial, false, "list it in the access document to revoke the certificate")
	}
	add("key", keyKind(c.PublicKey), false, "any type that TLS 1.3 supports")
	if why := unfitForTLS(c.PublicKey); why != "" && !d.CA {
		d.Problems = append(d.Problems, why)
	}
	return d
}

// checkTime looks at the period in which the certificate is valid. remedy says how to renew it.
func (d *Description) checkTime(remedy string, now time.Time) {
	switch left := d.Until.Sub(now); {
	case left < 0:
		d.Problems = append(d.Problems, "it expired on "+day(d.Until)+"; "+remedy)
	case now.Before(d.From):
		d.Problems = append(d.Problems, "it is valid only from "+day(d.From)+" on; is the clock of this machine right?")
	case left < soon:
		d.Notes = append(d.Notes, "it expires soon; "+remedy)
	}
}

func howToRenew(id Identity) string {
	what := "ca"
	switch {
	case id.Pod != "":
		return "have the issuer of the pod's certificates renew it"
	case id.Node != 0:
		what = fmt.Sprintf("node %d", id.Node)
	case id.Principal != "":
		what = "client NAME"
	}
	return "`shardctl certs " + what + " --renew` renews it, if shardctl created it"
}

// HostsOf returns the host names and addresses of a certificate.
func HostsOf(c *x509.Certificate) []string {
	hosts := append([]string{}, c.DNSNames...)
	for _, ip := range c.IPAddresses {
		hosts = append(hosts, ip.String())
	}
	return hosts
}

// usesOf returns the extended key usages in words, and what they allow.
func usesOf(c *x509.Certificate) (text string, server, client bool) {
	if len(c.ExtKeyUsage)+len(c.UnknownExtKeyUsage) == 0 {
		return "not limited", true, true
	}
	var words []string
	for _, u := range c.ExtKeyUsage {
		switch u {
		case x509.ExtKeyUsageAny:
			server, client = true, true
			words = append(words, "any")
		case x509.ExtKeyUsageServerAuth:
			server = true
			words = append(words, "serverAuth")
		case x509.ExtKeyUsageClientAuth:
			client = true
			words = append(words, "clientAuth")
		}
	}
	if n := len(c.ExtKeyUsage) + len(c.UnknownExtKeyUsage) - len(words); n > 0 {
		words = append(words, fmt.Sprintf("%d others", n))
	}
	return strings.Join(words, " "), server, client
}

// checkChain says whether a node accepts a certificate, and until when. c.trust is nil if no CA file is given.
func (d *Description) checkChain(c chain, now time.Time) {
	remedy := howToRenew(d.Identity)
	switch {
	case c.trust == nil:
		d.Notes = append(d.Notes, "the signature was not checked against the cluster's CA, because no CA file was given")
	case now.After(d.Until):
		if err := c.expiredCA(now); err != nil {
			remedy = err.Error()
		}
	case now.Before(d.From) || len(d.Problems) > 0: // the reason for a rejection is known
	default:
		path, err := c.check(now)
		if err != nil {
			d.Problems = append(d.Problems, fmt.Sprintf("nodes and clients that trust %s will reject it: %v", c.file, err))
			break
		}
		// Of certificates that expire together, the highest has to be renewed first.
		links := c.links(path)
		slices.Reverse(links)
		if first := slices.MinFunc(links, func(a, b Link) int { return a.Until.Compare(b.Until) }); first.CA {
			d.Notes = append(d.Notes, fmt.Sprintf("it is accepted only until %s, when a CA in its chain expires: %s; %s",
				day(first.Until), first.Name, first.Remedy))
			return
		}
	}
	d.checkTime(remedy, now)
}

// checkKey looks at the private key beside the certificate, if there is one.
func (d *Description) checkKey(certs []*x509.Certificate) {
	name := strings.TrimSuffix(d.File, filepath.Ext(d.File)) + ".key"
	if _, err := os.Stat(name); name == d.File || errors.Is(err, os.ErrNotExist) {
		return
	}
	k, err := readKey(name)
	if err == nil {
		_, err = Files{Cert: d.File, Key: name}.pair(certs, k)
	}
	if err != nil {
		d.Problems = append(d.Problems, err.Error())
		return
	}
	if readable(name) {
		d.Problems = append(d.Problems, open(name))
	}
}

func open(name string) string {
	return fmt.Sprintf("every user on this machine can read the private key; run `chmod 600 %s`", name)
}

func describeKey(file string, k crypto.Signer) Description {
	d := Description{File: file, Key: true, Fields: []Field{{"private key", keyKind(k.Public()), true,
		"only its owner should be able to read it"}}}
	if readable(file) {
		d.Problems = append(d.Problems, open(file))
	}
	return d
}

func keyKind(k crypto.PublicKey) string {
	switch k := k.(type) {
	case *ecdsa.PublicKey:
		return "ECDSA " + k.Curve.Params().Name
	case *rsa.PublicKey:
		return fmt.Sprintf("RSA %d", k.N.BitLen())
	case ed25519.PublicKey:
		return "Ed25519"
	}
	return "unknown"
}
