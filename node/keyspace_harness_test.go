package node

import (
	"context"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/router"
)

// testKeyspace is the keyspace that the etcd ports of startEtcd are bound to.
const testKeyspace = "test"

// etcdProc is a node with an etcd port, and a client of that port. The client reconnects after a restart.
type etcdProc struct {
	*proc
	etcdAddr string
	etcdpb.KVClient
	etcdpb.WatchClient
	etcdpb.LeaseClient
	etcdpb.MaintenanceClient
}

func (p *etcdProc) keyspaces() *keyspace.Service { return p.n.member.Load().keyspaces }

// startEtcd starts a cluster whose nodes have etcd ports, and creates testKeyspace. If tune is not nil, it changes the
// configuration of each start.
func startEtcd(t *testing.T, nodes int, tune func(*Config)) (out []*etcdProc) {
	t.Helper()
	var ps []*proc
	for i := range nodes {
		p := &etcdProc{proc: newProc(t, "node"+string(rune('1'+i))), etcdAddr: clusterOf(t).Net.NewAddr()}
		p.tune = func(cfg *Config) {
			cfg.Etcd = Etcd{Listen: p.etcdAddr, Keyspace: testKeyspace}
			if tune != nil {
				tune(cfg)
			}
		}
		p.start()
		conn, err := grpc.NewClient("passthrough:///"+p.etcdAddr, inMemory(t), grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30), grpc.WaitForReady(true)))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = conn.Close() })
		p.KVClient, p.WatchClient = etcdpb.NewKVClient(conn), etcdpb.NewWatchClient(conn)
		p.LeaseClient, p.MaintenanceClient = etcdpb.NewLeaseClient(conn), etcdpb.NewMaintenanceClient(conn)
		ps, out = append(ps, p.proc), append(out, p)
	}
	initAll(t, ps[0], ps, 1)
	settled(t, ps[0], 1)
	awaitReady(t, ps...)
	if err := out[0].member().keyspaceManager().Create(testContext(t), testKeyspace, catalog.Limits{QuotaBytes: 1 << 30}); err != nil {
		t.Fatal(err)
	}
	return out
}

func (p *etcdProc) mustPut(key, value string, lease int64) (revision int64) {
	p.t.Helper()
	resp, err := p.Put(testContext(p.t), &etcdpb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: lease})
	if err != nil {
		p.t.Fatalf("put %.40q at %s: %v", key, p.name, err)
	}
	return resp.Header.Revision
}

// putMany writes the keys that name returns for 0 to n-1, a hundred in each revision.
func (p *etcdProc) putMany(n int, name func(int) string, value string, lease int64) {
	p.t.Helper()
	for from := 0; from < n; from += 100 {
		txn := &etcdpb.TxnRequest{}
		for i := from; i < min(from+100, n); i++ {
			put := &etcdpb.PutRequest{Key: []byte(name(i)), Value: []byte(value), Lease: lease}
			txn.Success = append(txn.Success, &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: put}})
		}
		if _, err := p.Txn(testContext(p.t), txn); err != nil {
			p.t.Fatal(err)
		}
	}
}

// allKeys is the key and the end of the range of all keys.
var allKeys = []byte{0}

// countKeys returns the number of keys and the revision, once the keyspace is available.
func (p *etcdProc) countKeys() (count, revision int64) {
	p.t.Helper()
	eventually(p.t, "count the keys", func(ctx context.Context) error {
		resp, err := p.Range(ctx, &etcdpb.RangeRequest{Key: allKeys, RangeEnd: allKeys, CountOnly: true})
		count, revision = resp.GetCount(), resp.GetHeader().GetRevision()
		return err
	})
	return count, revision
}

func (p *etcdProc) mustGrant(ttl int64) (id int64) {
	p.t.Helper()
	resp, err := p.LeaseGrant(testContext(p.t), &etcdpb.LeaseGrantRequest{TTL: ttl})
	if err != nil {
		p.t.Fatal(err)
	}
	return resp.ID
}

// openWatch opens a stream with one watch, and waits until that is created.
func (p *etcdProc) openWatch(ctx context.Context, create *etcdpb.WatchCreateRequest) etcdpb.Watch_WatchClient {
	p.t.Helper()
	w, err := p.Watch(ctx)
	if err == nil {
		err = w.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: create}})
	}
	if err != nil {
		p.t.Fatal(err)
	}
	if resp, err := w.Recv(); err != nil || !resp.Created || resp.Canceled {
		p.t.Fatalf("create a watch: %v, %v", resp, err)
	}
	return w
}

func (p *etcdProc) keyspaceInfo() (info catalog.Info) {
	p.t.Helper()
	eventually(p.t, "describe the keyspace", func(ctx context.Context) (err error) {
		info, err = p.keyspaces().Catalog().Describe(ctx, testKeyspace)
		return err
	})
	return info
}

// sequencerOf returns the node that the head names as the sequencer, and the other nodes.
func sequencerOf(ps []*etcdProc) (sequencer *etcdProc, others []*etcdProc) {
	id := ps[0].keyspaceInfo().Sequencer
	for _, p := range ps {
		if p.n.self() == id {
			sequencer = p
		} else {
			others = append(others, p)
		}
	}
	return sequencer, others
}

// rowsByTable counts the rows of testKeyspace by the letter of their table.
func (p *etcdProc) rowsByTable() map[string]int {
	p.t.Helper()
	prefix, counts := base.UserKey(p.keyspaceInfo().Prefix), map[string]int{}
	for row, err := range p.n.member.Load().router.Scan(testContext(p.t), prefix, base.PrefixEnd(prefix), router.ScanOptions{KeysOnly: true}) {
		if err != nil {
			p.t.Fatal(err)
		}
		counts[string(row.Key[len(prefix)])]++
	}
	return counts
}
