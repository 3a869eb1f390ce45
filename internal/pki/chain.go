package pki

import (
	"bytes"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"
)

// A node that loads its files and Describe both judge a chain with chain.check, so their verdicts cannot differ. crypto/x509 decides
// whether the chain is valid. Its errors rarely say which certificate is at fault, so chain.blame looks for that one.

// Link is one of the certificates on which a process depends.
type Link struct {
	// Name says which certificate it is, as the subject of a sentence.
	Name string
	// CA is false for the process's own certificate.
	CA          bool
	From, Until time.Time
	// Remedy says what to do when the certificate expires.
	Remedy string
}

// trust is the content of the CA file.
type trust struct {
	file       string
	all, valid []*x509.Certificate // valid lacks those that have expired
	pool       *x509.CertPool      // holds valid
}

// parseTrust fails unless the file holds only CAs, of which at least one has not expired.
func parseTrust(file string, text []byte, now time.Time) (*trust, error) {
	all, err := parseCerts(file, text)
	if err != nil {
		return nil, err
	}
	t := &trust{file: file, all: all, pool: x509.NewCertPool()}
	for _, c := range all {
		if !isCA(c) {
			return nil, &FileError{File: file, Cause: "holds the certificate of " + whose(c) + ", which is not a CA",
				Remedy: "name the certificate of the CA that signs the others (ca.crt)"}
		}
		if now.Before(c.NotAfter) {
			t.valid = append(t.valid, c)
			t.pool.AddCert(c)
		}
	}
	if len(t.valid) == 0 {
		last := slices.MaxFunc(all, byExpiry)
		return nil, &FileError{File: file, Cause: fmt.Sprintf("the CA expired on %s (its name is %q)", day(last.NotAfter), nameOf(last)),
			Remedy: howToRenewRoot(last)}
	}
	return t, nil
}

func byExpiry(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }

func nameOf(ca *x509.Certificate) string {
	if ca.Subject.CommonName != "" {
		return ca.Subject.CommonName
	}
	return ca.Subject.String()
}

// chain is a certificate that is to be judged, with the other certificates of its file.
type chain struct {
	*trust
	certFile string
	certs    []*x509.Certificate // the certificate itself is the first
	id       Identity            // whom it names
}

// uses returns what a handshake needs the certificate for. The CAs above it have to allow that too.
func (c chain) uses() []x509.ExtKeyUsage {
	if c.id.Node != 0 {
		return []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
	}
	return []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
}

// check verifies the certificate as a node will. It returns the path to a trusted CA that stays valid longest, with the certificate
// itself first.
func (c chain) check(now time.Time) (path []*x509.Certificate, _ *FileError) {
	for _, use := range c.uses() {
		paths, err := verify(c.pool, c.certs, now, use)
		if err == nil {
			_, err = new(loaded).whoIs(c.certs[0], paths)
		}
		if err != nil {
			return nil, c.blame(err, use, now)
		}
		longest := slices.MaxFunc(paths, byEndOfCAs)
		if path == nil || byEndOfCAs(longest, path) < 0 {
			path = longest
		}
	}
	return path, nil
}

// byEndOfCAs compares two paths by the first of their CAs to expire.
func byEndOfCAs(a, b []*x509.Certificate) int {
	first := func(path []*x509.Certificate) *x509.Certificate {
		return slices.MinFunc(path[min(1, len(path)-1):], byExpiry) // a certificate that is trusted itself has no CA
	}
	return byExpiry(first(a), first(b))
}

// signers returns the certificate and the CAs above it by their signatures alone, as far as the two files have them.
func (c chain) signers() []*x509.Certificate {
	path := c.certs[:1:1]
	for last := path[0]; !slices.ContainsFunc(c.valid, last.Equal); last = path[len(path)-1] {
		found := slices.DeleteFunc(slices.Concat(c.all, c.certs[1:]), func(ca *x509.Certificate) bool {
			return slices.ContainsFunc(path, ca.Equal) || !bytes.Equal(ca.RawSubject, last.RawIssuer) ||
				ca.CheckSignature(last.SignatureAlgorithm, last.RawTBSCertificate, last.Signature) != nil
		})
		if len(found) == 0 {
			break
		}
		path = append(path, slices.MaxFunc(found, byExpiry))
	}
	return path
}

// expiredCA returns the error for the highest CA above the certificate that has expired, or nil if none has.
func (c chain) expiredCA(now time.Time) *FileError {
	for _, ca := range slices.Backward(c.signers()[1:]) {
		if !now.Before(ca.NotAfter) {
			return c.fault(ca, "expired on "+day(ca.NotAfter), c.howToRenew(ca))
		}
	}
	return nil
}

// blame returns the error for a chain that has failed to verify for a use.
func (c chain) blame(err error, use x509.ExtKeyUsage, now time.Time) *FileError {
	if expired := c.expiredCA(now); expired != nil {
		return expired
	}
	const another = "have your PKI issue that CA again, or have the certificate signed by another CA"
	invalid, _ := errors.AsType[x509.CertificateInvalidError](err)
	wrongUse := invalid.Cert != nil && invalid.Reason == x509.IncompatibleUsage
	allows := func(cert *x509.Certificate) bool {
		_, server, client := usesOf(cert)
		return use == x509.ExtKeyUsageServerAuth && server || use == x509.ExtKeyUsageClientAuth && client
	}
	path, needed := c.signers(), "clientAuth"
	if c.id.Node != 0 {
		needed = "serverAuth and clientAuth"
	}
	if wrongUse && !allows(path[0]) {
		cause := "the certificate must be valid for client authentication"
		if c.id.Node != 0 {
			cause = "a node's certificate must be valid for both server and client authentication"
		}
		return &FileError{File: c.certFile, Cause: cause, Remedy: "issue it with the extended key usages " + needed, Err: err}
	}
	for below, ca := range path[1:] {
		switch uses, _, _ := usesOf(ca); {
		case now.Before(ca.NotBefore):
			return c.fault(ca, "is valid only from "+day(ca.NotBefore)+" on", "is the clock of this machine right?")
		case !isCA(ca):
			return c.fault(ca, "may not sign certificates", another)
		case ca.BasicConstraintsValid && ca.MaxPathLen >= 0 && below > ca.MaxPathLen:
			return c.fault(ca, fmt.Sprintf("allows %d intermediate CAs below it, but the chain has %d", ca.MaxPathLen, below), another)
		case wrongUse && !allows(ca):
			return c.fault(ca, "has an incompatible key usage: it allows "+uses+", but the certificates below it need "+needed, another)
		case invalid.Reason == x509.CANotAuthorizedForThisName && constrainsNames(ca):
			return c.fault(ca, "has name constraints that the certificate breaks: "+invalid.Detail, another)
		}
	}
	failure := &FileError{File: c.certFile, Cause: "no node will accept it with the CA in " + c.file + ": " + err.Error(),
		Remedy: "have it signed by that CA, or use the CA that signed it", Err: err}
	if top := path[len(path)-1]; !slices.ContainsFunc(c.valid, top.Equal) {
		failure.Cause += fmt.Sprintf(" (%q is signed by %q, which is not a trusted CA)", nameOf(top), top.Issuer)
		failure.Remedy += "; if that is an intermediate CA, append its certificate to " + c.certFile
	}
	return failure
}

func constrainsNames(ca *x509.Certificate) bool {
	return len(ca.PermittedIPRanges)+len(ca.ExcludedIPRanges) > 0 || len(slices.Concat(ca.PermittedDNSDomains, ca.ExcludedDNSDomains,
		ca.PermittedURIDomains, ca.ExcludedURIDomains, ca.PermittedEmailAddresses, ca.ExcludedEmailAddresses)) > 0
}

// locate returns the name of a CA above the certificate, and the file that holds it.
func (c chain) locate(ca *x509.Certificate) (name, file string) {
	if slices.ContainsFunc(c.all, ca.Equal) {
		return fmt.Sprintf("the CA %q", nameOf(ca)), c.file
	}
	return fmt.Sprintf("the intermediate CA %q", nameOf(ca)), c.certFile
}

func (c chain) fault(ca *x509.Certificate, what, remedy string) *FileError {
	name, file := c.locate(ca)
	return &FileError{File: file, Cause: name + " " + what, Remedy: remedy}
}

// links describes a path that check has returned.
func (c chain) links(path []*x509.Certificate) []Link {
	out := []Link{{Name: "the certificate of " + c.id.String(), From: path[0].NotBefore, Until: path[0].NotAfter, Remedy: howToRenew(c.id)}}
	for _, ca := range path[1:] {
		name, file := c.locate(ca)
		out = append(out, Link{Name: name + " in " + file, CA: true, From: ca.NotBefore, Until: ca.NotAfter, Remedy: c.howToRenew(ca)})
	}
	return out
}

// howToRenew says what helps when a CA above the certificate expires.
func (c chain) howToRenew(ca *x509.Certificate) string {
	if !slices.ContainsFunc(c.all, ca.Equal) {
		return howToRenewIntermediate(c.certFile)
	}
	replaces := func(other *x509.Certificate) bool {
		return bytes.Equal(other.RawSubject, ca.RawSubject) && other.NotAfter.After(ca.NotAfter)
	}
	if slices.ContainsFunc(c.valid, replaces) {
		return c.file + " already holds its successor. Once all nodes and clients have that file, have the new CA sign the certificate: " +
			howToRenew(c.id)
	}
	return howToRenewRoot(ca)
}

func howToRenewIntermediate(file string) string {
	return "have your PKI renew that CA, and put its new certificate into " + file + ". If its key changes, also have it issue the " +
		"certificate below it again"
}

// howToRenewRoot says how to replace a trusted CA.
func howToRenewRoot(ca *x509.Certificate) string {
	first := "get a new certificate of that CA from your PKI"
	if id, err := IdentityOf(ca); err == nil && !id.Cluster.IsZero() {
		first = "run `shardctl certs ca --renew` if shardctl created that CA"
	}
	return first + ", add the new CA to the CA file of all nodes and clients, and only then renew the certificates below it " +
		"(docs/howto/secure.md#renew)"
}
