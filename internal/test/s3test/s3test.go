// Package s3test is an in-memory S3 service for tests. It has one bucket, and supports the four requests that backups make. It
// checks no signatures, and opens no socket unless a test serves it.
package s3test

import (
	"bytes"
	"cmp"
	"crypto/md5"
	"encoding/base64"
	"encoding/xml"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// Bucket is the name of the bucket.
const Bucket = "backups"

// Hook sees each request first, with the key that it names. It reports whether it has written the response.
type Hook func(w http.ResponseWriter, r *http.Request, key string) bool

// Server is an http.Handler, and an http.RoundTripper that works in virtual time. The zero value is an empty bucket.
type Server struct {
	mu      sync.Mutex
	objects map[string][]byte
	hook    Hook
}

// SetHook replaces the hook; nil removes it. Calls of a hook do not overlap, and it must not call the server.
func (s *Server) SetHook(h Hook) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.hook = h
}

// Edit passes the objects to f, which may change them as a faulty service would.
func (s *Server) Edit(f func(objects map[string][]byte)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f(s.objects)
}

// Error writes an error response of S3.
func Error(w http.ResponseWriter, status int, code string) {
	w.WriteHeader(status)
	fmt.Fprintf(w, "%s<Error><Code>%s</Code><Message>refused</Message></Error>", xml.Header, code)
}

// WriteKeys writes a credentials file with a key id, for the profile that the environment selects.
func WriteKeys(t testing.TB, file, id string) {
	text := fmt.Appendf(nil, "[%s]\naws_access_key_id = %s\naws_secret_access_key = SECRET\n", cmp.Or(os.Getenv("AWS_PROFILE"), "default"), id)
	if err := os.WriteFile(file, text, 0o600); err != nil {
		t.Error(err)
	}
}

// SignedBy reports whether a request names a key id.
func SignedBy(r *http.Request, id string) bool {
	return strings.Contains(r.Header.Get("Authorization"), "Credential="+id+"/")
}

// RoundTrip implements http.RoundTripper.
func (s *Server) RoundTrip(r *http.Request) (*http.Response, error) {
	if r = r.Clone(r.Context()); r.Body == nil {
		r.Body = http.NoBody
	}
	defer r.Body.Close()
	if err := r.Context().Err(); err != nil {
		return nil, err
	}
	w := httptest.NewRecorder()
	s.ServeHTTP(w, r)
	return w.Result(), nil
}

// ServeHTTP implements http.Handler. Like a bucket with Object Lock, it refuses uploads without a checksum.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	key, ours := strings.TrimPrefix(r.URL.Path, "/"), strings.HasPrefix(r.Host, Bucket+".")
	if !ours {
		key, ours = strings.CutPrefix(key, Bucket+"/")
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	data, found := s.objects[key]
	switch sum := md5.Sum(body); {
	case s.hook != nil && s.hook(w, r, key):
	case err != nil:
		Error(w, http.StatusBadRequest, "IncompleteBody")
	case !ours:
		Error(w, http.StatusNotFound, "NoSuchBucket")
	case r.URL.Query().Has("location"):
		fmt.Fprint(w, "<LocationConstraint/>")
	case r.URL.Query().Has("list-type"):
		s.listLocked(w, r.URL.Query().Get("prefix"), r.URL.Query().Get("delimiter") == "")
	case r.Method == http.MethodPut && r.Header.Get("Content-MD5") != base64.StdEncoding.EncodeToString(sum[:]):
		Error(w, http.StatusBadRequest, "InvalidRequest")
	case r.Method == http.MethodPut && found && r.Header.Get("If-None-Match") == "*":
		Error(w, http.StatusPreconditionFailed, "PreconditionFailed")
	case r.Method == http.MethodPut:
		if s.objects == nil {
			s.objects = map[string][]byte{}
		}
		s.objects[key] = body
	case r.Method == http.MethodDelete:
		delete(s.objects, key)
		w.WriteHeader(http.StatusNoContent)
	case !found:
		Error(w, http.StatusNotFound, "NoSuchKey")
	default:
		w.Header().Set("Content-Type", "application/octet-stream")
		http.ServeContent(w, r, "", time.Unix(1e9, 0), bytes.NewReader(data))
	}
}

func (s *Server) listLocked(w io.Writer, prefix string, recursive bool) {
	type object struct {
		Key  string
		Size int
	}
	type folder struct{ Prefix string }
	var result struct {
		XMLName        xml.Name `xml:"ListBucketResult"`
		Contents       []object
		CommonPrefixes []folder
	}
	for _, key := range slices.Sorted(maps.Keys(s.objects)) {
		if rest, ok := strings.CutPrefix(key, prefix); !ok {
			continue
		} else if dir, _, isDir := strings.Cut(rest, "/"); isDir && !recursive {
			result.CommonPrefixes = append(result.CommonPrefixes, folder{prefix + dir + "/"})
		} else {
			result.Contents = append(result.Contents, object{key, len(s.objects[key])})
		}
	}
	result.CommonPrefixes = slices.Compact(result.CommonPrefixes)
	_ = xml.NewEncoder(w).Encode(result) // the client reports a broken connection
}
