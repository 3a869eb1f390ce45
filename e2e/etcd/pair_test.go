package etcd

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"slices"
	"testing"
	"time"

	gocmp "github.com/google/go-cmp/cmp"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/base"
)

// requestLimit turns a request that hangs into a failure. It is far above what a busy machine needs.
const requestLimit = 2 * time.Minute

// pair is a keyspace and an etcd that have received the same requests. Its methods end the test at the first difference.
type pair struct {
	t       *testing.T
	gen     *generator
	cluster *harness.Cluster
	name    string
	etcd    *embed.Etcd

	reference endpoint   // of etcd
	nodes     []endpoint // of the keyspace
	caller    login      // who sends the requests
	root      login      // who sends the requests that the pair needs for itself
	streams   []*streamPair
	lastStart int64          // the highest start revision of any watch
	repeats   map[int64]bool // the revisions that have changed a key twice, as of the last syncWatches

	imported bool // the keyspace has continued at a higher revision than etcd

	responses, asJSON, errors, events int // how many were compared
}

// endpoint is a port that serves etcd's API.
type endpoint struct {
	addr, host string
	token      *string // of the next request
	conn       *grpc.ClientConn
	http       *http.Client
}

func newPair(t *testing.T, c *harness.Cluster, seed uint64) *pair {
	p := &pair{t: t, gen: newGenerator(seed), cluster: c, name: createKeyspace(t, c), repeats: map[int64]bool{}}
	p.etcd = startEtcd(t, etcdConfig(t))
	p.connect()
	p.reopenStreams()
	return p
}

func (p *pair) connect() {
	p.reference = connect(p.t, p.etcd.Clients[0].Addr().String(), "localhost", &p.caller.etcd)
	for _, addr := range p.cluster.EtcdAddrs() {
		p.nodes = append(p.nodes, connect(p.t, addr, hostOf(p.name), &p.caller.keyspace))
	}
}

// etcdConfig returns the settings of a new etcd with one member.
func etcdConfig(t *testing.T) *embed.Config {
	ports := harness.FreePorts(t, 2)
	clients, peers := []url.URL{{Scheme: "http", Host: ports[0]}}, []url.URL{{Scheme: "http", Host: ports[1]}}
	cfg := embed.NewConfig()
	cfg.BcryptCost, cfg.AuthTokenTTL = uint(bcrypt.MinCost), 3600
	cfg.Dir, cfg.UnsafeNoFsync, cfg.EnableGRPCGateway = t.TempDir(), true, true
	cfg.ListenClientUrls, cfg.AdvertiseClientUrls, cfg.ListenPeerUrls, cfg.AdvertisePeerUrls = clients, clients, peers, peers
	cfg.InitialCluster = cfg.InitialClusterFromName(cfg.Name)
	cfg.ZapLoggerBuilder = embed.NewZapLoggerBuilder(zap.NewExample(zap.IncreaseLevel(zap.PanicLevel))) // only why etcd crashes
	return cfg
}

func startEtcd(t *testing.T, cfg *embed.Config) *embed.Etcd {
	e := must(embed.StartEtcd(cfg))(t)
	t.Cleanup(e.Close)
	select {
	case <-e.Server.ReadyNotify():
	case <-time.After(requestLimit):
		t.Fatal("etcd has not started")
	}
	return e
}

func connect(t *testing.T, addr, host string, token *string) endpoint {
	conn := must(grpc.NewClient("passthrough:///"+addr, grpc.WithAuthority(host), grpc.WithNoProxy(), grpc.WithPerRPCCredentials(bearer{token}),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32))))(t)
	e := endpoint{addr: addr, host: host, token: token, conn: conn, http: &http.Client{Transport: &http.Transport{}, Timeout: requestLimit}}
	t.Cleanup(func() {
		_ = conn.Close()
		e.http.CloseIdleConnections()
	})
	return e
}

func (p *pair) revision() int64 { return p.etcd.Server.KV().Rev() }

// split splits the keyspace at n random rows. In the long run it also moves the leaders, and with them the sequencer.
func (p *pair) split(n int) {
	var keys [][]byte
	for row, err := range p.cluster.DB().Prefix(base.KeyspacePrefix(p.name)).Scan(p.t.Context(), client.KeysOnly()) {
		keys = append(keys, bytes.Clone(must(row, err)(p.t).Key))
	}
	for range n {
		// The number of rows depends on the sweep, and must not change the requests that follow.
		key, leader := keys[int(p.gen.Float64()*float64(len(keys)))], p.cluster.ID(p.gen.IntN(len(p.nodes)))
		if p.shardAt(key) == 0 {
			p.cluster.Do(harness.Split(0, key))
			p.cluster.WaitTiles()
		}
		shard := p.shardAt(key)
		if shard == 0 {
			p.t.Fatalf("no shard begins at %q after the split", key)
		}
		if !testing.Short() {
			p.cluster.Until("transfer the leader", func(ctx context.Context) error {
				_, err := p.cluster.Admin.TransferLeader(ctx, shard, leader)
				return err
			})
		}
	}
}

// shardAt returns the shard that begins at a key, or 0.
func (p *pair) shardAt(key []byte) uint64 {
	for _, s := range p.cluster.Shards() {
		if bytes.Equal(s.GetStart(), base.UserKey(key)) {
			return s.GetShardId()
		}
	}
	return 0
}

// route returns the gRPC method and the HTTP path of a request, and an empty response.
func route(req proto.Message) (method, path string, resp proto.Message) {
	switch req.(type) {
	case *pb.RangeRequest:
		return pb.KV_Range_FullMethodName, "/v3/kv/range", &pb.RangeResponse{}
	case *pb.PutRequest:
		return pb.KV_Put_FullMethodName, "/v3/kv/put", &pb.PutResponse{}
	case *pb.DeleteRangeRequest:
		return pb.KV_DeleteRange_FullMethodName, "/v3/kv/deleterange", &pb.DeleteRangeResponse{}
	case *pb.TxnRequest:
		return pb.KV_Txn_FullMethodName, "/v3/kv/txn", &pb.TxnResponse{}
	case *pb.CompactionRequest:
		return pb.KV_Compact_FullMethodName, "/v3/kv/compaction", &pb.CompactionResponse{}
	case *pb.LeaseGrantRequest:
		return pb.Lease_LeaseGrant_FullMethodName, "/v3/lease/grant", &pb.LeaseGrantResponse{}
	case *pb.LeaseRevokeRequest:
		return pb.Lease_LeaseRevoke_FullMethodName, "/v3/kv/lease/revoke", &pb.LeaseRevokeResponse{}
	case *pb.LeaseTimeToLiveRequest:
		return pb.Lease_LeaseTimeToLive_FullMethodName, "/v3/lease/timetolive", &pb.LeaseTimeToLiveResponse{}
	case *pb.LeaseLeasesRequest:
		return pb.Lease_LeaseLeases_FullMethodName, "/v3/lease/leases", &pb.LeaseLeasesResponse{}
	}
	return routeOfLocks(req)
}

// send compares the responses to a request. It sends every fifth request as JSON.
func (p *pair) send(req proto.Message) {
	if refusedInAnotherOrder(req) {
		defer p.actAs(p.root)()
	}
	if p.gen.oneIn(5) {
		_, path, _ := route(req)
		p.post(path, req)
	} else {
		p.call(req)
	}
}

// call compares the responses to a unary gRPC request. It returns the response, or nil after an error.
func (p *pair) call(req proto.Message) proto.Message {
	return p.compare(req, func(ctx context.Context, conn *grpc.ClientConn) (proto.Message, error) {
		method, _, resp := route(req)
		return resp, conn.Invoke(ctx, method, req, resp)
	})
}

// mustCall is call for a request that has to succeed.
func (p *pair) mustCall(req proto.Message) {
	if p.call(req) == nil {
		p.t.Fatalf("both servers have rejected %s", describe(req))
	}
}

// rangeStream compares the merged parts of the responses, because a server may cut them anywhere.
func (p *pair) rangeStream(req *pb.RangeRequest) {
	p.compare(req, func(ctx context.Context, conn *grpc.ClientConn) (proto.Message, error) {
		merged := &pb.RangeStreamResponse{}
		stream, err := pb.NewKVClient(conn).RangeStream(ctx, req)
		for err == nil {
			var part *pb.RangeStreamResponse
			if part, err = stream.Recv(); err == nil {
				if merged.GetRangeResponse().GetHeader() != nil {
					return nil, errors.New("a part follows the one with the header")
				}
				proto.Merge(merged, part)
			}
		}
		if err == io.EOF {
			err = nil
		}
		return merged, err
	})
}

func (p *pair) keepAlive(id int64) {
	req := &pb.LeaseKeepAliveRequest{ID: id}
	if p.gen.oneIn(3) {
		p.post("/v3/lease/keepalive", req)
		return
	}
	p.compare(req, func(ctx context.Context, conn *grpc.ClientConn) (proto.Message, error) {
		stream, err := pb.NewLeaseClient(conn).LeaseKeepAlive(ctx)
		if err != nil {
			return nil, err
		}
		if err := stream.Send(req); err != nil {
			return nil, err
		}
		return stream.Recv()
	})
}

// compare runs a call on etcd and on a random node. It returns the response, or nil after an error.
func (p *pair) compare(req proto.Message, call func(context.Context, *grpc.ClientConn) (proto.Message, error)) proto.Message {
	ctx, cancel := context.WithTimeout(p.t.Context(), requestLimit)
	defer cancel()
	want, wantErr := call(ctx, p.reference.conn)
	got, gotErr := call(ctx, p.nodeFor(must(protojson.Marshal(req))(p.t)).conn)
	if !proto.Equal(status.Convert(wantErr).Proto(), status.Convert(gotErr).Proto()) {
		p.t.Fatalf("%s\netcd:     %v\nkeyspace: %v", describe(req), wantErr, gotErr)
	}
	if wantErr != nil {
		p.errors++
		return nil
	}
	p.responses++
	p.requireEqual(req, want, got)
	return want
}

// nodeFor returns a random node for a request in JSON. A serializable read may miss what other nodes have written, but not what its
// own node has shown. So before such a read, the node serves a linearizable one.
func (p *pair) nodeFor(request []byte) endpoint {
	node := oneOf(p.gen, p.nodes...)
	if bytes.Contains(request, []byte(`"serializable"`)) {
		defer p.actAs(p.root)()
		ctx, cancel := context.WithTimeout(p.t.Context(), requestLimit)
		defer cancel()
		must(pb.NewKVClient(node.conn).Range(ctx, &pb.RangeRequest{Key: []byte("any")}))(p.t)
	}
	return node
}

func (p *pair) requireEqual(req, want, got proto.Message) {
	if p.imported {
		got.(headed).GetHeader().Revision = want.(headed).GetHeader().Revision
	}
	if normalize(want); !proto.Equal(want, normalize(got)) {
		p.t.Fatalf("%s at revision %d, compacted to %d\n(-etcd +keyspace)\n%.6000s", describe(req), p.revision(),
			p.etcd.Server.KV().FirstRev(), gocmp.Diff(want, got, protocmp.Transform()))
	}
}

type headed interface{ GetHeader() *pb.ResponseHeader }

func describe(m proto.Message) string { return fmt.Sprintf("%T{%.3000s}", m, fmt.Sprint(m)) }

// normalize removes from a response what differs between two etcd clusters too.
func normalize(resp proto.Message) proto.Message {
	switch r := resp.(type) {
	case *pb.AuthenticateResponse:
		r.Token = fmt.Sprint(r.Token != "")
	case *pb.RangeStreamResponse:
		normalize(r.RangeResponse)
	case *pb.LeaseTimeToLiveResponse:
		slices.SortFunc(r.Keys, bytes.Compare)
		if r.TTL > 0 && r.TTL <= r.GrantedTTL && r.TTL > r.GrantedTTL-3600 {
			r.TTL = r.GrantedTTL
		}
	case *pb.LeaseLeasesResponse:
		slices.SortFunc(r.Leases, func(a, b *pb.LeaseStatus) int { return cmp.Compare(a.ID, b.ID) })
	}
	// The headers inside a transaction have only a revision, so they stay as they are.
	if r, ok := resp.(headed); ok && r.GetHeader() != nil {
		h := r.GetHeader()
		h.ClusterId, h.MemberId, h.RaftTerm = min(h.ClusterId, 1), min(h.MemberId, 1), min(h.RaftTerm, 1)
	}
	return resp
}
