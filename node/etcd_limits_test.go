package node

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/protobuf/types/known/emptypb"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

func TestBadInputAtTheEtcdPortHarmsNothing(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx, web := startEtcd(t, 1, nil)[0], testContext(t), webClient(t, nil)
		c := dialPort(t, p.etcdAddr, nil)
		p.mustPut("k", "v", 0)

		_, err := c.Put(ctx, &etcdpb.PutRequest{Key: []byte("k"), Value: make([]byte, 1600<<10)})
		wantEtcdError(t, "a large put", err, etcdpb.ErrRequestTooLarge)
		_, err = c.Put(ctx, &etcdpb.PutRequest{Key: []byte("k"), Value: make([]byte, 2<<20)})
		wantPortError(t, "a larger put", err, codes.ResourceExhausted, "larger than max")
		nested := func(depth int) *etcdpb.TxnRequest {
			txn := &etcdpb.TxnRequest{}
			for range depth {
				txn = &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{{Request: &etcdpb.RequestOp_RequestTxn{RequestTxn: txn}}}}
			}
			return txn
		}
		_, err = c.Txn(ctx, nested(1000))
		wantEtcdError(t, "a deep transaction", err, etcdpb.ErrTooManyOps)
		_, err = c.Txn(ctx, nested(6000))
		wantEtcdError(t, "a deeper transaction", err, etcdpb.ErrTooManyOps)
		garbage := &emptypb.Empty{}
		garbage.ProtoReflect().SetUnknown([]byte{0x0a, 0xff, 0xff})
		wantPortError(t, "garbage", c.callAny(ctx, etcdpb.KV_Put_FullMethodName, garbage), codes.Internal, "invalid wire-format")

		for _, test := range []struct{ path, body, want string }{
			{"kv/put", `{"key":`, "unexpected EOF"},
			{"kv/put", `{"key":"not base64!"}`, "invalid value"},
			{"kv/put", ``, "etcdserver: key is not provided"},
			{"kv/put", `{"key":"aw==","value":"` + strings.Repeat("A", 2200<<10) + `"}`, "etcdserver: request is too large"},
			{"kv/txn", strings.Repeat(`{"success":[{"request_txn":`, 200) + "{}" + strings.Repeat("}]}", 200), "too many operations"},
			{"kv/txn", strings.Repeat("[", 20_000), "exceeded max depth"},
			{"watch", `<html>`, "invalid character"},
		} {
			wantHTTP(t, sendHTTP(t, web, "http://"+p.etcdAddr+"/v3/"+test.path, strings.NewReader(test.body)), http.StatusBadRequest, test.want)
		}

		// The server responds if it can, and closes each of these connections.
		chunked := func(size int) string {
			return fmt.Sprintf("Transfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n", size, bytes.Repeat([]byte(" "), size))
		}
		for _, test := range []struct{ input, want string }{
			{"", ""},
			{"\x16\x03\x01\x00\x05hello", ""},
			{"\x00\x01\x02\x03\r\n\r\n", "400 Bad Request"},
			{"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff\xff\xff\xff\xff\xff\xff\xff", ""},
			{"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000000\r\n\r\n", "request is too large"},
			{"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\n" + chunked(5<<20+1), "request is too large"},
			{"POST /v3/watch HTTP/1.1\r\nHost: x\r\n" + chunked(33<<10), "request is too large"},
			{"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{", "400 Bad Request"},
		} {
			conn := dialRaw(t, p.etcdAddr)
			if _, err := io.WriteString(conn, test.input); err != nil {
				t.Fatal(err)
			}
			if err := conn.SetReadDeadline(time.Now().Add(30 * time.Second)); err != nil {
				t.Fatal(err)
			}
			if got, err := io.ReadAll(conn); !bytes.Contains(got, []byte(test.want)) || errors.Is(err, os.ErrDeadlineExceeded) {
				t.Errorf("%.70q: got %.300q (%v), want %q", test.input, got, err, test.want)
			}
		}
		if count, revision := p.countKeys(); count != 1 || revision != 2 {
			t.Errorf("afterwards: %d keys at revision %d", count, revision)
		}
	})
}

func TestTheEtcdPortHasItsOwnShareOfConnections(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, func(c *Config) { c.MaxFiles = 256 })[0]
		files := p.n.files
		if whole := divideFiles(256); files.etcd < 4 || files.etcd+files.conns != whole.conns {
			t.Fatalf("%+v is not a division of %+v", files, whole)
		}
		for range files.etcd {
			dialRaw(t, p.etcdAddr)
		}
		began := time.Now()
		if _, err := dialRaw(t, p.etcdAddr).Read(make([]byte, 1)); err == nil || time.Since(began) > time.Second {
			t.Errorf("a connection above the limit: %v after %s", err, time.Since(began))
		}
		if got := fmt.Sprint(p.n.filesCheck()); !strings.Contains(got, "etcd's clients may have only") {
			t.Errorf("health check: %s", got)
		}
		eventually(t, "a read once the silent connections are closed", dialPort(t, p.etcdAddr, nil).readKey)
	})
}

func TestPartlyReceivedEtcdRequestsAreBounded(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		// gRPC and JSON get half of this each.
		p, ctx, web := startEtcd(t, 1, func(c *Config) { c.Settings.MessageBytes = 1 << 20 })[0], testContext(t), webClient(t, nil)
		_, err := p.Put(ctx, &etcdpb.PutRequest{Key: []byte("k"), Value: make([]byte, 600<<10)})
		wantEtcdError(t, "gRPC", err, etcdpb.ErrTooManyRequests)
		for range 3 {
			p.mustPut("k", strings.Repeat("v", 400<<10), 0)
		}

		put := func(base64Bytes int) *http.Response {
			return sendHTTP(t, web, "http://"+p.etcdAddr+"/v3/kv/put", strings.NewReader(`{"key":"aw==","value":"`+strings.Repeat("A", base64Bytes)+`"}`))
		}
		stalled := dialRaw(t, p.etcdAddr)
		fmt.Fprintf(stalled, "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n%s", make([]byte, 500<<10))
		time.Sleep(time.Second)
		wantHTTP(t, put(100<<10), http.StatusTooManyRequests, "etcdserver: too many requests")
		wantHTTP(t, put(4), 200, `"header"`)
		time.Sleep(30 * time.Second)
		wantHTTP(t, put(100<<10), 200, `"header"`)
	})
}

// smallWindow keeps a client from taking a response before it reads it.
func smallWindow() grpc.DialOption { return grpc.WithStaticStreamWindowSize(64 << 10) }

func TestUnreadEtcdResponsesHoldMemoryUntilOthersNeedIt(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, func(c *Config) { c.Settings.MemoryBytes, c.Etcd.Keyspace = 64<<20, "" })[0]
		ctx, read := t.Context(), &etcdpb.RangeRequest{Key: []byte("k")}
		mustCreateKeyspace(p, "other")
		at := func(name string) *portClient {
			return dialPort(t, p.etcdAddr, nil, grpc.WithAuthority(name), smallWindow())
		}
		stalled, healthy, neighbour := at(testKeyspace), at(testKeyspace), at("other")
		for _, c := range []*portClient{healthy, neighbour} {
			if _, err := c.Put(ctx, &etcdpb.PutRequest{Key: read.Key, Value: make([]byte, 1_000_000)}); err != nil {
				t.Fatal(err)
			}
		}
		// request returns once the server has a response or an error.
		request := func() (s grpc.ClientStream, responded bool) {
			s, err := stalled.conn.NewStream(ctx, &grpc.StreamDesc{}, etcdpb.KV_Range_FullMethodName)
			if err != nil {
				t.Fatal(err)
			}
			err = s.SendMsg(read)
			header, headerErr := s.Header()
			if err = errors.Join(err, headerErr); err != nil {
				t.Fatal(err)
			}
			return s, header != nil
		}
		slow, _ := request()
		time.Sleep(time.Minute)
		if err := slow.RecvMsg(&etcdpb.RangeResponse{}); err != nil {
			t.Fatalf("a slow client while memory is plentiful: %v", err)
		}

		for unread := int64(0); ; unread += 1_000_000 {
			if s, responded := request(); !responded {
				wantEtcdError(t, "a read beyond the budget", s.RecvMsg(&etcdpb.RangeResponse{}), etcdpb.ErrTooManyRequests)
				break
			} else if unread > p.n.memory.keyspaceRequests {
				t.Fatalf("%d bytes of responses are unread", unread)
			}
		}
		wantEtcdError(t, "another client of the keyspace", healthy.readKey(ctx), etcdpb.ErrTooManyRequests)
		if err := neighbour.readKey(ctx); err != nil {
			t.Errorf("another keyspace: %v", err)
		}
		time.Sleep(7 * time.Second)
		if err := healthy.readKey(ctx); err != nil || stalled.conn.GetState() == connectivity.Ready {
			t.Errorf("after the timeout: %v, and the stalled connection is %s", err, stalled.conn.GetState())
		}
	})
}

func TestUnreadEtcdEventsHoldMemoryUntilOthersNeedIt(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx := startEtcd(t, 1, func(c *Config) { c.Settings.MemoryBytes = 256 << 20 })[0], testContext(t)
		revision := p.mustPut("k", strings.Repeat("v", 1_000_000), 0)
		healthy := dialPort(t, p.etcdAddr, nil)
		receive := func() time.Duration {
			began := time.Now()
			if resp, err := healthy.watchKey(ctx, t, revision).Recv(); err != nil || len(resp.Events) != 1 {
				t.Fatalf("%d events, %v", len(resp.GetEvents()), err)
			}
			return time.Since(began)
		}
		// The budget holds 16 of these events, and one connection may hold 4.
		var stalled []*portClient
		for _, watches := range []int{5, 4, 4, 4} {
			if took := receive(); took > 500*time.Millisecond {
				t.Errorf("beside %d stalled connections, an event took %s", len(stalled), took)
			}
			stalled = append(stalled, dialPort(t, p.etcdAddr, nil, smallWindow()))
			for range watches {
				stalled[len(stalled)-1].watchKey(ctx, t, revision)
			}
			time.Sleep(100 * time.Millisecond)
		}
		if took := receive(); took < time.Second || took > 7*time.Second {
			t.Errorf("with the budget used up, an event took %s", took)
		}
		time.Sleep(10 * time.Millisecond)
		if state := stalled[0].conn.GetState(); state == connectivity.Ready {
			t.Errorf("the connection that has stalled first is %s", state)
		}
	})
}
