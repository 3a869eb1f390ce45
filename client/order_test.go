package client_test

import (
	"context"
	"errors"
	"iter"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

// A reader has had its first response when it returns. rest returns the keys of its state that the first response has not had.
type reader func(t *testing.T, c *clienttest.Cluster, db *client.DB) (rest func() []string)

func keysIn(t *testing.T, rows iter.Seq2[client.Row, error]) (keys []string) {
	for row, err := range rows {
		keys = append(keys, string(succeeds(row, err)(t).Key))
	}
	return keys
}

func unaryKeys(t *testing.T, kv pb.KVServiceClient, start, token []byte) (keys []string) {
	for _, row := range succeeds(kv.Scan(t.Context(), &pb.ScanRequest{Start: start, Read: &pb.ReadOptions{StateToken: token}}))(t).Rows {
		keys = append(keys, string(row.Key))
	}
	return keys
}

func readersOfOneState() map[string]reader {
	return map[string]reader{
		"Scan": func(t *testing.T, _ *clienttest.Cluster, db *client.DB) func() []string {
			next, stop := iter.Pull2(db.All().Scan(t.Context()))
			next()
			return func() (keys []string) {
				defer stop()
				for row, err, ok := next(); ok; row, err, ok = next() {
					keys = append(keys, string(succeeds(row, err)(t).Key))
				}
				return keys
			}
		},
		"Read": func(t *testing.T, _ *clienttest.Cluster, db *client.DB) func() []string {
			begun, keys := make(chan struct{}), make(chan []string)
			go func() {
				var found []string
				testutil.Must(t, db.Read(t.Context(), func(tx *client.Txn) error {
					begun <- struct{}{}
					<-begun
					found = keysIn(t, tx.Scan(db.All()))
					return nil
				}))
				keys <- found
			}()
			<-begun
			return func() []string {
				close(begun)
				return <-keys
			}
		},
		"Begin": func(t *testing.T, _ *clienttest.Cluster, db *client.DB) func() []string {
			tx := succeeds(db.Begin(t.Context()))(t)
			return func() []string {
				defer tx.Rollback()
				return keysIn(t, tx.Scan(db.All()))
			}
		},
		"a page over gRPC": func(t *testing.T, c *clienttest.Cluster, _ *client.DB) func() []string {
			kv := unaryClient(t, c)
			first := succeeds(kv.Scan(t.Context(), &pb.ScanRequest{Limit: 1}))(t)
			return func() []string { return unaryKeys(t, kv, first.Next, first.StateToken) }
		},
		"Begin over gRPC": func(t *testing.T, c *clienttest.Cluster, _ *client.DB) func() []string {
			kv := unaryClient(t, c)
			token := succeeds(kv.Begin(t.Context(), &pb.BeginRequest{}))(t).StateToken
			return func() []string { return unaryKeys(t, kv, nil, token) }
		},
	}
}

// The versions of n1 run ahead of those of n2. It leads the orders, and n2 the payments.
func TestAReaderHasNoWriteThatWasSentAfterItsFirstResponse(t *testing.T) {
	for cause, runAhead := range map[string]func(*testing.T, *clienttest.Cluster, *atomic.Int64){
		"an election": func(t *testing.T, c *clienttest.Cluster, _ *atomic.Int64) {
			c.TransferLeader(t, []byte("order"), c.Nodes()[2])
			c.TransferLeader(t, []byte("order"), c.Nodes()[0])
		},
		"a wrong clock": func(_ *testing.T, _ *clienttest.Cluster, shift *atomic.Int64) { shift.Store(int64(maxSkew)) },
		"a wrong clock and a stopped node": func(t *testing.T, c *clienttest.Cluster, shift *atomic.Int64) {
			c.Nodes()[2].Stop(t)
			time.Sleep(10 * time.Second)
			shift.Store(int64(maxSkew))
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			var shift atomic.Int64
			c := clienttest.Start(t, splitAt("b", "p"), shiftClock(0, &shift))
			db := c.Client(t)
			put := func(key string) { succeeds(c.Client(t).All().Put(t.Context(), []byte(key), nil))(t) } // no two share a client
			put("a1")
			put("a2")
			put("a3")
			c.TransferLeader(t, []byte("order"), c.Nodes()[0])
			c.TransferLeader(t, []byte("payment"), c.Nodes()[1])
			for name, begin := range readersOfOneState() {
				time.Sleep(10 * time.Second)
				keysIn(t, db.All().Scan(t.Context())) // only a cluster with readers has ceilings
				time.Sleep(time.Second)
				if shift.Load() == 0 {
					runAhead(t, c, &shift)
				}
				put("other")
				rest := begin(t, c, db)
				put("order of " + name)
				put("payment of " + name)
				if keys := rest(); slices.Contains(keys, "payment of "+name) {
					t.Errorf("after %s, %s has %q", cause, name, keys)
				}
			}
		})
	}
}

func TestTheWritesOfOneClientGetRisingVersions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, maxSkew)
		kv, ctx := unaryClient(t, c), t.Context()
		c.SetPeerLatency(time.Millisecond) // a batch is acknowledged before its shards learn its version
		for name, put := range map[string]func(...[]byte) uint64{
			"Go": func(keys ...[]byte) uint64 {
				b := client.NewBatch()
				for _, key := range keys {
					b.Put(key, nil)
				}
				return succeeds(db.All().Batch(ctx, b))(t)
			},
			"gRPC at one node": func(keys ...[]byte) uint64 {
				req := &pb.BatchRequest{}
				for _, key := range keys {
					req.Steps = append(req.Steps, &pb.BatchStep{Step: &pb.BatchStep_Put{Put: &pb.PutStep{Key: key}}})
				}
				return succeeds(kv.Batch(ctx, req))(t).Version
			},
		} {
			var versions []uint64
			for _, keys := range [][][]byte{{highKey()}, {lowKey()}, {lowKey(), highKey()}, {[]byte("b")}} {
				versions = append(versions, put(keys...))
				time.Sleep(10 * time.Millisecond)
			}
			if !slices.IsSorted(versions) {
				t.Errorf("%s: versions %d", name, versions)
			}
			time.Sleep(time.Second)
		}
	})
}

// A writerAfter has seen a version. It can put lowKey, and get highKey, which must exist.
type writerAfter func(*testing.T, *clienttest.Cluster, wire.Seen) (put func() (uint64, error), get func() error)

func goClientAfter(t *testing.T, c *clienttest.Cluster, seen wire.Seen) (put func() (uint64, error), get func() error) {
	db := c.Client(t, client.WithTimeout(3*time.Second))
	db.Observe(seen)
	put = func() (uint64, error) {
		version, err := db.All().Put(t.Context(), lowKey(), nil)
		if err != nil && !errors.Is(err, client.ErrUnavailable) {
			t.Errorf("the failure is not definite: %v", err)
		}
		return version, err
	}
	return put, func() error {
		_, err := db.All().Get(t.Context(), highKey())
		return err
	}
}

func callStreamAfter(t *testing.T, c *clienttest.Cluster, seen wire.Seen) (put func() (uint64, error), get func() error) {
	s := succeeds(pb.NewCallServiceClient(dialNode(t, c)).Calls(t.Context()))(t)
	testutil.Must(t, s.Send(&pb.CallsRequest{Seen: &pb.Seen{Version: seen.Version, Issuer: seen.Issuer}}))
	var id uint64
	call := func(method pb.Call_Method, req, resp proto.Message) error {
		id++
		testutil.Must(t, s.Send(&pb.CallsRequest{Calls: []*pb.Call{{Id: id, Method: method, Request: succeeds(proto.Marshal(req))(t)}}}))
		var results []*pb.CallResult
		for len(results) == 0 {
			results = succeeds(s.Recv())(t).Results
		}
		if results[0].Code != 0 {
			return errors.New(results[0].Message)
		}
		return proto.Unmarshal(results[0].Response, resp)
	}
	put = func() (uint64, error) {
		var resp pb.PutResponse
		err := call(pb.Call_METHOD_PUT, &pb.PutRequest{Key: lowKey()}, &resp)
		return resp.Version, err
	}
	return put, func() error { return call(pb.Call_METHOD_GET, &pb.GetRequest{Key: highKey()}, new(pb.GetResponse)) }
}

// The client has seen a version that is far ahead of the clocks, and its issuer n3 is down.
func TestAWriteFollowsAVersionThatIsFarAheadOrFails(t *testing.T) {
	for name, open := range map[string]writerAfter{"Go": goClientAfter, "a stream of calls": callStreamAfter} {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t)
			c.TransferLeader(t, lowKey(), c.Nodes()[0])
			other, issuer := c.Client(t).All(), c.Nodes()[2]
			succeeds(other.Put(t.Context(), highKey(), nil))(t)
			issuer.Stop(t)
			ahead := time.Now().Add(15 * time.Second)
			seen := wire.Seen{Version: wire.TimestampAt(ahead), Issuer: uint32(issuer.ID())}
			put, get := open(t, c, seen)

			if version, err := put(); err == nil || !strings.Contains(err.Error(), "confirm") {
				t.Errorf("%s: a put after %d, which no node confirms, has the version %d and the error %v", name, seen.Version, version, err)
			}
			if _, err := other.Get(t.Context(), lowKey()); !errors.Is(err, client.ErrNotFound) {
				t.Errorf("%s: a get after the refused put: %v", name, err)
			}
			testutil.Must(t, get())

			time.Sleep(time.Until(ahead) - 2*time.Second) // the nodes now trust the version
			if version := succeeds(put())(t); version <= seen.Version {
				t.Errorf("%s: a put after %d has the version %d", name, seen.Version, version)
			}
		})
	}
}

// clientWithout returns a client that cannot reach a node until reconnect is called.
func clientWithout(t *testing.T, c *clienttest.Cluster, hidden *clienttest.Node) (db *client.DB, reconnect func()) {
	var reachable atomic.Bool
	db = c.Client(t, client.WithDialOptions(grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
		if addr == hidden.Addr() && !reachable.Load() {
			return nil, errors.New("unreachable")
		}
		return c.Dial(ctx, addr)
	})))
	return db, func() { reachable.Store(true) }
}

// gatedStream calls wait before it sends a message.
type gatedStream struct {
	grpc.ClientStream
	wait func()
}

func (s gatedStream) SendMsg(m any) error {
	s.wait()
	return s.ClientStream.SendMsg(m)
}

// beginWithout starts a Begin that has the version of a write by last, and has to raise the floor of a node to it. Until finish is
// called, that node writes into the transaction's past if its clock is behind.
func beginWithout(t *testing.T, c *clienttest.Cluster, hidden *clienttest.Node, last func()) (finish func() *client.Transaction) {
	written, finished := make(chan struct{}), make(chan struct{})
	var asked atomic.Bool
	gate := func(ctx context.Context, d *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		s, err := open(ctx, d, cc, method, opts...)
		return gatedStream{s, func() {
			if !strings.HasSuffix(cc.Target(), hidden.Addr()) {
				<-written
			} else if asked.Load() {
				<-finished
			}
		}}, err
	}
	db := c.Client(t, client.WithDialOptions(grpc.WithChainStreamInterceptor(gate)))
	begun := make(chan *client.Transaction, 1)
	go func() {
		defer close(begun)
		begun <- succeeds(db.Begin(t.Context()))(t)
	}()
	synctest.Sleep(maxSkew / 9) // a few round trips
	asked.Store(true)
	last()
	close(written)
	synctest.Sleep(maxSkew / 9)
	return func() *client.Transaction {
		time.Sleep(maxSkew) // until Begin has given up the round that could take a later version
		close(finished)
		return <-begun
	}
}

// startOrders starts a cluster in which n1 leads the orders, and has just been elected. So its versions are seconds ahead of those of
// n2, which leads the payments.
func startOrders(t *testing.T) (c *clienttest.Cluster, put func(key string)) {
	c = clienttest.Start(t, splitAt("b", "p"))
	put = func(key string) { succeeds(c.Client(t).All().Put(t.Context(), []byte(key), nil))(t) } // no two share a client
	put("a")
	c.TransferLeader(t, []byte("a"), c.Nodes()[2])
	c.TransferLeader(t, []byte("order"), c.Nodes()[2])
	c.TransferLeader(t, []byte("payment"), c.Nodes()[1])
	time.Sleep(10 * time.Second)
	keysIn(t, c.Client(t).All().Scan(t.Context())) // only a cluster with readers has ceilings
	time.Sleep(time.Second)
	c.TransferLeader(t, []byte("order"), c.Nodes()[0])
	put("other")
	return c, put
}

func TestAReaderHasNoLaterWriteOfALeaderThatItCouldNotReach(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, put := startOrders(t)
		db, reconnect := clientWithout(t, c, c.Nodes()[1])
		tx := succeeds(db.Begin(t.Context()))(t)
		defer tx.Rollback()
		put("order")
		put("payment")
		reconnect()
		succeeds(tx.Get([]byte("other")))(t)
		if row, err := tx.Get([]byte("payment")); !errors.Is(err, client.ErrUnavailable) {
			t.Errorf("the payment at %d is read at %d: %v", row.Version, tx.ReadVersion(), err)
		}
	})
}

func TestAReaderHasNoLaterWriteOfASilentShardThatHasMoved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, put := startOrders(t)
		succeeds(c.Admin().ApplyZones(t.Context(), "defaults: {replicas: 1}", 0))(t)
		payments := succeeds(succeeds(c.Client(t).Range([]byte("payment"), nil))(t).Shards(t.Context()))(t)[0].ID
		for _, node := range []uint64{1, 3} {
			runJob(t, c, &pb.JobSpec{Kind: "remove-replica", ShardId: payments, FromNode: node})
		}
		db, reconnect := clientWithout(t, c, c.Nodes()[1])
		tx := succeeds(db.Begin(t.Context()))(t)
		defer tx.Rollback()
		put("order")
		put("payment")
		runJob(t, c, &pb.JobSpec{Kind: "move", ShardId: payments, FromNode: 2, ToNode: 3})
		reconnect()
		succeeds(tx.Get([]byte("other")))(t)
		if row, err := tx.Get([]byte("payment")); !errors.Is(err, client.ErrUnavailable) {
			t.Errorf("the payment at %d is read at %d: %v", row.Version, tx.ReadVersion(), err)
		}
	})
}

func TestAReaderHasNoLaterWriteOfALeaderThatWasCutOff(t *testing.T) {
	for _, cut := range []time.Duration{300 * time.Millisecond, time.Minute} { // the leader returns before or after an election
		for name, begin := range readersOfOneState() {
			synctest.Test(t, func(t *testing.T) {
				c, put := startOrders(t)
				db := c.Client(t)
				put("a2")
				put("a3")
				keysIn(t, db.All().Scan(t.Context())) // the client has a stream to each leader
				c.Isolate(c.Nodes()[1])
				heal := time.AfterFunc(cut, c.Heal)
				rest := begin(t, c, db)
				heal.Stop()
				c.Heal()
				put("order")
				put("payment")
				if keys := rest(); slices.Contains(keys, "payment") || !slices.Contains(keys, "other") {
					t.Errorf("after a cut of %s, %s has %q", cut, name, keys)
				}
			})
		}
	}
}

func TestBeginWaitsForACrashedNodeOnlyUntilItsShardsHaveLeaders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := startOrders(t)
		db := c.Client(t)
		c.Nodes()[1].Crash(t)
		for _, most := range []time.Duration{2 * time.Second, 200 * time.Millisecond} {
			began := time.Now()
			tx := succeeds(db.Begin(t.Context()))(t)
			if took, keys := time.Since(began), keysIn(t, tx.Scan(db.All())); took > most || len(keys) != 2 {
				t.Errorf("Begin takes %s instead of %s, and has %q", took, most, keys)
			}
			tx.Rollback()
		}
	})
}

func TestAllReadersTreatExpiryAlike(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, 0)
		ctx := t.Context()
		for _, key := range []string{"a1", "a2", "a3", "z"} {
			succeeds(db.All().Put(ctx, []byte(key), nil))(t)
		}
		removedRows := func() float64 { return testutil.Sum(t, c.Nodes()[1].Metrics(), "shardd_expired_rows_total") }
		// The sweeper pauses after its pass for the first row, so the second is still stored when it has expired.
		expire := func(ago time.Duration) {
			time.Sleep(10 * time.Second)
			succeeds(db.All().PutWith(ctx, []byte("session/first"), nil, client.TTL(time.Second)))(t)
			time.Sleep(time.Second + 10*time.Millisecond)
			removed := removedRows()
			succeeds(db.All().PutWith(ctx, []byte("session"), nil, client.ExpireAt(time.Now().Add(10*time.Millisecond-ago))))(t)
			time.Sleep(20 * time.Millisecond)
			if removedRows() != removed {
				t.Fatal("the sweeper has removed the row")
			}
		}
		inSnapshot := func() bool {
			s := succeeds(db.Snapshot(ctx))(t)
			defer s.Close()
			_, err := s.Get(ctx, []byte("session"))
			return !errors.Is(err, client.ErrNotFound) || slices.Contains(keysIn(t, s.Scan(ctx, db.All())), "session")
		}
		for name, begin := range readersOfOneState() {
			expire(0)
			if keys := begin(t, c, db)(); slices.Contains(keys, "session") || !slices.Contains(keys, "z") {
				t.Errorf("%s has %q", name, keys)
			}
			if inSnapshot() {
				t.Errorf("the row is back after %s", name)
			}
		}
		expire(time.Second)
		if inSnapshot() {
			t.Error("a snapshot has a row that has expired a second ago")
		}

		expire(0)
		tx := succeeds(db.Begin(ctx))(t)
		sessions := succeeds(db.Range([]byte("session"), nil))(t)
		if _, err := tx.Get([]byte("session")); !errors.Is(err, client.ErrNotFound) {
			t.Errorf("a transaction gets the row: %v", err)
		}
		if keys := keysIn(t, tx.Scan(sessions, client.Limit(1))); !slices.Equal(keys, []string{"z"}) {
			t.Errorf("the first row of a transaction is %q", keys)
		}
		tx.Rollback()
	})
}

func TestTransactionsAtOneVersionAgreeOnExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, 0)
		ctx := t.Context()
		keysIn(t, db.All().Scan(ctx))
		time.Sleep(time.Second)
		c.TransferLeader(t, lowKey(), c.Nodes()[2]) // the versions now run seconds ahead of the clocks
		succeeds(db.All().PutWith(ctx, lowKey(), nil, client.TTL(time.Second)))(t)
		first := succeeds(db.Begin(ctx))(t)
		defer first.Rollback()
		if ahead := time.Until(time.UnixMilli(int64(first.ReadVersion() >> 16))); ahead < time.Second {
			t.Fatalf("the version is only %s ahead", ahead)
		}
		time.Sleep(5 * time.Second)
		second := succeeds(db.BeginAt(ctx, first.ReadVersion()))(t)
		defer second.Rollback()
		succeeds(first.Get(lowKey()))(t)
		succeeds(second.Get(lowKey()))(t)
	})
}
