package workload

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/rpc"
)

// Ports is how a program without the Go client reaches a cluster. Each call goes to a random node, on a new connection.
type Ports struct {
	GRPC, HTTP func() []string // the addresses of the nodes, as they are now
	Dial       func(ctx context.Context, addr string) (net.Conn, error)
}

// unary calls KVService.
func (p Ports) unary(rnd *rand.Rand, call func(pb.KVServiceClient) error) error {
	cc, err := grpc.NewClient("passthrough:///"+oneOf(rnd, p.GRPC()...), grpc.WithContextDialer(p.Dial),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer cc.Close()
	return call(pb.NewKVServiceClient(cc))
}

// httpRequest is a request to the HTTP API.
type httpRequest struct {
	method, target, body string // target follows /v1/
	header               map[string]string
}

// httpError is a response whose status is not 200.
type httpError struct {
	status int
	body   []byte
}

func (e *httpError) Error() string { return fmt.Sprintf("status %d: %s", e.status, e.body) }

// stream sends a request, and passes the body of its response to read.
func (p Ports) stream(ctx context.Context, rnd *rand.Rand, r httpRequest, read func(io.Reader) error) error {
	req, err := http.NewRequestWithContext(ctx, r.method, "http://"+oneOf(rnd, p.HTTP()...)+"/v1/"+r.target, strings.NewReader(r.body))
	if err != nil {
		return err
	}
	for name, value := range r.header {
		req.Header.Set(name, value)
	}
	// The context that the transport passes to a dial does not end with the request.
	dial := func(_ context.Context, _, addr string) (net.Conn, error) { return p.Dial(ctx, addr) }
	resp, err := (&http.Transport{DialContext: dial, DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		body, _ := io.ReadAll(resp.Body) // a part of the body only makes the error less definite
		return &httpError{resp.StatusCode, body}
	}
	return read(resp.Body)
}

// send sends a request, and returns the body of its response.
func (p Ports) send(ctx context.Context, rnd *rand.Rand, r httpRequest) (body []byte, err error) {
	err = p.stream(ctx, rnd, r, func(in io.Reader) (err error) {
		body, err = io.ReadAll(in)
		return err
	})
	return body, err
}

// asClientError wraps an error of KVService or of the HTTP API in one of the Go client, if a fault can explain it.
func asClientError(err error) error {
	code, httpStatus := status.Code(err), 0
	if e, ok := errors.AsType[*httpError](err); ok {
		httpStatus = e.status
	}
	switch {
	case code == codes.OutOfRange, httpStatus == http.StatusGone:
		return fmt.Errorf("%w: %w", client.ErrSnapshotLost, err)
	case err == nil, code == codes.InvalidArgument, httpStatus == http.StatusBadRequest:
		return err
	}
	return fmt.Errorf("%w: %w", client.ErrUnavailable, err)
}

// isNotDone reports whether an error of KVService or of the HTTP API says that a write has not happened and never will.
func isNotDone(err error) bool {
	if e, ok := errors.AsType[*httpError](err); ok {
		var body struct{ Outcome string }
		return json.Unmarshal(e.body, &body) == nil && body.Outcome == "NOT_DONE"
	}
	return rpc.OutcomeIn(err) == rpc.NotDone
}
