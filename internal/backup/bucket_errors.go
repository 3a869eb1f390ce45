package backup

import (
	"bufio"
	"bytes"
	"crypto/x509"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"slices"
	"strings"
	"syscall"

	"github.com/minio/minio-go/v7"
)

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
