package pki

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/url"
	"os"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// loaded is what one reading of the files has given.
type loaded struct {
	cert    *tls.Certificate // nil: none
	id      Identity
	cluster base.ClusterID // that others have to be of; zero: the files do not say
	pool    *x509.CertPool
	expires time.Time
	links   []Link // of a node only
}

// read returns what is in the files. What is no plain file, such as a pipe, can be read only once: last has it.
func (f Files) read(last [3][]byte) (texts [3][]byte, err error) {
	for i, name := range []string{f.CA, f.Cert, f.Key} {
		if name == "" {
			continue
		}
		if last[i] != nil {
			if st, err := os.Stat(name); err == nil && !st.Mode().IsRegular() && !st.IsDir() {
				texts[i] = last[i]
				continue
			}
		}
		if texts[i], err = readFile(name); err != nil {
			return texts, err
		}
	}
	return texts, nil
}

// parse judges what read has returned.
func (f Files) parse(texts [3][]byte, o Options) (*loaded, error) {
	switch {
	case f.CA == "":
		return nil, errors.New("no CA file is given: it is needed to verify certificates")
	case (f.Cert == "") != (f.Key == ""):
		return nil, errors.New("a certificate and its private key must be given together, but only one of the two files is given")
	case o.Node && f.Cert == "":
		return nil, errors.New("no certificate is given: a node needs one; create it with `shardctl certs node`")
	}
	now := o.Now()
	trusted, err := parseTrust(f.CA, texts[0], now)
	if err != nil {
		return nil, err
	}
	l := &loaded{pool: trusted.pool, cluster: clusterOf(trusted.valid), expires: slices.MaxFunc(trusted.valid, byExpiry).NotAfter}
	if f.Cert == "" {
		l.id.Cluster = l.cluster
		return l, nil
	}
	certs, key, err := f.parsePair(texts)
	if err != nil {
		return nil, err
	}
	leaf := certs[0]
	if why := unfitForTLS(leaf.PublicKey); why != "" {
		return nil, &FileError{File: f.Cert, Cause: why, Remedy: "issue the certificate with an ECDSA P-256 key, an Ed25519 key, " +
			"or an RSA key of at least 2048 bits"}
	}
	if l.id, err = f.owner(leaf, o.Node); err != nil {
		return nil, err
	}
	if !l.id.Cluster.IsZero() {
		l.cluster = l.id.Cluster
	}
	own := chain{trusted, f.Cert, certs, l.id}
	switch {
	case now.After(leaf.NotAfter):
		if err := own.expiredCA(now); err != nil { // it has to be renewed first
			return nil, err
		}
		return nil, f.expired(leaf, l.id)
	case now.Before(leaf.NotBefore):
		return nil, &FileError{File: f.Cert, Cause: "the certificate of " + l.id.String() + " is valid only from " +
			day(leaf.NotBefore) + " on", Remedy: "is the clock of this machine right?"}
	}
	l.expires = leaf.NotAfter
	if o.Node {
		path, err := own.check(now)
		if err != nil {
			return nil, err
		}
		l.expires, l.links = slices.MinFunc(path, byExpiry).NotAfter, own.links(path)
	}
	l.cert = &tls.Certificate{PrivateKey: key, Leaf: leaf}
	for _, c := range certs {
		l.cert.Certificate = append(l.cert.Certificate, c.Raw)
	}
	return l, nil
}

// isCA reports whether crypto/x509 lets a certificate sign others. Those of version 1 cannot say it, and are CAs if they
// have signed themselves.
func isCA(c *x509.Certificate) bool {
	if c.Version < 3 {
		return string(c.RawIssuer) == string(c.RawSubject)
	}
	return c.BasicConstraintsValid && c.IsCA && (c.KeyUsage == 0 || c.KeyUsage&x509.KeyUsageCertSign != 0)
}

// clusterOf returns the cluster of the CAs, zero if they name none or several.
func clusterOf(cas []*x509.Certificate) (one base.ClusterID) {
	for _, c := range cas {
		id, err := IdentityOf(c)
		if err != nil || id.Cluster.IsZero() || !one.IsZero() && id.Cluster != one {
			return base.ClusterID{}
		}
		one = id.Cluster
	}
	return one
}

// parsePair returns the private key and the certificates, with the key's own certificate first.
func (f Files) parsePair(texts [3][]byte) ([]*x509.Certificate, crypto.Signer, error) {
	certs, err := parseCerts(f.Cert, texts[1])
	if err != nil {
		return nil, nil, err
	}
	key, err := parseKey(f.Key, texts[2])
	if err != nil {
		return nil, nil, err
	}
	certs, err = f.pair(certs, key)
	return certs, key, err
}

// pair returns the certificates with that of the key in front, where TLS wants it.
func (f Files) pair(certs []*x509.Certificate, key crypto.Signer) ([]*x509.Certificate, error) {
	public, ok := key.Public().(interface{ Equal(crypto.PublicKey) bool })
	i := slices.IndexFunc(certs, func(c *x509.Certificate) bool { return ok && public.Equal(c.PublicKey) })
	if i < 0 {
		return nil, &FileError{File: f.Key, Cause: "the private key does not match the certificate in " + f.Cert,
			Remedy: "use a certificate and key that belong together, or create a new pair with `shardctl certs`"}
	}
	return slices.Concat(certs[i:i+1], certs[:i], certs[i+1:]), nil
}

// owner returns whom the process's own certificate names.
func (f Files) owner(leaf *x509.Certificate, node bool) (Identity, error) {
	id, err := IdentityOf(leaf)
	switch {
	case err != nil:
		return id, &FileError{File: f.Cert, Cause: err.Error(), Err: err,
			Remedy: "`shardctl certs show " + f.Cert + "` says what a certificate needs"}
	case node && id.Node == 0:
		return id, &FileError{File: f.Cert, Cause: "is the certificate of " + whose(leaf) + ", not of a node",
			Remedy: "create a node certificate with `shardctl certs node`"}
	case id.Node == 0 && id.Principal == "":
		return id, &FileError{File: f.Cert, Cause: "is a CA certificate, which can only sign other certificates",
			Remedy: "create a certificate for a user or program with `shardctl certs client`"}
	}
	return id, nil
}

func (f Files) expired(leaf *x509.Certificate, id Identity) error {
	return &FileError{File: f.Cert, Cause: "the certificate of " + id.String() + " expired on " + day(leaf.NotAfter),
		Remedy: howToRenew(id)}
}

// unfitForTLS says why no handshake can be signed with a key, "" if one can. Such a key is valid in a certificate.
func unfitForTLS(key crypto.PublicKey) string {
	unfit := false
	switch k := key.(type) {
	case *ecdsa.PublicKey:
		unfit = k.Curve.Params().BitSize < 256
	case *rsa.PublicKey:
		unfit = k.N.BitLen() < 1024
	}
	if !unfit {
		return ""
	}
	return "TLS 1.3 cannot use a key of type " + keyKind(key)
}

func verify(roots *x509.CertPool, certs []*x509.Certificate, now time.Time, use x509.ExtKeyUsage) ([][]*x509.Certificate, error) {
	between := x509.NewCertPool()
	for _, c := range certs[1:] {
		between.AddCert(c)
	}
	return certs[0].Verify(x509.VerifyOptions{Roots: roots, Intermediates: between, CurrentTime: now,
		KeyUsages: []x509.ExtKeyUsage{use}})
}

// whoIs returns whom a verified certificate names, and refuses one of another cluster, or one that the CA of another
// cluster has signed.
func (l *loaded) whoIs(leaf *x509.Certificate, chains [][]*x509.Certificate) (Identity, error) {
	id, err := IdentityOf(leaf)
	switch {
	case err != nil:
		return id, err
	case id.Node == 0 && id.Principal == "":
		return id, errors.New("the certificate is a CA certificate, which can only sign other certificates")
	case id.Cluster.IsZero():
		return id, nil
	case !l.cluster.IsZero() && id.Cluster != l.cluster:
		return id, fmt.Errorf("the certificate belongs to %s in cluster %s, not in %s", id, id.Cluster, l.cluster)
	}
	foreign := func(ca *x509.Certificate) bool {
		return slices.ContainsFunc(ca.URIs, func(u *url.URL) bool {
			of, err := ParseURI(u.String())
			return u.Scheme == scheme && (err != nil || of.Cluster != id.Cluster)
		})
	}
	for _, chain := range chains {
		if !slices.ContainsFunc(chain[1:], foreign) {
			return id, nil
		}
	}
	return id, fmt.Errorf("the certificate belongs to %s in cluster %s, but was signed by the CA of another cluster", id, id.Cluster)
}

// verifyNode checks who answers a call.
func (l *loaded) verifyNode(certs []*x509.Certificate, now time.Time) error {
	if len(certs) == 0 {
		return errors.New("the server presented no certificate")
	}
	chains, err := verify(l.pool, certs, now, x509.ExtKeyUsageServerAuth)
	if err != nil {
		return &tls.CertificateVerificationError{UnverifiedCertificates: certs, Err: err}
	}
	id, err := l.whoIs(certs[0], chains)
	if err == nil && id.Node == 0 {
		err = fmt.Errorf("the server presented the certificate of %s, which is not a node", id)
	}
	return err
}

// whose names the owner of any certificate, for errors.
func whose(c *x509.Certificate) string {
	if id, err := IdentityOf(c); err == nil && id != (Identity{}) {
		return id.String()
	}
	if s := c.Subject.String(); s != "" {
		return s
	}
	return "nobody"
}

func day(t time.Time) string { return t.UTC().Format("2006-01-02 15:04 UTC") }

// readable reports whether everybody on the machine can read a file.
func readable(name string) bool {
	st, err := os.Stat(name)
	return err == nil && st.Mode().IsRegular() && st.Mode().Perm()&0o004 != 0
}
