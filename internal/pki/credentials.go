package pki

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
)

// Files names what a process shows and whom it trusts. Each file may be PEM or DER.
type Files struct {
	Cert string // the certificate, and below it those between it and the CA, if there are any
	Key  string // its private key
	CA   string // the CAs that others are verified against; several while one replaces another
}

// Options of Load; the zero value is that of a client.
type Options struct {
	// Node demands a certificate that names a node, serves both ends of a connection and chains to the CA.
	Node bool
	Log  *slog.Logger     // nil: nothing is logged
	Now  func() time.Time // nil: time.Now
}

// Credentials are the files as they were last read whole. They are looked at before each handshake and by Watch, so that
// a renewed certificate needs no restart; while they are wrong or half written, those from before stay in use.
type Credentials struct {
	files   Files
	opts    Options
	present atomic.Pointer[loaded]
	problem atomic.Pointer[error] // of the files as they are now; nil: they are in use

	looking sync.Mutex // held by the one who reads the files; guards what follows
	texts   [3][]byte  // what was read last
}

// Load reads the files. Without a certificate and a key the process can only dial, and has to show something else, such as
// a token. What is wrong with a file is a FileError.
func Load(f Files, o Options) (*Credentials, error) {
	o.Log = cmp.Or(o.Log, slog.New(slog.DiscardHandler))
	if o.Now == nil {
		o.Now = time.Now
	}
	c := &Credentials{files: f, opts: o}
	texts, err := f.read([3][]byte{})
	if err != nil {
		return nil, err
	}
	l, err := f.parse(texts, o)
	if err != nil {
		return nil, err
	}
	c.texts = texts
	c.present.Store(l)
	if f.Key != "" && readable(f.Key) {
		o.Log.Warn("every user on this machine can read the private key", "file", f.Key, "remedy", "chmod 600 "+f.Key)
	}
	return c, nil
}

// watchEvery is how often Watch looks at the files.
const watchEvery = 5 * time.Second

// Watch looks at the files every few seconds until ctx ends. A process without it learns of new files at its next
// handshake.
func (c *Credentials) Watch(ctx context.Context) {
	for ctxutil.Sleep(ctx, watchEvery) {
		_ = c.Look() // it has logged the error
	}
}

// Look reads the files again if they have changed. It returns what is wrong with them, nil if they are in use, and logs
// it once.
func (c *Credentials) Look() error {
	// Only one reads: a disk that hangs must not hang every handshake.
	if c.looking.TryLock() {
		c.look()
		c.looking.Unlock()
	}
	if p := c.problem.Load(); p != nil {
		return *p
	}
	return nil
}

func (c *Credentials) look() {
	old := c.problem.Load()
	texts, err := c.files.read(c.texts)
	var l *loaded
	if err == nil {
		// Wrong files are judged again: a certificate may only begin to be valid.
		if old == nil && slices.EqualFunc(texts[:], c.texts[:], bytes.Equal) {
			return
		}
		l, err = c.files.parse(texts, c.opts)
	}
	if is := c.present.Load().id; err == nil && l.cert != nil && l.id != is {
		err = &FileError{File: c.files.Cert, Cause: fmt.Sprintf("is now the certificate of %s, but this process runs as %s", l.id, is),
			Remedy: "restart the process if the change is intended"}
	}
	if err != nil {
		if old == nil || (*old).Error() != err.Error() {
			c.opts.Log.Warn("the new certificate files were rejected; the previous certificates stay in use", "err", err,
				"until", c.present.Load().expires)
		}
		c.problem.Store(&err)
		return
	}
	c.texts = texts
	c.present.Store(l)
	c.problem.Store(nil)
	c.opts.Log.Info("certificate files reloaded", "for", l.id, "until", l.expires)
}

// Identity returns whom the certificate names. Without one it is the cluster of the CA, if that is one cluster's.
func (c *Credentials) Identity() Identity { return c.present.Load().id }

// Serial returns the serial number of the certificate, "" without one.
func (c *Credentials) Serial() string {
	if l := c.present.Load(); l.cert != nil {
		return Serial(l.cert.Leaf)
	}
	return ""
}

// Issued returns [Issued] of the certificate, 0 without one.
func (c *Credentials) Issued() uint64 {
	if l := c.present.Load(); l.cert != nil {
		return Issued(l.cert.Leaf)
	}
	return 0
}

// Expires returns when the certificate ends, or the CA that it depends on, if that is earlier.
func (c *Credentials) Expires() time.Time { return c.present.Load().expires }

// Chain returns a node's certificate, followed by the CAs above it. It is empty without Options.Node. The caller must not change it.
func (c *Credentials) Chain() []Link { return c.present.Load().links }

// ServerConfig returns the configuration of a listener: TLS 1.3, and a client's certificate, if it shows one, must chain to
// the CA and name somebody of this cluster. Whether there has to be one is for the caller to decide after the handshake
// (tls.ConnectionState.PeerCertificates, IdentityOf), since a token comes without. Each handshake takes the certificate
// that is in use then, so changes to the fields of the configuration do nothing.
func (c *Credentials) ServerConfig() *tls.Config {
	return &tls.Config{MinVersion: tls.VersionTLS13, GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
		_ = c.Look() // it has logged the error
		l := c.present.Load()
		if l.cert == nil {
			return nil, errors.New("there is no certificate to present: only a CA file is configured")
		}
		return &tls.Config{
			MinVersion:   tls.VersionTLS13,
			Certificates: []tls.Certificate{*l.cert},
			ClientAuth:   tls.VerifyClientCertIfGiven,
			ClientCAs:    l.pool,
			NextProtos:   []string{"h2", "http/1.1"},
			Time:         c.opts.Now,
			// Resuming would keep a client in whose CA or certificate has been replaced since.
			SessionTicketsDisabled: true,
			VerifyConnection: func(cs tls.ConnectionState) error {
				if len(cs.PeerCertificates) == 0 {
					return nil
				}
				_, err := l.whoIs(cs.PeerCertificates[0], cs.VerifiedChains)
				return err
			},
		}, nil
	}}
}

// ClientConfig returns the configuration of a dialler: TLS 1.3, and who answers must be a node of this cluster, under
// whatever host name. To mean a certain node, look at IdentityOf(PeerCertificates[0]) after the handshake.
func (c *Credentials) ClientConfig() *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13,
		Time:       c.opts.Now,
		// Go's own check needs the host name in the certificate. VerifyConnection does the rest of it, always.
		InsecureSkipVerify: true,
		VerifyConnection: func(cs tls.ConnectionState) error {
			_ = c.Look() // it has logged the error
			return c.present.Load().verifyNode(cs.PeerCertificates, c.opts.Now())
		},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			l := c.present.Load()
			if l.cert == nil {
				return new(tls.Certificate), nil // none is shown
			}
			// The other end would only say that some certificate is bad.
			if now := c.opts.Now(); now.After(l.cert.Leaf.NotAfter) {
				return nil, c.files.expired(l.cert.Leaf, l.id)
			}
			return l.cert, nil
		},
	}
}
