package node

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"runtime/pprof"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/pki/tokens"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
	"github.com/shardd/shardd/node/internal/port/httpapi"
)

// whoMay is the expected outcome of every route to every kind of caller, written by hand: the product's own table is what it
// checks.
const whoMay = "testdata/who-may.txt"

var showTable = flag.Bool("show-who-may", false, "print the table as the server answers, to compare it with "+whoMay)

// visitor is one column of the table: a kind of caller.
type visitor struct {
	name  string
	files pki.Files // CA alone: no certificate
	token string
	plain bool

	*proc // its connection
	web   *http.Client
}

// connect dials as the visitor would. It does without the product's client, which keeps an expired certificate back.
func (v *visitor) connect(t *testing.T, to *proc) {
	t.Helper()
	config := &tls.Config{InsecureSkipVerify: true} // certificates of nodes name no hosts
	if v.files.Cert != "" {
		pair, err := tls.LoadX509KeyPair(v.files.Cert, v.files.Key)
		if err != nil {
			t.Fatal(err)
		}
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }
	}
	security := credentials.NewTLS(config)
	if v.plain {
		security = insecure.NewCredentials()
	}
	v.proc = &proc{t: t, name: v.name, conn: to.connect(grpc.WithTransportCredentials(security)), n: to.n}
	v.web = webClient(t, config)
}

// with adds the visitor's token to a call.
func (v *visitor) with(ctx context.Context) context.Context {
	if v.token == "" {
		return ctx
	}
	return metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+v.token)
}

// asked has the requests that say something; the others are empty, which is harmless to whoever is let in: it is a read,
// or invalid.
var asked = map[string]proto.Message{
	pb.KVService_Get_FullMethodName:               &pb.GetRequest{Key: []byte("own/k")},
	pb.KVService_MultiGet_FullMethodName:          &pb.MultiGetRequest{Keys: [][]byte{[]byte("own/k")}},
	pb.KVService_Put_FullMethodName:               &pb.PutRequest{Key: []byte("own/k")},
	pb.KVService_Delete_FullMethodName:            &pb.DeleteRequest{Key: []byte("own/k")},
	pb.KVService_DeleteRange_FullMethodName:       &pb.DeleteRangeRequest{Start: []byte("own/k"), End: []byte("own/l")},
	pb.KVService_Scan_FullMethodName:              &pb.ScanRequest{Start: []byte("own/"), End: []byte("own0")},
	pb.KVService_Count_FullMethodName:             &pb.CountRequest{Start: []byte("own/"), End: []byte("own0")},
	pb.KVService_Estimate_FullMethodName:          &pb.EstimateRequest{Start: []byte("own/"), End: []byte("own0")},
	pb.RouteService_Lookup_FullMethodName:         &pb.LookupRequest{Key: base.UserKey([]byte("own/k"))},
	pb.AdminService_ExplainAccess_FullMethodName:  &pb.ExplainAccessRequest{Key: []byte("own/k")},
	pb.AdminService_HotKeys_FullMethodName:        &pb.HotKeysRequest{ShardId: 2},
	pb.AdminService_DescribeShard_FullMethodName:  &pb.DescribeShardRequest{ShardId: 2},
	pb.AdminService_SetBalance_FullMethodName:     &pb.SetBalanceRequest{Pause: []string{"nothing"}},
	pb.AdminService_ApplyZones_FullMethodName:     &pb.ApplyZonesRequest{DryRun: true},
	pb.AdminService_ClusterStatus_FullMethodName:  &pb.ClusterStatusRequest{},
	pb.AdminService_TransferLeader_FullMethodName: &pb.TransferLeaderRequest{ShardId: 2, ToNode: 99},
	pb.KVService_Batch_FullMethodName: &pb.BatchRequest{Steps: []*pb.BatchStep{
		{Step: &pb.BatchStep_Put{Put: &pb.PutStep{Key: []byte("own/k")}}},
	}},
	pb.KVService_Commit_FullMethodName:      &pb.CommitRequest{Steps: []*pb.BatchStep{putStep("own/k", "")}},
	pb.KVService_Claim_FullMethodName:       &pb.ClaimRequest{Steps: []*pb.BatchStep{putStep("own/k", "")}, HoldMs: 1},
	pb.KVService_Lock_FullMethodName:        &pb.LockRequest{Keys: [][]byte{[]byte("own/k")}, NoWait: true, HoldMs: 1},
	pb.WatchService_Watch_FullMethodName:    &pb.WatchRequest{Start: []byte("own/"), End: []byte("own0")},
	pb.WatchService_Changes_FullMethodName:  &pb.ChangesRequest{Start: []byte("own/"), End: []byte("own0")},
	pb.ViewService_OpenView_FullMethodName:  &pb.OpenViewRequest{TtlMs: 1, Ranges: []*pb.ViewRange{{Start: []byte("own/"), End: []byte("own0")}}},
	pb.ViewService_GetInView_FullMethodName: &pb.GetInViewRequest{Keys: [][]byte{[]byte("own/k")}},
	pb.ViewService_ScanView_FullMethodName:  &pb.ScanViewRequest{Start: []byte("own/"), End: []byte("own0")},
}

// Answers of the table.
const (
	letIn  = "yes"
	denied = "-"
)

// refusedTLS is in the errors of a dialler whose certificate is not accepted.
const refusedTLS = "remote error: tls: "

// cutOff reports whether a call or visit has met a connection that was closed before its reason was read: the next one tells.
func cutOff(response string) bool {
	return strings.Contains(response, "broken pipe") || strings.Contains(response, "connection reset") || strings.Contains(response, "EOF")
}

// untilTold repeats a request that was cut off.
func untilTold(ctx context.Context, ask func() string) string {
	for {
		if response := ask(); !cutOff(response) || ctx.Err() != nil {
			return response
		}
	}
}

// call makes a call and says whether it was let in.
func (v *visitor) call(ctx context.Context, method string, stream bool) string {
	ctx, cancel := context.WithCancel(v.with(ctx))
	defer cancel()
	req := asked[method]
	if req == nil {
		req = &emptypb.Empty{}
	}
	var err error
	switch {
	case method == rpcpolicy.ClientStream:
		return v.operate(ctx)
	case method == pb.SharedWatchService_Watches_FullMethodName:
		err = v.startSharedWatch(ctx)
	case stream:
		desc := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
		var s grpc.ClientStream
		if s, err = v.conn.NewStream(ctx, desc, method); err == nil {
			_ = s.SendMsg(req) // RecvMsg has the reason
			_ = s.CloseSend()
			err = s.RecvMsg(&emptypb.Empty{})
		}
	default:
		err = v.conn.Invoke(ctx, method, req, &emptypb.Empty{})
	}
	return letInOrDenied(err)
}

// startSharedWatch returns the error of the stream, or that of its first watch.
func (v *visitor) startSharedWatch(ctx context.Context) error {
	s, err := pb.NewSharedWatchServiceClient(v.conn).Watches(ctx)
	if err != nil {
		return err
	}
	start := asked[pb.WatchService_Watch_FullMethodName].(*pb.WatchRequest)
	_ = s.Send(&pb.WatchesRequest{Commands: []*pb.WatchCommand{{Id: 1, Start: start, Credit: 1}}}) // Recv has the reason
	for {
		resp, err := s.Recv()
		if err != nil {
			return err
		}
		if d := resp.Deliveries; len(d) > 0 {
			return status.Error(codes.Code(d[0].Code), d[0].Message)
		}
	}
}

func letInOrDenied(err error) string {
	switch status.Code(err) {
	case codes.PermissionDenied, codes.Unauthenticated:
		return denied
	case codes.Unavailable:
		if strings.Contains(err.Error(), refusedTLS) || rpc.TLSMismatch(err) {
			return denied
		}
		return err.Error() // neither
	}
	return letIn
}

// operate sends one operation on a stream of clients.
func (v *visitor) operate(ctx context.Context) string {
	s, err := rpc.OpenBatch(ctx, v.conn, rpc.ClassClient)
	if err != nil {
		return letInOrDenied(errors.Unwrap(err))
	}
	defer s.Close()
	op := wire.Op{Code: wire.OpGet, Shard: 2, Version: 1, Req: 1, Key: base.UserKey([]byte("own/k"))}
	if err := s.Send(op.Append(rpc.GetBuffer(op.Size()))); err != nil {
		return err.Error()
	}
	c := &opClient{s: s}
	resp, err := c.next()
	switch {
	case err != nil:
		return err.Error()
	case resp.Flags&wire.FlagDenied != 0:
		return denied
	}
	return letIn
}

// dataRequests has a valid request for each route of the HTTP API for data: what replaces the path, and the body. A request that is
// invalid would be rejected before its keys are checked.
var dataRequests = map[string]string{
	"GET /v1/kv/{key}":    "/v1/kv/own/k",
	"HEAD /v1/kv/{key}":   "/v1/kv/own/k",
	"PUT /v1/kv/{key}":    "/v1/kv/own/k 1",
	"DELETE /v1/kv/{key}": "/v1/kv/own/k",
	"POST /v1/kv/{key}":   "/v1/kv/own/n?add=1",
	"GET /v1/kv":          "/v1/kv?prefix=own/",
	"DELETE /v1/kv":       "/v1/kv?prefix=own/k",
	"GET /v1/count":       "/v1/count?prefix=own/",
	"GET /v1/estimate":    "/v1/estimate?prefix=own/",
	"POST /v1/begin":      "/v1/begin",
	"POST /v1/batch":      `/v1/batch {"steps": [{"op": "del", "key": "own/k"}]}`,
	"GET /v1/watch":       "/v1/watch?prefix=own/",
	"POST /v1/watch":      "/v1/watch?prefix=own/ cursor",
	"GET /v1/changes":     "/v1/changes?prefix=own/",
}

// visit asks for a page and says whether it was shown. A method may precede the path, and then a body may follow it.
func (v *visitor) visit(ctx context.Context, path string) string {
	method := http.MethodGet
	if first, rest, ok := strings.Cut(path, " "); ok {
		method, path = first, rest
	}
	path, send, _ := strings.Cut(path, " ")
	scheme := "https://"
	if v.plain {
		scheme = "http://"
	}
	req, err := http.NewRequestWithContext(ctx, method, scheme+v.n.HTTPAddr()+path, strings.NewReader(send))
	if err != nil {
		return err.Error()
	}
	if v.token != "" {
		req.Header.Set("Authorization", "Bearer "+v.token)
	}
	resp, err := v.web.Do(req)
	if err != nil {
		if strings.Contains(err.Error(), refusedTLS) {
			return denied
		}
		return err.Error()
	}
	defer resp.Body.Close()
	if resp.Header.Get("Content-Type") == "application/x-ndjson" { // a watch, which does not end
		return letIn
	}
	body, err := io.ReadAll(resp.Body)
	switch {
	case err != nil:
		return err.Error()
	case resp.StatusCode == http.StatusUnauthorized, resp.StatusCode == http.StatusForbidden,
		resp.StatusCode == http.StatusBadRequest && bytes.Contains(body, []byte("only HTTPS")),
		resp.StatusCode == http.StatusBadRequest && v.plain && method == http.MethodHead: // the same, without the body
		return denied
	}
	return letIn
}

// visitors returns all kinds of callers, in the order of the columns.
func visitors(t *testing.T, ca *pkitest.CA, sign, other *tokens.Signer) []*visitor {
	t.Helper()
	none, day := pki.Files{CA: ca.File}, 24*time.Hour
	foreign := pkitest.New(t, base.ClusterID{}).Node(3)
	foreign.CA = ca.File
	token := func(s *tokens.Signer, from time.Time) string {
		text, err := s.Token(pki.Identity{Cluster: ca.Cluster, Principal: "own"}, from, time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		return text
	}
	valid := token(sign, time.Now())
	return []*visitor{
		{name: "nobody", files: none},
		{name: "unnamed", files: ca.Client("stranger")},
		{name: "other", files: ca.Client("other")},
		{name: "own", files: ca.Client("own")},
		{name: "admin", files: ca.Client("ops")},
		{name: "node", files: ca.Node(3)},
		{name: "removed", files: ca.Node(9)},
		{name: "foreign", files: foreign},
		{name: "expired", files: ca.Issue(pki.Request{Identity: pki.Identity{Principal: "ops"}, From: time.Now().Add(-2 * day), TTL: day})},
		{name: "serial", files: ca.Client("ops")},
		{name: "node-serial", files: ca.Node(3)},
		{name: "banned", files: ca.Client("eve")},
		{name: "token", files: none, token: valid},
		{name: "old-token", files: none, token: token(sign, time.Now().Add(-2*time.Hour))},
		{name: "bad-token", files: none, token: token(other, time.Now())},
		{name: "plain", plain: true, token: valid},
	}
}

func serialOf(t *testing.T, f pki.Files) string {
	t.Helper()
	pair, err := tls.LoadX509KeyPair(f.Cert, f.Key)
	if err != nil {
		t.Fatal(err)
	}
	return pki.Serial(pair.Leaf)
}

// Every route of the running server answers every kind of caller as the table says. A route that is not in the table fails.
//
// This test runs on the real clock, because pprof's pages wait for the Go runtime, which stops virtual time.
func TestWhoMayCallWhat(t *testing.T) {
	t.Parallel()
	ca := pkitest.New(t, base.ClusterID{})
	p := newProc(t, "1").withTLS(ca, 1, "")
	tune := p.tune
	p.http, p.tune = "127.0.0.1:0", func(c *Config) {
		tune(c)
		c.PProf = true
	}
	p.start()
	initAll(t, p, []*proc{p}, 1)
	sign, err := tokens.NewSigner()
	if err != nil {
		t.Fatal(err)
	}
	other, err := tokens.NewSigner()
	if err != nil {
		t.Fatal(err)
	}
	all := visitors(t, ca, sign, other)
	byName := map[string]*visitor{}
	for _, v := range all {
		byName[v.name] = v
		v.connect(t, p)
	}
	eventually(t, "the placement driver has run", func(ctx context.Context) error {
		_, err := p.admin().Why(ctx, &pb.WhyRequest{Subject: &pb.WhyRequest_ShardId{ShardId: 1}})
		return err
	})
	ctx := testContext(t)
	if r, err := p.admin().ApplyAccess(ctx, &pb.ApplyAccessRequest{Yaml: fmt.Sprintf(`principals:
  - {name: ops, grants: [{admin: true}]}
  - {name: eve, grants: [{admin: true}]}
  - {name: own, grants: [{on: {prefix: own/}, may: [read, write]}]}
  - {name: other, grants: [{on: {prefix: other/}, may: [read, write]}]}
revoked: [{principal: eve}, {serial: %q}, {serial: %q}]
tokenKeys: [{name: k, key: %q}]
`, serialOf(t, byName["serial"].files), serialOf(t, byName["node-serial"].files), sign.Key())}); err != nil || len(r.Behind) > 0 {
		t.Fatalf("%v %v", r, err)
	}
	if err := p.member().fences.Change(engine.FenceChange{Add: []engine.Fence{{Store: 9}}}); err != nil {
		t.Fatal(err)
	}
	// While one profile is taken another one is refused at once, to those who may.
	if err := pprof.StartCPUProfile(io.Discard); err == nil {
		defer pprof.StopCPUProfile()
	}

	routes := map[string]func(*visitor) string{}
	streams := map[string]bool{healthpb.Health_Watch_FullMethodName: true}
	for service, info := range p.n.server.GetServiceInfo() {
		for _, m := range info.Methods {
			streams["/"+service+"/"+m.Name] = m.IsClientStream || m.IsServerStream
		}
	}
	for _, m := range p.n.late.methods() {
		streams[m] = true
	}
	for m, stream := range streams {
		routes[m] = func(v *visitor) string { return untilTold(ctx, func() string { return v.call(ctx, m, stream) }) }
	}
	paths := []string{"/there-is-no-such-page"}
	for _, page := range p.n.pages() {
		paths = append(paths, strings.TrimSuffix(strings.TrimPrefix(page.pattern, "GET "), "{$}"))
	}
	for _, path := range paths {
		routes[strings.TrimPrefix(path, "POST ")] = func(v *visitor) string {
			return untilTold(ctx, func() string { return v.visit(ctx, path+"?seconds=0.01") })
		}
	}
	for _, r := range httpapi.Routes() {
		route := r.Method + " " + r.Path
		if dataRequests[route] == "" {
			t.Fatalf("%s has no request in dataRequests, and needs a line in %s", route, whoMay)
		}
		routes[route] = func(v *visitor) string {
			return untilTold(ctx, func() string { return v.visit(ctx, r.Method+" "+dataRequests[route]) })
		}
	}

	got := make(map[string][]string)
	var mu sync.Mutex
	var wg sync.WaitGroup
	for i, v := range all {
		wg.Go(func() {
			for route, ask := range routes {
				response := ask(v)
				mu.Lock()
				if got[route] == nil {
					got[route] = make([]string, len(all))
				}
				got[route][i] = response
				mu.Unlock()
			}
		})
	}
	wg.Wait()
	want := readWhoMay(t, all)
	for _, route := range slices.Sorted(keysOf(got)) {
		if *showTable {
			fmt.Println(route, strings.Join(got[route], " "))
		}
		if want[route] == nil {
			t.Errorf("%s has no line in %s: who may call it?", route, whoMay)
			continue
		}
		for i, v := range all {
			if got[route][i] != want[route][i] {
				t.Errorf("%s called by %s: %s, want %s", route, v.name, got[route][i], want[route][i])
			}
		}
		delete(want, route)
	}
	for route := range want {
		t.Errorf("%s has %s, and there is no such route", whoMay, route)
	}
}

func keysOf[V any](m map[string]V) func(func(string) bool) {
	return func(yield func(string) bool) {
		for k := range m {
			if !yield(k) {
				return
			}
		}
	}
}

// readWhoMay reads the table: lines of a route and an outcome to each caller. Routes of a service follow its name.
func readWhoMay(t *testing.T, all []*visitor) map[string][]string {
	t.Helper()
	text, err := os.ReadFile(whoMay)
	if err != nil {
		t.Fatal(err)
	}
	out, service, head := map[string][]string{}, "", false
	for in := bufio.NewScanner(bytes.NewReader(text)); in.Scan(); {
		line, _, _ := strings.Cut(in.Text(), "#")
		f := strings.Fields(line)
		switch {
		case len(f) == 0:
		case !head:
			head = true
			if !slices.EqualFunc(f, all, func(name string, v *visitor) bool { return name == v.name }) {
				t.Fatalf("%s has the columns %v", whoMay, f)
			}
		case len(f) == 1:
			service = f[0]
		case len(f) == len(all)+2 && strings.HasPrefix(f[1], "/"): // an HTTP method and a path
			out[f[0]+" "+f[1]] = f[2:]
		case len(f) != len(all)+1:
			t.Fatal(errors.New("not an answer for each caller: " + line))
		case strings.HasPrefix(f[0], "/"):
			out[f[0]] = f[1:]
		default:
			out["/"+service+"/"+f[0]] = f[1:]
		}
	}
	return out
}
