package simulator

import (
	"errors"
	"maps"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/s3test"
)

// bucketFault is what happens to the requests of a drill. The zero value lets them through.
type bucketFault struct {
	node *member // nil: all nodes
	site *site   // nil: all sites
	part string  // of the paths that are affected

	refuses, hangs, full, readOnly, immutable bool
	losesResponses                            bool          // of one in eight writes
	latency                                   time.Duration // at most, so requests overtake each other
}

// faultyBucket is the destination of a drill.
type faultyBucket struct {
	s3 *s3test.Server
	mu struct {
		sync.Mutex
		dice  dice
		fault bucketFault
		usual bucketFault // for the requests that fault does not affect
	}
}

func (b *faultyBucket) set(f bucketFault) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.mu.fault = f
}

func (b *faultyBucket) setUsual(f bucketFault) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.mu.usual = f
}

// draw returns what happens to one request.
func (b *faultyBucket) draw(route bucketRoute, path string) bucketFault {
	b.mu.Lock()
	defer b.mu.Unlock()
	f := b.mu.fault
	if f == (bucketFault{}) || f.node != nil && f.node != route.from || f.site != nil && f.site != route.site || !strings.Contains(path, f.part) {
		f = b.mu.usual
	}
	f.latency, f.losesResponses = time.Duration(b.mu.dice.Float64()*float64(f.latency)), f.losesResponses && b.mu.dice.oneIn(8)
	return f
}

// objects returns a copy of the objects whose names match a pattern.
func (b *faultyBucket) objects(pattern string) (found map[string][]byte) {
	matches := regexp.MustCompile(pattern).MatchString
	b.s3.Edit(func(objects map[string][]byte) { found = maps.Clone(objects) })
	maps.DeleteFunc(found, func(name string, _ []byte) bool { return !matches(name) })
	return found
}

// bucketRoute is the way of one node to the destination.
type bucketRoute struct {
	bucket *faultyBucket
	site   *site
	from   *member
}

// RoundTrip implements http.RoundTripper.
func (route bucketRoute) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.Body != nil {
		defer r.Body.Close()
	}
	b, isPut := route.bucket, r.Method == http.MethodPut
	f := b.draw(route, r.URL.Path)
	if f.hangs {
		<-r.Context().Done()
	} else if f.latency > 0 {
		ctxutil.Sleep(r.Context(), f.latency)
	}
	var exists bool
	b.s3.Edit(func(objects map[string][]byte) {
		_, exists = objects[strings.TrimPrefix(r.URL.Path, "/"+s3test.Bucket+"/")]
	})
	refusal := httptest.NewRecorder()
	switch {
	case f.refuses:
		return nil, errOutage
	case f.full && isPut:
		s3test.Error(refusal, http.StatusForbidden, "QuotaExceeded")
	case f.readOnly && r.Method != http.MethodGet, f.immutable && isPut && exists:
		s3test.Error(refusal, http.StatusForbidden, "AccessDenied")
	default:
		resp, err := b.s3.RoundTrip(r)
		if err == nil && f.losesResponses && r.Method != http.MethodGet {
			return nil, errors.Join(errOutage, resp.Body.Close())
		}
		return resp, err
	}
	return refusal.Result(), nil
}
