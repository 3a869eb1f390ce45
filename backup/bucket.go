package backup

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/md5"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/hex"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"syscall"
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
	if err != nil {
		return nil, err
	}
	transport.OnProxyConnectResponse = nameRefusingProxy
	if file := cmp.Or(a.S3CAFile, os.Getenv("AWS_CA_BUNDLE")); file != "" {
		transport.TLSClientConfig.RootCAs, err = loadRoots(file)
	}
	return transport, err
}

// nameRefusingProxy replaces the error of net/http, which has only the text of the status. "Forbidden" would seem to come from S3.
func nameRefusingProxy(_ context.Context, proxy *url.URL, connect *http.Request, resp *http.Response) error {
	if resp.StatusCode == http.StatusOK {
		return nil
	}
	return fmt.Errorf("the proxy %s from HTTPS_PROXY refuses to connect to %s (status %d); allow that at the proxy, or add the host "+
		"to NO_PROXY", proxy.Host, connect.Host, resp.StatusCode)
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
	var refusal minio.ErrorResponse
	put := func(ifAbsent bool) error {
		opts := minio.PutObjectOptions{DisableContentSha256: true}
		if ifAbsent {
			opts.SetMatchETagExcept("*")
		}
		return b.call("write", name, func() error {
			_, err := b.core.PutObject(ctx, b.name, path.Join(b.prefix, name), bytes.NewReader(data), int64(len(data)),
				base64.StdEncoding.EncodeToString(checksum[:]), hex.EncodeToString(sum[:]), opts)
			refusal = minio.ToErrorResponse(err)
			return err
		})
	}
	err := put(isExclusive(name))
	if isExclusive(name) && lacksConditionalWrites(refusal) {
		err = put(false)
	}
	if status := refusal.StatusCode; status == http.StatusPreconditionFailed || status == http.StatusForbidden && !errors.Is(err, ErrAuthentication) {
		return b.explainRefusedPut(ctx, name, sum[:], err)
	}
	return err
}

// lacksConditionalWrites reports whether a service has refused a PUT only for its If-None-Match. After any other error the condition
// must stay, because another writer may have stored the object meanwhile (H10).
func lacksConditionalWrites(refusal minio.ErrorResponse) bool {
	switch refusal.StatusCode {
	case http.StatusNotImplemented:
		return true
	case http.StatusBadRequest:
		saysUnsupported := regexp.MustCompile(`(?i)not ?(implemented|supported)|unsupported|if-none-match`)
		return saysUnsupported.MatchString(refusal.Code + " " + refusal.Message)
	case http.StatusNotFound: // the service checks the condition only against an object that exists
		return refusal.Code == minio.NoSuchKey
	}
	return false
}

// explainRefusedPut returns nil if the object is there after all. The library repeats an upload whose response is lost, and the
// repetition may be refused as an overwrite.
func (b *bucket) explainRefusedPut(ctx context.Context, name string, sum []byte, refusal error) error {
	in, err := b.Get(ctx, name)
	if err != nil {
		return refusal
	}
	defer in.Close()
	stored := sha256.New()
	if _, err := io.Copy(stored, in); err != nil {
		return refusal
	}
	if bytes.Equal(stored.Sum(nil), sum) {
		return nil
	}
	return fmt.Errorf("%w, and may not be overwritten: %w", fs.ErrExist, refusal)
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

func (b *bucket) List(ctx context.Context, dir string) ([]Entry, error) {
	return b.list(ctx, dir, "", false)
}

func (b *bucket) ListTree(ctx context.Context, dir, prefix string) ([]Entry, error) {
	return b.list(ctx, dir, prefix, true)
}

func (b *bucket) list(ctx context.Context, dir, begin string, recursive bool) (out []Entry, _ error) {
	ctx, cancel := context.WithTimeout(ctx, stallTimeout)
	defer cancel()
	prefix := strings.TrimPrefix(path.Join(b.prefix, dir)+"/", "/")
	err := b.call("list", dir, func() error {
		out = nil
		for o := range b.core.ListObjectsIter(ctx, b.name, minio.ListObjectsOptions{Prefix: prefix + begin, Recursive: recursive}) {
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

// peekBytes of a response are enough to find its first XML element.
const peekBytes = 4 << 10

const foreignRemedy = "check any proxy in front of the service, and the settings backup-s3-endpoint and backup-s3-addressing"

var errForeign404 = errors.New("the response (status 404) is not from S3; " + foreignRemedy)

// s3Only turns responses that cannot be from S3 into errors, which the library retries. Left to itself, the library takes any
// 404 page for a missing object, and any XML or XHTML page for an empty listing.
type s3Only struct{ http.RoundTripper }

func (t s3Only) RoundTrip(req *http.Request) (*http.Response, error) {
	resp, err := t.RoundTripper.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	var foreign bool
	switch ok := resp.StatusCode/100 == 2; {
	case resp.StatusCode == http.StatusNotFound:
		foreign = firstElement(resp) != "Error"
	case ok && req.URL.Query().Has("list-type"):
		foreign = !strings.HasPrefix(firstElement(resp), "List") // ListBucketResult; some services have other names
	case ok && strings.HasPrefix(resp.Header.Get("Content-Type"), "text/html"):
		foreign = strings.EqualFold(firstElement(resp), "html")
	}
	if foreign {
		resp.Body.Close()
		if resp.StatusCode == http.StatusNotFound {
			return nil, errForeign404
		}
		return nil, fmt.Errorf("the response (status %d) is not from S3; %s", resp.StatusCode, foreignRemedy)
	}
	// The library accepts only the status of success that Amazon uses for each method.
	switch {
	case req.Method == http.MethodDelete && resp.StatusCode == http.StatusOK:
		resp.StatusCode = http.StatusNoContent
	case req.Method == http.MethodPut && (resp.StatusCode == http.StatusCreated || resp.StatusCode == http.StatusNoContent):
		resp.StatusCode = http.StatusOK
	}
	return resp, nil
}

// firstElement returns the name of the XML element with which a body begins, or "". The body stays readable.
func firstElement(resp *http.Response) string {
	body := bufio.NewReaderSize(resp.Body, peekBytes)
	resp.Body = struct {
		io.Reader
		io.Closer
	}{body, resp.Body}
	start, _ := body.Peek(peekBytes) // a body that breaks off fails again when it is read
	d := xml.NewDecoder(bytes.NewReader(start))
	d.Strict = false
	for {
		token, err := d.RawToken()
		if err != nil {
			return ""
		}
		if element, ok := token.(xml.StartElement); ok {
			return element.Name.Local
		}
	}
}

// explain sorts an error of the library into those that callers tell apart. Services agree on the names of most errors, but not
// on their HTTP status, so the name is looked at first. An error that wraps none of ours is worth a retry.
func (b *bucket) explain(verb, name string, err error) error {
	if err == nil || errors.Is(err, ErrAuthentication) {
		return err
	}
	what, resp := fmt.Sprintf("%s %s/%s", verb, b.URL(), name), minio.ToErrorResponse(err)
	named := func(codes ...string) bool { return slices.Contains(codes, resp.Code) }
	refusal := func(kind error, remedy string) error {
		return fmt.Errorf("%w: S3 refuses to %s (%s: %.200q); %s", kind, what, resp.Code, resp.Message, remedy)
	}
	_, unknownCA := errors.AsType[x509.UnknownAuthorityError](err)
	_, noRoots := errors.AsType[x509.SystemRootsError](err)
	_, otherHost := errors.AsType[x509.HostnameError](err)
	switch status := resp.StatusCode; {
	case unknownCA, noRoots:
		return fmt.Errorf("%w: %s: %v; name the file of the service's CA in backup-s3-ca or AWS_CA_BUNDLE", ErrLocation, what, err)
	case otherHost:
		return fmt.Errorf("%w: %s: %v; check backup-s3-endpoint and backup-s3-addressing", ErrLocation, what, err)
	case named(minio.NoSuchKey) && verb != "write":
		err = fs.ErrNotExist
	case named(minio.NoSuchBucket):
		return fmt.Errorf("%w: the bucket %s does not exist; create it first", ErrLocation, b.name)
	case named("RequestTimeTooSkewed"):
		return refusal(ErrAuthentication, "correct the clock of this machine")
	case named("InvalidAccessKeyId", "SignatureDoesNotMatch", "ExpiredToken", "InvalidToken", "InvalidTokenId", "TokenRefreshRequired"),
		status == http.StatusUnauthorized:
		return refusal(ErrAuthentication, "check the credentials")
	case strings.Contains(resp.Code, "QuotaExceeded"), named("XMinioStorageFull"), status == http.StatusInsufficientStorage:
		return refusal(syscall.ENOSPC, "delete backups or raise the quota")
	case named("RequestTimeout", "IncompleteBody", "BadDigest", "XAmzContentSHA256Mismatch", "OperationAborted", "SlowDown"):
	case named("AuthorizationHeaderMalformed", "InvalidRegion", "PermanentRedirect"), status == http.StatusMovedPermanently:
		return refusal(ErrLocation, "check backup-s3-region and backup-s3-endpoint")
	case status == http.StatusForbidden:
		return refusal(ErrLocation, "check the credentials and their permissions")
	case status == http.StatusBadRequest, status == http.StatusMethodNotAllowed, status == http.StatusLengthRequired,
		status == http.StatusNotImplemented:
		return refusal(ErrLocation, "check the bucket's policy, backup-s3-region and backup-s3-addressing")
	case status == http.StatusRequestEntityTooLarge:
		return refusal(ErrLocation, "let the proxy in front of the service accept larger requests")
	}
	return fmt.Errorf("%s: %w", what, err)
}
