package node

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/node/internal/cluster/membership"
)

// What callers other than the Go client need of a node: gRPC libraries of other languages, and health probes.

// Hazard: gRPC's C core reads an idle connection only every 5 s.
func TestAClientMayAnswerAPingLate(t *testing.T) { inVirtualTime(t, testAClientMayAnswerAPingLate) }

func testAClientMayAnswerAPingLate(t *testing.T) {
	c := dialRaw(t, newProc(t, "1").start().Addr())
	f := http2.NewFramer(c, c)
	if _, err := io.WriteString(c, http2.ClientPreface); err != nil || f.WriteSettings() != nil {
		t.Fatal(err)
	}
	nextPing := func() (*http2.PingFrame, error) {
		for {
			frame, err := f.ReadFrame()
			if ping, ok := frame.(*http2.PingFrame); ok || err != nil {
				return ping, err
			}
		}
	}
	ping, err := nextPing()
	if err != nil {
		t.Fatal(err)
	}
	time.Sleep(15 * time.Second)
	if err = f.WritePing(true, ping.Data); err == nil {
		_, err = nextPing()
	}
	if err != nil {
		t.Fatalf("after a late response: %v", err)
	}
	asked := time.Now()
	if _, err := nextPing(); err == nil || time.Since(asked) > 30*time.Second {
		t.Errorf("without a response: %v after %s", err, time.Since(asked))
	}
}

func TestEveryRefusalSaysNotDone(t *testing.T) { inVirtualTime(t, testEveryRefusalSaysNotDone) }

func testEveryRefusalSaysNotDone(t *testing.T) {
	p := newProc(t, "1").start()
	k, long := []byte("k"), bytes.Repeat([]byte("k"), base.MaxKeySize+1)
	refused := func(want codes.Code, req proto.Message) {
		t.Helper()
		name := strings.TrimSuffix(string(req.ProtoReflect().Descriptor().Name()), "Request")
		err := p.conn.Invoke(testContext(t), "/shardd.v1.KVService/"+name, req, new(pb.PutResponse))
		if status.Code(err) != want || rpc.OutcomeIn(err) != rpc.NotDone {
			t.Errorf("%s %.60s: %.200v with outcome %q, want %s", name, fmt.Sprint(req), err, rpc.OutcomeIn(err), want)
		}
	}
	refused(codes.Unavailable, &pb.PutRequest{Key: k})
	initAll(t, p, []*proc{p}, 2)
	eventually(t, "put", func(ctx context.Context) error {
		_, err := p.kv().Put(ctx, &pb.PutRequest{Key: k, Value: []byte("text")})
		return err
	})
	absent := &pb.BatchStep{Step: &pb.BatchStep_Check{Check: &pb.CheckStep{Key: k, Condition: &pb.CheckStep_Absent{Absent: true}}}}
	otherShard := &pb.BatchStep{Step: &pb.BatchStep_Put{Put: &pb.PutStep{Key: []byte("z")}}}
	addToText := &pb.BatchStep{Step: &pb.BatchStep_Modify{Modify: &pb.ModifyStep{Key: k, Operation: &pb.ModifyStep_Add{Add: 1}}}}
	for code, requests := range map[codes.Code][]proto.Message{
		codes.FailedPrecondition: {
			&pb.PutRequest{Key: k, IfVersion: new(uint64(0))}, &pb.DeleteRequest{Key: k, IfVersion: new(uint64(1))},
			&pb.BatchRequest{Steps: []*pb.BatchStep{absent}, ReturnValue: true}, &pb.BatchRequest{Steps: []*pb.BatchStep{absent, otherShard}},
			&pb.CommitRequest{Steps: []*pb.BatchStep{absent, otherShard}},
		},
		codes.InvalidArgument: {
			&pb.PutRequest{}, &pb.PutRequest{Key: long}, &pb.PutRequest{Key: k, Value: make([]byte, base.MaxValueSize+1)}, &pb.DeleteRequest{},
			&pb.DeleteRangeRequest{Start: k, End: k}, &pb.DeleteRangeRequest{Start: long}, &pb.BatchRequest{},
			&pb.BatchRequest{Steps: []*pb.BatchStep{{}}}, &pb.BatchRequest{Steps: []*pb.BatchStep{addToText}},
			&pb.CommitRequest{ReadTokens: [][]byte{k}}, &pb.ClaimRequest{}, &pb.GetRequest{}, &pb.ScanRequest{Limit: 1 << 30},
			&pb.MultiGetRequest{Keys: make([][]byte, 2000)},
		},
		codes.NotFound: {&pb.GetRequest{Key: []byte("absent")}},
	} {
		for _, req := range requests {
			refused(code, req)
		}
	}
}

// Hazard: a kubelet probes without TLS, and restarts every node once the cluster has certificates.
func TestProbesNeedNoTLS(t *testing.T) {
	for _, mode := range []string{"accept", "require"} {
		runInVirtualTime(t, mode, func(t *testing.T) {
			p := newProc(t, "1").withTLS(pkitest.New(t, base.ClusterID{}), 1, mode)
			p.http = "127.0.0.1:0"
			p.start()
			send := func(requests ...string) string {
				c := dialRaw(t, p.n.HTTPAddr())
				defer c.Close()
				const end = " HTTP/1.1\r\nHost: pod\r\n\r\n"
				if _, err := io.WriteString(c, strings.Join(requests, end)+end); err != nil {
					t.Fatal(err)
				}
				all, _ := io.ReadAll(c)
				return string(all)
			}
			want := func(code int, end string, requests ...string) {
				t.Helper()
				got := send(requests...)
				if !strings.HasPrefix(got, fmt.Sprint("HTTP/1.1 ", code)) || !strings.HasSuffix(got, end) || strings.Count(got, "HTTP/1.1") != 1 {
					t.Errorf("%q: %q, want only %d and %q", requests, got, code, end)
				}
			}
			want(http.StatusOK, "\r\nok\n", "GET /livez")
			want(http.StatusServiceUnavailable, membership.WaitingText+"\n", "GET /readyz")
			initAll(t, p, []*proc{p}, 1)
			eventually(t, "ready", func(context.Context) error { return p.n.checks.Ready() })
			want(http.StatusOK, "\nok\n", "GET /readyz?verbose")
			want(http.StatusOK, "\r\n\r\n", "HEAD /readyz")
			want(http.StatusOK, "\r\nok\n", "GET /livez", "GET /metrics") // a probe opens the way to nothing else
			if _, counted := p.n.secure.tls.PlainSince(); counted {
				t.Error("a probe counts as a client that still needs mode accept")
			}
			if mode == "require" {
				for _, request := range []string{"GET /metrics", "GET /livez/../metrics", "POST /livez"} {
					want(http.StatusBadRequest, "only HTTPS.\n", request)
				}
			}
		})
	}
}
