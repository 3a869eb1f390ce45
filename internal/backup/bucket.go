package backup

import (
	"bytes"
	"cmp"
	"context"
	"crypto/md5"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path"
	"regexp"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/s3utils"

	"github.com/shardd/shardd/internal/userfile"
)

// stallTimeout ends a transfer whose connection has gone silent: it bounds one upload, and one read of a download.
const stallTimeout = 5 * time.Minute

// bucket is a location in an S3 service. Each object is one PUT, so no unfinished multipart upload is ever left to pay for.
type bucket struct {
	core         *minio.Core
	creds        *credentials.Credentials
	transport    *http.Transport
	name, prefix string
}

func openBucket(location string, a Access) (Storage, error) {
	name, prefix, _ := strings.Cut(location, "/")
	// A colon alone is no mistake: Ceph names the bucket of a tenant TENANT:BUCKET.
	if regexp.MustCompile(`:\d{0,5}$`).MatchString(name) {
		return nil, fmt.Errorf("%w: want s3://BUCKET/PATH; the address of the service belongs in the setting backup-s3-endpoint", ErrLocation)
	}
	if err := s3utils.CheckValidBucketName(name); err != nil {
		return nil, fmt.Errorf("%w: want s3://BUCKET/PATH: %v", ErrLocation, err)
	}
	if a.S3Endpoint == "" {
		return nil, fmt.Errorf("%w: set backup-s3-endpoint to the address of the S3 service, as https://HOST[:PORT]", ErrLocation)
	}
	if err := cmp.Or(CheckEndpoint(a.S3Endpoint), CheckAccess(a)); err != nil {
		return nil, fmt.Errorf("%w: %v", ErrLocation, err)
	}
	u, _ := parseEndpoint(a.S3Endpoint) // it was checked
	transport, err := newTransport(a)
	if err != nil {
		return nil, fmt.Errorf("%w: %v", ErrLocation, err)
	}
	provider, err := newProvider(a, transport)
	if err != nil {
		return nil, err
	}
	b := &bucket{
		name: name, prefix: path.Clean("/" + prefix)[1:], transport: transport,
		creds: credentials.New(checkedProvider{provider, cmp.Or(a.S3Auth, authKeys)}),
	}
	lookup := map[string]minio.BucketLookupType{"path": minio.BucketLookupPath, "virtual": minio.BucketLookupDNS}[a.S3Addressing]
	b.core, err = minio.NewCore(u.Host, &minio.Options{
		Creds: b.creds, Secure: u.Scheme == "https", Region: a.S3Region, BucketLookup: lookup, MaxRetries: 4,
		Transport: s3Only{cmp.Or(a.s3Transport, http.RoundTripper(transport))},
	})
	if err != nil {
		return nil, fmt.Errorf("%w: backup-s3-endpoint: %v", ErrLocation, err)
	}
	return b, nil
}

// newTransport returns a transport that trusts the machine's CAs and those of the settings.
func newTransport(a Access) (*http.Transport, error) {
	if a.S3Auth != authWebIdentity && strings.HasPrefix(a.S3Endpoint, "http:") {
		return minio.DefaultTransport(false)
	}
	transport, err := minio.DefaultTransport(true)
	if file := cmp.Or(a.S3CAFile, os.Getenv("AWS_CA_BUNDLE")); file != "" && err == nil {
		transport.TLSClientConfig.RootCAs, err = loadRoots(file)
	}
	return transport, err
}

func loadRoots(file string) (*x509.CertPool, error) {
	text, err := userfile.ReadText(file)
	if err != nil {
		return nil, fmt.Errorf("read the CA of S3 (backup-s3-ca or AWS_CA_BUNDLE): %v", err)
	}
	roots, err := x509.SystemCertPool()
	if err != nil {
		roots = x509.NewCertPool()
	}
	if !roots.AppendCertsFromPEM(text) {
		return nil, fmt.Errorf("%s has no certificate in PEM format: backup-s3-ca or AWS_CA_BUNDLE must name the CA of S3", file)
	}
	return roots, nil
}

func (b *bucket) URL() string { return "s3://" + path.Join(b.name, b.prefix) }

func (b *bucket) Close() error {
	b.transport.CloseIdleConnections()
	return nil
}

// call makes a request. If the keys are refused it repeats the request once, because they may just have been replaced.
func (b *bucket) call(verb, name string, request func() error) error {
	err := b.explain(verb, name, request())
	if errors.Is(err, ErrAuthentication) {
		b.creds.Expire()
		err = b.explain(verb, name, request())
	}
	return err
}

func (b *bucket) Put(ctx context.Context, name string, data []byte) error {
	ctx, cancel := context.WithTimeout(ctx, stallTimeout)
	defer cancel()
	// The service checks both sums. A bucket with Object Lock requires a checksum header, and Content-MD5 is the one that all
	// providers know. The option only spares a signature for each chunk.
	sum, checksum := sha256.Sum256(data), md5.Sum(data)
	return b.call("write", name, func() error {
		_, err := b.core.PutObject(ctx, b.name, path.Join(b.prefix, name), bytes.NewReader(data), int64(len(data)),
			base64.StdEncoding.EncodeToString(checksum[:]), hex.EncodeToString(sum[:]), minio.PutObjectOptions{DisableContentSha256: true})
		return err
	})
}

func (b *bucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	ctx, cancel := context.WithCancel(ctx)
	var body io.ReadCloser
	if err := b.call("read", name, func() (err error) {
		defer time.AfterFunc(stallTimeout, cancel).Stop()
		body, _, _, err = b.core.GetObject(ctx, b.name, path.Join(b.prefix, name), minio.GetObjectOptions{})
		return err
	}); err != nil {
		cancel()
		if errors.Is(err, errForeign404) { // some proxies replace every 404 of S3 with a page of their own; a listing decides
			err = fmt.Errorf("%w: %v", fs.ErrNotExist, err)
		}
		return nil, err
	}
	return download{body, cancel}, nil
}

type download struct {
	body   io.ReadCloser
	cancel func()
}

func (d download) Read(p []byte) (int, error) {
	defer time.AfterFunc(stallTimeout, d.cancel).Stop()
	n, err := d.body.Read(p)
	if err != nil && err != io.EOF {
		err = fmt.Errorf("download: %w", err) // a broken connection must not look like a short file
	}
	return n, err
}

func (d download) Close() error {
	defer d.cancel()
	return d.body.Close()
}

func (b *bucket) List(ctx context.Context, dir string) (out []Entry, _ error) {
	ctx, cancel := context.WithTimeout(ctx, stallTimeout)
	defer cancel()
	prefix := strings.TrimPrefix(path.Join(b.prefix, dir)+"/", "/")
	err := b.call("list", dir, func() error {
		out = nil
		for o := range b.core.ListObjectsIter(ctx, b.name, minio.ListObjectsOptions{Prefix: prefix}) {
			if o.Err != nil {
				return o.Err
			}
			if name, isDir := strings.CutSuffix(strings.TrimPrefix(o.Key, prefix), "/"); name != "" {
				out = append(out, Entry{Name: name, Size: o.Size, IsDir: isDir})
			}
		}
		return ctx.Err() // the iterator ends without an error then
	})
	if errors.Is(err, fs.ErrNotExist) { // gateways to file systems say this of an empty folder
		if len(out) == 0 {
			return nil, nil
		}
		err = fmt.Errorf("the listing of %s/%s is incomplete", b.URL(), dir)
	}
	if err != nil {
		return nil, err
	}
	return out, nil
}

func (b *bucket) Delete(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, stallTimeout)
	defer cancel()
	err := b.call("delete", name, func() error {
		return b.core.RemoveObject(ctx, b.name, path.Join(b.prefix, name), minio.RemoveObjectOptions{})
	})
	if errors.Is(err, fs.ErrNotExist) { // Amazon reports success, but not all providers do
		return nil
	}
	return err
}
