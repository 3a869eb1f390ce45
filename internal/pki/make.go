package pki

import (
	"cmp"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// Lifetimes that suit most clusters.
const (
	CATTL      = 10 * DefaultTTL
	DefaultTTL = 365 * 24 * time.Hour
)

// early is how much a new certificate is dated back, for machines whose clocks are behind.
const early = time.Hour

// Request says what a certificate is to be.
type Request struct {
	Identity Identity
	// Hosts are names and addresses for browsers and curl; nodes and clients of Shardd need none.
	Hosts []string
	From  time.Time     // zero: now
	TTL   time.Duration // zero: CATTL or DefaultTTL
	Key   crypto.Signer // nil: a new one
}

// Pair is a certificate with its private key.
type Pair struct {
	Cert *x509.Certificate
	Key  crypto.Signer
}

// NewCA makes the CA of a cluster, which signs itself. Without a cluster in the request it draws the id of one.
func NewCA(r Request) (*Pair, error) {
	if r.Identity.Cluster.IsZero() {
		if _, err := rand.Read(r.Identity.Cluster[:]); err != nil {
			return nil, fmt.Errorf("generate a cluster id: %w", err)
		}
	}
	if r.Identity != (Identity{Cluster: r.Identity.Cluster}) {
		return nil, errors.New("a CA belongs to a cluster, and cannot name a node or a principal")
	}
	r.TTL = cmp.Or(r.TTL, CATTL)
	return r.sign(nil, &x509.Certificate{
		Subject:               pkix.Name{CommonName: "Shardd CA " + r.Identity.Cluster.String()[:8]},
		IsCA:                  true,
		BasicConstraintsValid: true,
		MaxPathLenZero:        true,
		KeyUsage:              x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	})
}

// Issue makes a certificate for a node or a principal of the CA's cluster. It ends with the CA at the latest.
func (ca *Pair) Issue(r Request) (*Pair, error) {
	of, err := IdentityOf(ca.Cert)
	if err != nil {
		return nil, err
	}
	if !isCA(ca.Cert) {
		return nil, fmt.Errorf("the certificate of %s is not a CA and cannot sign other certificates", whose(ca.Cert))
	}
	if r.Identity.Cluster.IsZero() {
		r.Identity.Cluster = of.Cluster
	}
	id := r.Identity
	c := &x509.Certificate{KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}
	switch {
	case id.Cluster.IsZero():
		return nil, errors.New("neither the CA nor the request names a cluster")
	case !of.Cluster.IsZero() && id.Cluster != of.Cluster:
		return nil, fmt.Errorf("the CA belongs to cluster %s, not to %s", of.Cluster, id.Cluster)
	case id.Node != 0 && id.Principal != "":
		return nil, errors.New("a certificate is for a node or for a principal, not for both")
	case id.Node != 0:
		c.Subject.CommonName = "Shardd node " + id.Node.String()
		c.ExtKeyUsage = append(c.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
	default:
		if err := CheckPrincipal(id.Principal); err != nil {
			return nil, err
		}
		c.Subject.CommonName = id.Principal
	}
	for _, h := range r.Hosts {
		if err := CheckHost(h); err != nil {
			return nil, err
		}
		if ip := net.ParseIP(h); ip != nil {
			c.IPAddresses = append(c.IPAddresses, ip)
		} else {
			c.DNSNames = append(c.DNSNames, h)
		}
	}
	r.TTL = cmp.Or(r.TTL, DefaultTTL)
	return r.sign(ca, c)
}

// sign fills in what all certificates have. Without a CA the certificate signs itself.
func (r Request) sign(ca *Pair, c *x509.Certificate) (*Pair, error) {
	if r.From.IsZero() {
		r.From = time.Now()
	}
	if r.TTL < 0 {
		return nil, fmt.Errorf("a certificate cannot be valid for %s", r.TTL)
	}
	c.URIs = []*url.URL{r.Identity.URI()}
	c.NotBefore, c.NotAfter = r.From.Add(-early), r.From.Add(r.TTL)
	key := r.Key
	if key == nil {
		var err error
		// All browsers know this curve.
		if key, err = ecdsa.GenerateKey(elliptic.P256(), rand.Reader); err != nil {
			return nil, fmt.Errorf("generate a key: %w", err)
		}
	}
	if ca == nil {
		ca = &Pair{Cert: c, Key: key}
	} else if r.From.After(ca.Cert.NotAfter) {
		return nil, fmt.Errorf("the CA expired on %s", day(ca.Cert.NotAfter))
	} else if c.NotAfter.After(ca.Cert.NotAfter) {
		c.NotAfter = ca.Cert.NotAfter
	}
	der, err := x509.CreateCertificate(rand.Reader, c, ca.Cert, key.Public(), ca.Key)
	if err != nil {
		return nil, fmt.Errorf("sign the certificate: %w", err)
	}
	made, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("read the new certificate: %w", err)
	}
	return &Pair{Cert: made, Key: key}, nil
}

// CheckHost says what is wrong with a host name or an IP address.
func CheckHost(host string) error {
	plain := func(r rune) bool {
		return r >= 'a' && r <= 'z' || r >= 'A' && r <= 'Z' || r >= '0' && r <= '9' || strings.ContainsRune("-._*", r)
	}
	if net.ParseIP(host) == nil && (host == "" || strings.ContainsFunc(host, func(r rune) bool { return !plain(r) })) {
		return fmt.Errorf("%q is not a host name or an IP address: write it in ASCII, without a port or a scheme", host)
	}
	return nil
}

// CertPEM returns the certificate as its file has it.
func (p *Pair) CertPEM() []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: p.Cert.Raw})
}

// KeyPEM returns the private key as its file has it.
func (p *Pair) KeyPEM() ([]byte, error) {
	der, err := x509.MarshalPKCS8PrivateKey(p.Key)
	if err != nil {
		return nil, fmt.Errorf("encode the private key: %w", err)
	}
	return pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), nil
}

// ReadPair reads a certificate and its key, such as those of a CA.
func ReadPair(cert, key string) (*Pair, error) {
	f := Files{Cert: cert, Key: key}
	texts, err := f.read([3][]byte{})
	if err != nil {
		return nil, err
	}
	certs, k, err := f.parsePair(texts)
	if err != nil {
		return nil, err
	}
	return &Pair{Cert: certs[0], Key: k}, nil
}

// ReadCerts reads the certificates of a file.
func ReadCerts(file string) ([]*x509.Certificate, error) {
	text, err := readFile(file)
	if err != nil {
		return nil, err
	}
	return parseCerts(file, text)
}

func readKey(file string) (crypto.Signer, error) {
	text, err := readFile(file)
	if err != nil {
		return nil, err
	}
	return parseKey(file, text)
}

// ReadEd25519 reads a private key that signs tokens.
func ReadEd25519(name string) (ed25519.PrivateKey, error) {
	k, err := readKey(name)
	if err != nil {
		return nil, err
	}
	key, ok := k.(ed25519.PrivateKey)
	if !ok {
		return nil, &FileError{File: name, Cause: "is a key of type " + keyKind(k.Public()) + ", but tokens need Ed25519",
			Remedy: "`shardctl certs token-key` makes one"}
	}
	return key, nil
}

// ClusterOf returns the cluster whose CA a file holds.
func ClusterOf(file string) (base.ClusterID, error) {
	certs, err := ReadCerts(file)
	if err != nil {
		return base.ClusterID{}, err
	}
	id := clusterOf(certs)
	if id.IsZero() {
		return id, fmt.Errorf("%s does not name its cluster", file)
	}
	return id, nil
}

// Save writes a file whole or not at all, in a folder that it makes if need be. Only the owner can read a secret. Without
// replace the file must not exist; with it, the new file has the owner of the old one and at most its readers: a node that
// runs as another user goes on reading its key.
func Save(name string, text []byte, secret, replace bool) (err error) {
	mode := fs.FileMode(0o644)
	if secret {
		mode = 0o600
	}
	if replace {
		if target, err := filepath.EvalSymlinks(name); err == nil {
			name = target // the link stays one
		}
	}
	dir := filepath.Dir(name)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return fmt.Errorf("create the directory: %w", err)
	}
	tmp, err := os.CreateTemp(dir, ".new-*") // readable by its owner only
	if err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	defer func() {
		if err != nil {
			_ = os.Remove(tmp.Name())
		}
	}()
	_, err = tmp.Write(text)
	old, statErr := os.Stat(name)
	if err == nil && replace && statErr == nil {
		if secret {
			mode = old.Mode().Perm()&^0o007 | 0o600
		}
		if st, ok := old.Sys().(*syscall.Stat_t); ok && (int(st.Uid) != os.Geteuid() || int(st.Gid) != os.Getegid()) {
			err = tmp.Chown(int(st.Uid), int(st.Gid))
		}
	}
	if err == nil && mode != 0o600 {
		err = tmp.Chmod(mode)
	}
	if err == nil {
		err = tmp.Sync()
	}
	if err = errors.Join(err, tmp.Close()); err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	if !replace {
		// Takes the name, so that of two who write at once one is refused. A link would do it too, where there are links.
		f, err := os.OpenFile(name, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
		if err != nil {
			return fmt.Errorf("write %s: %w", name, err)
		}
		if err := f.Close(); err != nil {
			return fmt.Errorf("write %s: %w", name, err)
		}
	}
	if err := os.Rename(tmp.Name(), name); err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	d, err := os.Open(dir)
	if err != nil {
		return fmt.Errorf("sync %s: %w", dir, err)
	}
	return errors.Join(d.Sync(), d.Close())
}
