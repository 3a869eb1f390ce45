package node

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/proto"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/memnet"
)

func procsOfPorts(ps []*etcdProc) (out []*proc) {
	for _, p := range ps {
		out = append(out, p.proc)
	}
	return out
}

// loseQuorum kills all nodes but one, once that has all writes. It returns when the survivor has noticed.
func loseQuorum(t *testing.T, ps []*etcdProc, survivor *etcdProc) {
	caughtUp(t, procsOfPorts(ps))
	for _, p := range ps {
		if p != survivor {
			p.halt()
		}
	}
	time.Sleep(15 * time.Second)
}

func serializableGet(key string) *etcdpb.RangeRequest {
	return &etcdpb.RangeRequest{Key: []byte(key), Serializable: true}
}

func txnOfRange(r *etcdpb.RangeRequest) *etcdpb.TxnRequest {
	return &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{{Request: &etcdpb.RequestOp_RequestRange{RequestRange: r}}}}
}

func TestTheLastNodeStillReportsOnItself(t *testing.T) {
	for name, bound := range map[string]string{"a follower with a bound port": testKeyspace, "the sequencer, by host name": ""} {
		runInVirtualTime(t, name, func(t *testing.T) {
			ps := startEtcd(t, 3, func(c *Config) { c.Etcd.Keyspace = bound })
			p, others := sequencerOf(ps)
			if bound != "" {
				p = others[0]
			}
			dial := func() *portClient { return dialPort(t, p.etcdAddr, nil, grpc.WithAuthority(testKeyspace)) }
			put, err := dial().Put(testContext(t), &etcdpb.PutRequest{Key: []byte("k"), Value: []byte("v")})
			if err != nil {
				t.Fatal(err)
			}
			members := dial().memberURLs(testContext(t), t)
			check := func(when string) {
				ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second) // as long as etcdctl waits for one call
				defer cancel()
				c, web := dial(), webClient(t, nil)
				s, err := c.Status(ctx, &etcdpb.StatusRequest{})
				if err != nil || s.Leader != 0 || !slices.Equal(s.Errors, []string{"etcdserver: no leader"}) ||
					s.Header.Revision != put.Header.Revision || s.Header.ClusterId != put.Header.ClusterId {
					t.Errorf("%s: status %v, %v", when, s, err)
				}
				if got := c.memberURLs(ctx, t); len(got) == 0 || when == "alone" && !slices.Equal(got, members) {
					t.Errorf("%s: members %q, before %q", when, got, members)
				}
				if resp, err := c.Range(ctx, serializableGet("k")); err != nil || len(resp.Kvs) != 1 {
					t.Errorf("%s: read %v, %v", when, resp, err)
				}
				began := time.Now()
				for _, path := range []string{"/health?serializable=true", "/livez", "/livez/serializable_read", "/readyz/serializable_read"} {
					wantHTTP(t, sendHTTP(t, web, "http://"+p.etcdAddr+path, nil), http.StatusOK, "")
				}
				if took := time.Since(began); took >= time.Second { // the default timeout of a probe in Kubernetes
					t.Errorf("%s: the probes took %s", when, took)
				}
				if bound != "" {
					wantHTTP(t, sendHTTP(t, web, "http://"+p.etcdAddr+"/health", nil), http.StatusServiceUnavailable, `"false"`)
				}
				wantPortError(t, when+": a linearizable read", c.readKey(testContext(t)), codes.Unavailable, "no leader")
			}

			loseQuorum(t, ps, p)
			check("alone")
			h, err := healthpb.NewHealthClient(dial().conn).Check(testContext(t), &healthpb.HealthCheckRequest{})
			if h.GetStatus() != healthpb.HealthCheckResponse_SERVING {
				t.Errorf("gRPC health: %v, %v", h, err)
			}
			p.halt()
			p.start()
			time.Sleep(30 * time.Second)
			check("after a restart")

			for _, other := range ps {
				if other != p {
					other.start()
				}
			}
			c := dial()
			eventually(t, "a write with the quorum back", func(ctx context.Context) error {
				_, err := c.Put(ctx, &etcdpb.PutRequest{Key: []byte("k")})
				return err
			})
			if s, err := c.Status(testContext(t), &etcdpb.StatusRequest{}); err != nil || s.Leader == 0 || len(s.Errors) > 0 {
				t.Errorf("with the quorum back: status %v, %v", s, err)
			}
		})
	}
}

// etcdctl divides by the size.
func TestTheStatusOfAnEmptyKeyspaceHasASize(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		s, err := startEtcd(t, 1, nil)[0].Status(testContext(t), &etcdpb.StatusRequest{})
		if err != nil || s.DbSize <= 0 || s.DbSizeInUse != s.DbSize || s.Leader == 0 {
			t.Errorf("status %v, %v", s, err)
		}
	})
}

func TestSerializableReadsWithoutAQuorumEqualLinearizableOnes(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		// The node has so little memory that the response with all values is built in a file.
		ps := startSplitEtcd(t, 3, func(c *Config) { c.Settings.MemoryBytes = 256 << 20 })
		_, others := sequencerOf(ps)
		p := others[0]
		p.putMany(900, func(i int) string { return fmt.Sprintf("k%0400d", i) }, strings.Repeat("v", 9000), 0)
		past := p.mustPut("large", strings.Repeat("a", 1200<<10), 0)
		p.mustPut("large", "b", 0)
		if _, err := p.DeleteRange(testContext(t), &etcdpb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: fmt.Appendf(nil, "k%0400d", 5)}); err != nil {
			t.Fatal(err)
		}
		requests := []*etcdpb.RangeRequest{
			{Key: []byte("absent")}, {Key: []byte("large")}, {Key: []byte("large"), Revision: past},
			{Key: allKeys, RangeEnd: allKeys, CountOnly: true}, {Key: allKeys, RangeEnd: allKeys, Limit: 20},
			{Key: allKeys, RangeEnd: allKeys, KeysOnly: true, SortOrder: etcdpb.RangeRequest_DESCEND},
			{Key: allKeys, RangeEnd: allKeys, Revision: past},
		}
		var want []*etcdpb.RangeResponse
		for _, r := range requests {
			resp, err := p.Range(testContext(t), r)
			if err != nil {
				t.Fatal(err)
			}
			want = append(want, resp)
		}

		loseQuorum(t, ps, p)
		for i, r := range requests {
			r.Serializable = true
			if got, err := p.Range(testContext(t), r); err != nil || !proto.Equal(got, want[i]) {
				t.Errorf("%v: got %d of %d keys, want %d of %d, %v", r, len(got.GetKvs()), got.GetCount(), len(want[i].Kvs), want[i].Count, err)
			}
		}
		txn, err := p.Txn(testContext(t), txnOfRange(serializableGet("large")))
		if err != nil || string(txn.Responses[0].GetResponseRange().Kvs[0].Value) != "b" {
			t.Errorf("a transaction: %v, %v", txn, err)
		}
		_, err = p.Txn(testContext(t), txnOfRange(&etcdpb.RangeRequest{Key: []byte("large")}))
		wantEtcdError(t, "a linearizable transaction", err, etcdpb.ErrNoLeader)

		stream, err := p.RangeStream(testContext(t), requests[4])
		streamed := &etcdpb.RangeResponse{}
		for err == nil && streamed.Header == nil {
			var part *etcdpb.RangeStreamResponse
			if part, err = stream.Recv(); err == nil {
				proto.Merge(streamed, part.RangeResponse)
			}
		}
		if err != nil || !proto.Equal(streamed, want[4]) {
			t.Errorf("a stream: %d keys, %v", len(streamed.Kvs), err)
		}
	})
}

// Each revision gives all keys the same value, and compactions follow closely.
func TestASerializableReadIsOfOneRevision(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const keys = 20
		ps := startSplitEtcd(t, 3, nil)
		writer, others := sequencerOf(ps)
		name := func(i int) string { return "k" + strconv.Itoa(i) }
		writer.putMany(keys, name, "2", 0)
		ctx, stop := context.WithCancel(testContext(t))
		var readers sync.WaitGroup
		defer readers.Wait()
		defer stop()
		for _, p := range others {
			p.countKeys()
			readers.Go(func() {
				for last := int64(0); ; time.Sleep(200 * time.Microsecond) {
					resp, err := p.Range(ctx, &etcdpb.RangeRequest{Key: allKeys, RangeEnd: allKeys, Serializable: true})
					if ctx.Err() != nil {
						if last < 50 {
							t.Errorf("%s has come only to revision %d", p.name, last)
						}
						return
					}
					if err != nil || len(resp.Kvs) != keys || resp.Header.Revision < last {
						t.Errorf("after revision %d: %v, %v", last, resp, err)
						return
					}
					last = resp.Header.Revision
					for _, kv := range resp.Kvs {
						if kv.ModRevision != last || string(kv.Value) != strconv.FormatInt(last, 10) {
							t.Errorf("revision %d has %v", last, kv)
							return
						}
					}
				}
			})
		}
		for revision := int64(3); revision < 100; revision++ {
			writer.putMany(keys, name, strconv.FormatInt(revision, 10), 0)
			if _, err := writer.Compact(ctx, &etcdpb.CompactionRequest{Revision: revision}); err != nil {
				t.Fatal(err)
			}
			time.Sleep(200 * time.Microsecond)
		}
	})
}

func TestASerializableReadHasWhatItsNodeHasShown(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, ctx := startEtcd(t, 3, nil), testContext(t)
		sequencer, others := sequencerOf(ps)
		p := others[0]
		// The leader commits with the other follower, and tells this one only later.
		clusterOf(t).Net.ChangeLink(sequencer.Host, p.Host, func(l *memnet.Link) { l.Latency = 20 * time.Millisecond })
		for i := range 10 {
			value := strconv.Itoa(i)
			revision := p.mustPut("k", value, 0)
			if resp, err := p.Range(ctx, serializableGet("k")); err != nil || len(resp.Kvs) != 1 || string(resp.Kvs[0].Value) != value {
				t.Fatalf("after its own write of %s: %v, %v", value, resp, err)
			}
			if _, err := p.Compact(ctx, &etcdpb.CompactionRequest{Revision: revision}); err != nil {
				t.Fatal(err)
			}
			read := serializableGet("k")
			read.Revision = revision - 1
			_, err := p.Range(ctx, read)
			wantEtcdError(t, "after its own compaction", err, etcdpb.ErrCompacted)

			read.Revision = sequencer.mustPut("k", "elsewhere", 0)
			if resp, err := p.Range(ctx, read); err != nil || string(resp.Kvs[0].Value) != "elsewhere" {
				t.Fatalf("at a revision from another node: %v, %v", resp, err)
			}
		}
	})
}

func TestASerializableReadNoticesThatItsKeyspaceIsGone(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startEtcd(t, 3, nil)
		p := ps[0]
		p.mustPut("k", "v", 0)
		ps[1].dropKeyspace(testKeyspace)
		caughtUp(t, procsOfPorts(ps))
		_, err := p.Range(testContext(t), serializableGet("k"))
		wantPortError(t, "after the deletion", err, codes.NotFound, "does not exist")
		mustCreateKeyspace(ps[1], testKeyspace)
		if resp, err := p.Range(testContext(t), serializableGet("k")); err != nil || len(resp.Kvs) > 0 {
			t.Errorf("in the new keyspace: %v, %v", resp, err)
		}
	})
}
