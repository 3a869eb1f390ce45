package pki

import (
	"bytes"
	"crypto"
	"crypto/x509"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"regexp"
	"strings"

	"github.com/shardd/shardd/internal/userfile"
)

// FileError says what is wrong with a file, and what to do about it. It never holds what is in a key.
type FileError struct {
	File   string
	Cause  string
	Remedy string // a clause without a capital or a full stop
	Err    error  // may be nil
}

// Error returns all three.
func (e *FileError) Error() string { return e.File + ": " + e.Cause + "; " + e.Remedy }

// Unwrap returns the cause.
func (e *FileError) Unwrap() error { return e.Err }

const begin = "-----BEGIN "

// readFile returns what is in a file of certificates or a key.
func readFile(name string) ([]byte, error) {
	if err := CheckFileName(name); err != nil {
		return nil, err
	}
	b, err := userfile.Read(name)
	if err != nil {
		return nil, unreadable(name, err)
	}
	if len(bytes.TrimSpace(b)) == 0 {
		return nil, &FileError{File: name, Cause: "is empty", Remedy: "copy the file again, or create it with `shardctl certs`"}
	}
	return b, nil
}

func unreadable(name string, err error) error {
	cause := err
	if p, ok := errors.AsType[*fs.PathError](err); ok {
		cause = p.Err // without the path, which FileError has
	}
	remedy := "name a file that can be read"
	switch {
	case errors.Is(err, fs.ErrNotExist):
		remedy = "`shardctl certs` makes certificates and keys"
	case errors.Is(err, userfile.ErrTooLarge):
		return &FileError{File: name, Cause: fmt.Sprintf("has more than %d bytes, which is too large for a certificate or key file",
			userfile.Limit),
			Remedy: "name another file", Err: err}
	case errors.Is(err, fs.ErrPermission):
		remedy = "make it readable by the user that runs this process"
	}
	return &FileError{File: name, Cause: cause.Error(), Remedy: remedy, Err: err}
}

// blocks returns the PEM blocks of a file. whole is false if a block is damaged or not written yet.
func blocks(b []byte) (all []*pem.Block, whole bool) {
	text, err := userfile.Decode(b)
	if err != nil {
		return nil, true // it may be DER
	}
	for rest := text; ; {
		var p *pem.Block
		if p, rest = pem.Decode(rest); p == nil {
			return all, bytes.Count(text, []byte(begin)) == len(all)
		}
		all = append(all, p)
	}
}

// parseCerts reads the certificates of a file, PEM or DER, in their order.
func parseCerts(name string, b []byte) ([]*x509.Certificate, error) {
	var out []*x509.Certificate
	all, whole := blocks(b)
	if !whole {
		return nil, damaged(name, "certificate")
	}
	for _, p := range all {
		if p.Type != "CERTIFICATE" && p.Type != "X509 CERTIFICATE" {
			continue
		}
		c, err := x509.ParseCertificate(p.Bytes)
		if err != nil {
			return nil, &FileError{File: name, Cause: fmt.Sprintf("certificate %d cannot be read: %v", len(out)+1, err),
				Remedy: "copy the file again", Err: err}
		}
		out = append(out, c)
	}
	if len(out) > 0 {
		return out, nil
	}
	if len(all) == 0 {
		if der, err := x509.ParseCertificates(b); err == nil && len(der) > 0 {
			return der, nil
		}
	}
	return nil, notThis(name, "certificate", b, all)
}

// parseKey reads the private key of a file, PEM or DER.
func parseKey(name string, b []byte) (crypto.Signer, error) {
	all, whole := blocks(b)
	if !whole {
		return nil, damaged(name, "private key")
	}
	for _, p := range all {
		if !strings.HasSuffix(p.Type, "PRIVATE KEY") || p.Type == "OPENSSH PRIVATE KEY" {
			continue
		}
		if p.Type == "ENCRYPTED PRIVATE KEY" || strings.Contains(p.Headers["Proc-Type"], "ENCRYPTED") {
			return nil, &FileError{File: name, Cause: "the key is protected by a passphrase, which is not supported",
				Remedy: fmt.Sprintf("`openssl pkey -in %s -out NEW` writes it without one; keep that file private", name)}
		}
		if k := anyKey(p.Bytes); k != nil {
			return k, nil
		}
		// The parsers' own errors are left out: they may quote what they have read.
		return nil, &FileError{File: name, Cause: "the private key cannot be read: it is truncated or of an unknown type",
			Remedy: "copy the file again, or create a new key with `shardctl certs`"}
	}
	if len(all) == 0 {
		if k := anyKey(b); k != nil {
			return k, nil
		}
	}
	return nil, notThis(name, "private key", b, all)
}

func anyKey(der []byte) crypto.Signer {
	if k, err := x509.ParsePKCS8PrivateKey(der); err == nil {
		s, _ := k.(crypto.Signer) // a key that only agrees on secrets (X25519) cannot sign
		return s
	}
	if k, err := x509.ParseECPrivateKey(der); err == nil {
		return k
	}
	if k, err := x509.ParsePKCS1PrivateKey(der); err == nil {
		return k
	}
	return nil
}

func damaged(name, want string) error {
	return &FileError{File: name, Cause: "the " + want + " is truncated or damaged, is indented, or has lost its line breaks",
		Remedy: "copy the file again"}
}

const swapped = "are the certificate file and the key file swapped?"

// notThis says what a file holds in place of a certificate or a key.
func notThis(name, want string, b []byte, all []*pem.Block) error {
	holds := func(cause, remedy string) error {
		return &FileError{File: name, Cause: "holds " + cause + ", no " + want, Remedy: remedy}
	}
	for _, p := range all {
		switch {
		case p.Type == "OPENSSH PRIVATE KEY":
			return holds("a key for SSH", "`shardctl certs` makes keys for TLS")
		case strings.HasSuffix(p.Type, "PRIVATE KEY"):
			return holds("a private key", swapped)
		case strings.HasSuffix(p.Type, "CERTIFICATE REQUEST"):
			return holds("a certificate signing request", "use the certificate that the CA issued for this request")
		case p.Type == "TRUSTED CERTIFICATE":
			return holds("a certificate in OpenSSL's own form", fmt.Sprintf("`openssl x509 -in %s -out NEW` converts it to the "+
				"standard form", name))
		case p.Type == "PKCS7" || p.Type == "CMS":
			return holds("a PKCS #7 archive", fmt.Sprintf("`openssl pkcs7 -print_certs -in %s -out NEW` extracts the certificates",
				name))
		case strings.HasSuffix(p.Type, "CERTIFICATE"):
			return holds("a certificate", swapped)
		}
	}
	if len(all) > 0 {
		return holds("a block "+all[0].Type, "name another file")
	}
	var pfx struct {
		Version int
		Content struct{ Type asn1.ObjectIdentifier }
	}
	if _, err := asn1.Unmarshal(b, &pfx); err == nil && pfx.Version == 3 {
		return holds("a PKCS #12 archive (.p12, .pfx)",
			fmt.Sprintf("`openssl pkcs12 -in %s -nodes -out NEW` extracts its contents; keep that file private", name))
	}
	if _, err := x509.ParseCertificate(b); err == nil {
		return holds("a certificate", swapped)
	}
	if anyKey(b) != nil {
		return holds("a private key", swapped)
	}
	return &FileError{File: name, Cause: "holds no " + want, Remedy: "want PEM (-----BEGIN ...) in UTF-8, or DER"}
}

var (
	// eyJ is {" in base64, and no token's first part is shorter than this.
	tokenLike = regexp.MustCompile(`(^|[^A-Za-z0-9_-])eyJ[A-Za-z0-9_-]{14,}\.`)
	keyLike   = regexp.MustCompile(`-----BEGIN [A-Z0-9 ]*PRIVATE KEY`)
)

// IsSecret reports whether a text holds a token or a private key. Where a name or a path is wanted, such a text is refused and
// not repeated: what a command is called with ends up in logs, in the shell's history and in front of everybody on the machine.
func IsSecret(text string) bool {
	return keyLike.MatchString(text) || tokenLike.MatchString(text)
}

var secrets = regexp.MustCompile(`(?s)-----BEGIN [A-Z0-9 ]*PRIVATE KEY.*?(?:-----END [A-Z0-9 ]*PRIVATE KEY-----|$)|` +
	`\beyJ[A-Za-z0-9_-]{14,}(?:\.[A-Za-z0-9_-]*)+`)

// urlPassword allows slashes in the password, since the secret keys of S3 have them.
var urlPassword = regexp.MustCompile(`(://[^\s/:@]*:)\S+@`)

// Redact takes tokens, private keys and the passwords of URLs out of a text that people or logs will see.
func Redact(text string) string {
	return urlPassword.ReplaceAllString(secrets.ReplaceAllLiteralString(text, "(secret)"), "${1}(secret)@")
}

// unnamed stands for the name of a file in errors, where that is a secret itself.
const unnamed = "(not repeated here)"

// CheckFileName refuses a secret that is given in place of the name of the file that holds it.
func CheckFileName(name string) error {
	if !IsSecret(name) {
		return nil
	}
	return &FileError{File: unnamed, Cause: "is a token or a private key, but a file name is expected",
		Remedy: "create a new secret, since others may have seen this one; save it in a file that only you can read, and pass " +
			"the file's name"}
}
