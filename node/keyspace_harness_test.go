package node

import (
	"testing"

	etcdpb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/shardd/shardd/node/internal/keyspace"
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
	if err := out[0].keyspaces().Create(testContext(t), testKeyspace, keyspace.Limits{QuotaBytes: 1 << 30}); err != nil {
		t.Fatal(err)
	}
	return out
}
