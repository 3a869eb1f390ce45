package node

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// offeringBoth returns the configuration of a client that offers both HTTP/1.1 and h2.
func (p *securedPort) offeringBoth(principal string) *tls.Config {
	config := p.tlsWith(p.ca.Client(principal))
	config.NextProtos = []string{"http/1.1", "h2"}
	return config
}

func TestAGRPCClientThatOffersBothProtocolsIsServedAtBothPorts(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx := startSecuredPort(t, "require", testKeyspace), t.Context()
		p.grant("  - {name: reader, grants: [{on: {prefix: _etcd/test/}, may: read}]}")
		if _, err := healthpb.NewHealthClient(dialPort(t, p.Addr(), p.offeringBoth("ops")).conn).Check(ctx, &healthpb.HealthCheckRequest{}); err != nil {
			t.Errorf("the node's own port: %v", err)
		}
		c := dialPort(t, p.etcdAddr, p.offeringBoth("ops"))
		if err := c.readKey(ctx); err != nil {
			t.Fatal(err)
		}
		watch, renewals := c.watchKey(ctx, t, 0), c.keepAliveStream(ctx, t)
		time.Sleep(6 * time.Minute)
		for range 5 {
			err := renewals.Send(&etcdpb.LeaseKeepAliveRequest{ID: 1})
			if _, recvErr := renewals.Recv(); err != nil || recvErr != nil {
				t.Fatal(err, recvErr)
			}
		}
		put := &etcdpb.PutRequest{Key: []byte("k"), Value: make([]byte, 1<<20)}
		if _, err := c.Put(ctx, put); err != nil {
			t.Fatal(err)
		}
		if resp, err := watch.Recv(); err != nil || len(resp.Events[0].Kv.Value) != 1<<20 {
			t.Errorf("a watch that was idle: %v", err)
		}
		_, err := dialPort(t, p.etcdAddr, p.offeringBoth("reader")).Put(ctx, put)
		wantEtcdError(t, "a reader's put", err, etcdpb.ErrPermissionDenied)
		_, err = c.Put(ctx, &etcdpb.PutRequest{Key: []byte("k"), Value: make([]byte, 3<<20)})
		wantPortError(t, "an oversized put", err, codes.ResourceExhausted, "larger than max")

		if err := p.term(); err != nil {
			t.Fatal(err)
		}
		_, err = watch.Recv()
		wantEtcdError(t, "a watch at a node that stops", err, etcdpb.ErrStopped)
	})
}

// A proxy sends the requests of all its clients over one connection.
func TestOneConnectionToTheEtcdPortCarriesJSONAndGRPC(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSecuredPort(t, "require", testKeyspace)
		if err := p.term(); err != nil {
			t.Fatal(err)
		}
		p.made = func(n *Node) { littleMemory(&n.memory) }
		p.start().ready()
		ops := p.as("ops")
		eventually(t, "read", ops.readKey)
		for i := range 4 { // their list has to pass through a file
			if _, err := ops.Put(t.Context(), &etcdpb.PutRequest{Key: nthSecret(i), Value: make([]byte, 1_000_000)}); err != nil {
				t.Fatal(err)
			}
		}

		web, url, dials := webClient(t, p.offeringBoth("ops")), "https://"+p.etcdAddr, 0
		tr := web.Transport.(*http.Transport)
		dial := tr.DialContext
		tr.ForceAttemptHTTP2, tr.DialContext = true, func(ctx context.Context, network, addr string) (net.Conn, error) {
			dials++
			return dial(ctx, network, addr)
		}
		requests, send := io.Pipe()
		defer send.Close()
		watch := bufio.NewReader(sendHTTP(t, web, url+"/v3/watch", io.MultiReader(strings.NewReader(`{"create_request":{"key":"aw=="}}`), requests)).Body)
		wantStreamed(t, watch, `"created":`)
		time.Sleep(time.Minute)
		wantHTTP(t, sendHTTP(t, web, url+"/v3/kv/put", strings.NewReader(`{"key":"aw==","value":"dg=="}`)), 200, `"header"`)
		wantStreamed(t, watch, `"dg=="`)
		wantHTTP(t, sendHTTP(t, web, url+"/v3/kv/range", strings.NewReader(`{"key":"AA==","range_end":"AA=="}`)), 200, `"5"}`)

		encoded, err := proto.Marshal(listSecrets(&etcdpb.RangeRequest{}))
		if err != nil {
			t.Fatal(err)
		}
		frame := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(encoded))), encoded...)
		call := func(headers ...string) *http.Response {
			return sendHTTP(t, web, url+etcdpb.KV_Range_FullMethodName, bytes.NewReader(frame), append(headers, "Content-Type", "application/grpc")...)
		}
		resp := call()
		body, err := io.ReadAll(resp.Body)
		var list etcdpb.RangeResponse
		if err != nil || resp.Trailer.Get("Grpc-Status") != "0" || proto.Unmarshal(body[5:], &list) != nil || len(list.Kvs) != 4 || dials != 1 {
			t.Errorf("gRPC: %s, %v, %d keys, %v, after %d connections", resp.Status, resp.Trailer, len(list.Kvs), err, dials)
		}
		wantHTTP(t, call("Origin", url), http.StatusForbidden, "web pages")
		p.wantNothingHeld()
	})
}

// gRPC reports an error with the HTTP status 200, which a JSON client would take for success.
func TestAClientThatOffersBothProtocolsIsRefusedInTheProtocolOfItsRequest(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx := startSecuredPort(t, "require", testKeyspace), testContext(t)
		p.grant("  - {name: app, grants: [{on: all, may: [read, write]}], limits: {connections: 1}}")
		if err := dialPort(t, p.etcdAddr, p.offeringBoth("app")).readKey(ctx); err != nil {
			t.Fatal(err)
		}
		wantPortError(t, "gRPC", dialPort(t, p.etcdAddr, p.offeringBoth("app")).readKey(ctx), codes.ResourceExhausted, "connections")
		web := webClient(t, p.offeringBoth("app"))
		web.Transport.(*http.Transport).ForceAttemptHTTP2 = true
		wantHTTP(t, sendHTTP(t, web, "https://"+p.etcdAddr+"/v3/kv/put", strings.NewReader(`{"key":"aw=="}`)), http.StatusTooManyRequests, "connections")
	})
}

func TestAFullPoolOfMessagesIsCalledOverloadAtEveryPort(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSecuredPort(t, "require", testKeyspace, func(c *Config) { c.Settings.MessageBytes = 512 << 10 })
		key, value := []byte("k"), make([]byte, 600<<10)
		for _, config := range []*tls.Config{p.tlsWith(p.ca.Client("ops")), p.offeringBoth("ops")} {
			etcd, native := dialPort(t, p.etcdAddr, config), pb.NewKVServiceClient(dialPort(t, p.Addr(), config).conn)
			for range 2 { // the second text comes from the table of headers
				_, err := etcd.Put(testContext(t), &etcdpb.PutRequest{Key: key, Value: value})
				wantEtcdError(t, "the etcd port", err, etcdpb.ErrTooManyRequests)
				_, err = native.Put(testContext(t), &pb.PutRequest{Key: key, Value: value})
				wantPortError(t, "the node's own port", err, codes.ResourceExhausted, "overloaded with large requests: retry later")
			}
			_, err := etcd.Put(testContext(t), &etcdpb.PutRequest{Key: key, Value: make([]byte, 6<<20)})
			wantPortError(t, "an oversized put", err, codes.ResourceExhausted, "larger than max")
		}
	})
}

func TestAnErrorNamesTheKeyAsTheCallerWroteIt(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSecuredPort(t, "require", testKeyspace, func(*Config) {})
		kv := pb.NewKVServiceClient(dialPort(t, p.Addr(), p.tlsWith(p.ca.Client("ops"))).conn)
		_, err := kv.Put(testContext(t), &pb.PutRequest{Key: []byte("x"), Value: make([]byte, 1<<20+1)})
		wantPortError(t, "a put above the limit of values", err, codes.InvalidArgument, `put "x"`)
	})
}
