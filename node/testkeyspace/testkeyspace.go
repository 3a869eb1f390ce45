// Package testkeyspace runs keyspaces for tests, without a node. They get a real engine in memory, a router, read snapshots, and a
// store with one shard for data and an empty meta shard. There are no ports and no other nodes, so tests of forwarding and failover
// belong in package node. Only tests import this package.
package testkeyspace

import (
	"bytes"
	"context"
	"log/slog"
	"math"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/manage"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/node/internal/kv/serve"
	"github.com/shardd/shardd/node/internal/kv/txn"
	"github.com/shardd/shardd/node/internal/kv/views"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/shard"
)

// Name is the keyspace that Run creates, and on which the methods of Fixture act.
const Name = "test"

// Fixture holds the parts that serve and manage keyspaces. Its methods without an error result fail the test.
type Fixture struct {
	T       *testing.T
	Ctx     context.Context // ends with the test, or after ten minutes
	Router  *router.Router
	Service *keyspace.Service
	Admin   manage.Admin

	reads *readCounter
}

// alone is the rest of the cluster: it has two shards, no other stores and no recoveries.
type alone struct{ data, meta *base.Descriptor }

func onlyReplica(id base.ShardID, start, end []byte) *base.Descriptor {
	return &base.Descriptor{
		Shard: id, Start: start, End: end, Epoch: base.Epoch{ConfVer: 1, Version: 1}, NextReplicaID: 2,
		Replicas: []base.ReplicaDesc{{Replica: 1, Store: 1, Role: base.RoleVoter}},
	}
}

func (a alone) Lookup(context.Context, []byte, bool) ([]router.Route, error) {
	return []router.Route{{Desc: a.data, Leader: 1}, {Desc: a.meta, Leader: 1}}, nil
}
func (alone) Send(base.StoreID, []raftwire.RaftMessage) {}
func (alone) Last(context.Context) (uint64, error)      { return 0, nil }
func (alone) Progress() uint64                          { return 0 }
func (alone) Recorded() uint64                          { return 0 }

// Run runs a test in virtual time, in parallel with others.
func Run(t *testing.T, test func(*testing.T, *Fixture)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
		defer cancel()
		f := &Fixture{T: t, Ctx: ctx}
		f.start()
		f.Must(f.Admin.Manager.Create(ctx, Name, catalog.Limits{QuotaBytes: 1 << 30}))
		test(t, f)
	})
}

func (f *Fixture) start() {
	gate, now, log := clusterversion.NewGate(clusterversion.Own.Greatest), clock.Process(), slog.New(slog.DiscardHandler)
	eng, err := engine.Open(engine.Options{Dir: "data", FS: engine.NewMemFS(), Gate: gate, Fatal: func(err error) { f.T.Error(err) }})
	f.Must(err)
	f.T.Cleanup(func() { f.Must(eng.Close()) })
	cluster := alone{onlyReplica(2, base.UserStart(), base.UserEnd()), onlyReplica(base.MetaShard, base.SystemStart(), base.SystemEnd())}
	store, err := shard.New(shard.Config{Store: 1, Incarnation: 1, Engine: eng, Sender: cluster, Upkeep: rows.Upkeep, Clock: now})
	f.Must(err)
	sender, scans := serve.NewSender(1, store, nil, now), scanqueue.New(scanqueue.Config{Workers: 4})
	sender.Scans = scans
	f.T.Cleanup(sender.Wait)
	f.run(store.Run)
	f.Must(store.Create(cluster.data, nil, true))
	f.Must(store.Create(cluster.meta, nil, true))

	f.reads = &readCounter{sender: sender, rows: map[byte]int{}}
	f.Router = router.New(router.Config{Directory: cluster, Sender: f.reads, Sessions: true})
	batches := txn.New(txn.Config{Node: 1, Store: store, Router: f.Router, Clock: now, Logger: log})
	f.run(batches.Run)
	snapshots := views.New(views.Config{
		Node: 1, Store: store, Engine: eng, Router: f.Router, Seal: batches.Seal, Scans: scans,
		Peers: func() []base.StoreID { return nil }, MaxViews: 16, Clock: now, Logger: log,
	})
	f.run(snapshots.Run)
	f.Service = keyspace.New(keyspace.Config{
		Node: 1, Router: f.Router, Scans: scans, Recoveries: cluster, HasLocalRows: func() bool { return true },
		Leaders: func(wire.Span) []keyspace.Leadership {
			leader, term, _ := store.Leader(cluster.data.Shard)
			return []keyspace.Leadership{{Shard: cluster.data.Shard, Epoch: cluster.data.Epoch, Leader: leader, Term: term}}
		},
		Replica: func(key []byte) *rows.Replica {
			for _, f := range store.Feeds(wire.SpanOf(key)) {
				if at, err := f.Position(); err == nil {
					return &rows.Replica{Desc: f.Desc, Timestamp: at.Timestamp, Read: store.Read, Seek: store.SeekRows, Scans: scans}
				}
			}
			return nil
		},
		ReadLeased:     store.ReadNow,
		NewScratchFile: eng.NewScratchFile, NewExportFile: eng.NewExportFile, ScratchRoom: eng.ScratchRoom, MaxResponseBytes: math.MaxInt32,
		RequestBytes: 128 << 20, WatchBytes: 128 << 20, CacheBytes: 4 << 20, MaxWatchers: 100, Clock: now, Logger: log,
	})
	f.run(func(ctx context.Context) error {
		f.Service.Run(ctx)
		return nil
	})
	f.Admin = manage.Admin{Manager: manage.New(manage.Config{
		Router: f.Router, Catalog: f.Service.Catalog(), Views: snapshots, Served: f.Service,
		Event: func(summary, detail string) {}, Follows: func(context.Context, []byte) bool { return false }, Clock: now, Logger: log,
	})}
	time.Sleep(time.Second) // for the election
	f.Service.LeadersChanged()
}

// run starts a part. Parts stop in the reverse order of their start.
func (f *Fixture) run(part func(context.Context) error) {
	ctx, stop := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		if err := part(ctx); err != nil && ctx.Err() == nil {
			f.T.Error(err)
		}
	})
	f.T.Cleanup(wg.Wait)
	f.T.Cleanup(stop)
}

// Must ends the test if err is not nil.
func (f *Fixture) Must(err error) {
	f.T.Helper()
	if err != nil {
		f.T.Fatal(err)
	}
}

// Range reads keys of any keyspace.
func (f *Fixture) Range(name string, req *etcdpb.RangeRequest) (*etcdpb.RangeResponse, error) {
	var out keyspace.Output
	defer out.Release()
	return f.Service.Range(f.Ctx, name, req, &out)
}

// Txn runs operations in one revision, and returns that revision.
func (f *Fixture) Txn(ops ...*etcdpb.RequestOp) int64 {
	f.T.Helper()
	var out keyspace.Output
	defer out.Release()
	resp, err := f.Service.Txn(f.Ctx, Name, &etcdpb.TxnRequest{Success: ops}, &out)
	f.Must(err)
	return resp.Header.Revision
}

// Put writes a key, and returns the revision.
func (f *Fixture) Put(key, value string, lease int64) int64 {
	f.T.Helper()
	resp, err := f.Service.Put(f.Ctx, Name, &etcdpb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: lease})
	f.Must(err)
	return resp.Header.Revision
}

// PutMany writes the keys that name returns for 0 to n-1, a hundred in each revision.
func (f *Fixture) PutMany(n int, name func(int) string, value string) {
	f.T.Helper()
	var ops []*etcdpb.RequestOp
	for i := range n {
		put := &etcdpb.PutRequest{Key: []byte(name(i)), Value: []byte(value)}
		ops = append(ops, &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: put}})
		if len(ops) == 100 || i == n-1 {
			f.Txn(ops...)
			ops = nil
		}
	}
}

// Delete deletes a range of keys, or one key if to is empty. It returns the revision.
func (f *Fixture) Delete(from, to string) int64 {
	f.T.Helper()
	var out keyspace.Output
	defer out.Release()
	resp, err := f.Service.DeleteRange(f.Ctx, Name, &etcdpb.DeleteRangeRequest{Key: []byte(from), RangeEnd: []byte(to)}, &out)
	f.Must(err)
	return resp.Header.Revision
}

// SetLimits changes the quota or the history age.
func (f *Fixture) SetLimits(limits *pb.KeyspaceLimits) {
	f.T.Helper()
	_, err := f.Service.Configure(f.Ctx, Name, limits)
	f.Must(err)
}

// Info describes the keyspace.
func (f *Fixture) Info() catalog.Info {
	f.T.Helper()
	info, err := f.Service.Catalog().Describe(f.Ctx, Name)
	f.Must(err)
	return info
}

// Rows returns the rows whose user keys have a prefix.
func (f *Fixture) Rows(prefix []byte) (out []wire.Row) {
	f.T.Helper()
	start := base.UserKey(prefix)
	for row, err := range f.Router.Scan(f.Ctx, start, base.PrefixEnd(start), router.ScanOptions{}) {
		f.Must(err)
		out = append(out, wire.Row{Key: bytes.Clone(row.Key[1:]), Value: bytes.Clone(row.Value)})
	}
	return out
}
