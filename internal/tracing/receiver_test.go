package tracing_test

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	collector "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	tracepb "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/tracing"
)

// receiver is an OTLP receiver on a network in memory, for both protocols.
type receiver struct {
	collector.UnimplementedTraceServiceServer
	host             *memnet.Host
	grpcURL, httpURL string
	raw              recording

	mu    sync.Mutex
	spans []*tracepb.Span
}

func startReceiver(t *testing.T) *receiver {
	r, server := &receiver{host: memnet.New(1).NewHost("receiver")}, grpc.NewServer()
	listen := func() (lis net.Listener, url string) {
		lis, err := r.host.Listen("127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		return lis, "http://" + lis.Addr().String()
	}
	var grpcListener, httpListener net.Listener
	grpcListener, r.grpcURL = listen()
	httpListener, r.httpURL = listen()
	collector.RegisterTraceServiceServer(server, r)
	go server.Serve(grpcListener)
	t.Cleanup(server.Stop)
	web := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		var export collector.ExportTraceServiceRequest
		body, err := io.ReadAll(req.Body)
		if err != nil || req.URL.Path != "/v1/traces" || proto.Unmarshal(body, &export) != nil {
			http.Error(w, "not OTLP", http.StatusBadRequest)
			return
		}
		r.Export(req.Context(), &export)
	})}
	go web.Serve(httpListener)
	t.Cleanup(func() { web.Close() })
	return r
}

func (r *receiver) Export(_ context.Context, req *collector.ExportTraceServiceRequest) (*collector.ExportTraceServiceResponse, error) {
	b, err := proto.Marshal(req)
	r.raw.Write(b)
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, resource := range req.ResourceSpans {
		for _, scope := range resource.ScopeSpans {
			r.spans = append(r.spans, scope.Spans...)
		}
	}
	return &collector.ExportTraceServiceResponse{}, err
}

// paths returns each span as "root > ... > parent > name:outcome". A parent that has not arrived is "?".
func (r *receiver) paths() (paths []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	byID := map[string]*tracepb.Span{}
	for _, s := range r.spans {
		byID[string(s.TraceId)+string(s.SpanId)] = s
	}
	for _, s := range r.spans {
		path := s.Name
		for _, a := range s.Attributes {
			if a.Key == string(tracing.Outcome) {
				path += ":" + a.Value.GetStringValue()
			}
		}
		if s.EndTimeUnixNano < s.StartTimeUnixNano {
			path += " ends before it starts"
		}
		for len(s.ParentSpanId) > 0 {
			if s = byID[string(s.TraceId)+string(s.ParentSpanId)]; s == nil {
				s = &tracepb.Span{Name: "?"}
			}
			path = s.Name + " > " + path
		}
		paths = append(paths, path)
	}
	return paths
}

// await waits until all the paths have arrived.
func (r *receiver) await(t *testing.T, want ...string) {
	t.Helper()
	for start := time.Now(); ; time.Sleep(200 * time.Millisecond) {
		have := r.paths()
		if want = slices.DeleteFunc(want, func(p string) bool { return slices.Contains(have, p) }); len(want) == 0 {
			return
		}
		if time.Since(start) > time.Minute {
			t.Fatalf("missing:\n%s\n\narrived:\n%s", strings.Join(want, "\n"), strings.Join(have, "\n"))
		}
	}
}

// recording keeps what any goroutine writes.
type recording struct {
	mu sync.Mutex
	b  []byte
}

func (r *recording) Write(b []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.b = append(r.b, b...)
	return len(b), nil
}

func (r *recording) contains(b []byte) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return bytes.Contains(r.b, b)
}
