package e2e

import (
	"context"
	"fmt"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/shardd/shardd/e2e/harness"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// After `shardd start --etcd-listen ADDR --etcd-keyspace NAME`, `shardctl init` and `shardctl keyspace create NAME`, a client of
// etcd can write at once. Its keys, history and leases outlive a kill of the process.
func TestAKeyspaceServesEtcdsAPIAcrossARestart(t *testing.T) {
	parallel(t)
	c := harness.New(t, binaries(t), 1)
	c.ServeEtcd(0, "app")
	c.Start(0)
	c.MustCtl("init", c.Nodes[0].Addr)
	c.MustCtl("keyspace", "create", "app")

	conn, err := grpc.NewClient(c.Nodes[0].Etcd, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 2*harness.WaitTimeout)
	defer cancel()
	kv, key := etcdpb.NewKVClient(conn), []byte("greeting")
	lease, err := etcdpb.NewLeaseClient(conn).LeaseGrant(ctx, &etcdpb.LeaseGrantRequest{TTL: 3600})
	if err != nil {
		t.Fatal(err)
	}
	put := func(value string, revision int64) {
		t.Helper()
		resp, err := kv.Put(ctx, &etcdpb.PutRequest{Key: key, Value: []byte(value), Lease: lease.GetID()})
		if err != nil || resp.GetHeader().GetRevision() != revision {
			t.Fatalf("put %s: %v, %v; want revision %d", value, resp, err, revision)
		}
	}
	put("one", 2)
	put("two", 3)

	c.Kill(0)
	c.Start(0)
	c.WaitHealthy()
	var old *etcdpb.RangeResponse
	c.Until("the client connects again", func(ctx context.Context) error {
		old, err = kv.Range(ctx, &etcdpb.RangeRequest{Key: key, Revision: 2})
		return err
	})
	if len(old.GetKvs()) != 1 || string(old.GetKvs()[0].GetValue()) != "one" || old.GetHeader().GetRevision() != 3 {
		t.Fatalf("a read at revision 2 returns %v", old)
	}
	put("three", 4)
	if _, err := etcdpb.NewLeaseClient(conn).LeaseRevoke(ctx, &etcdpb.LeaseRevokeRequest{ID: lease.GetID()}); err != nil {
		t.Fatal(err)
	}

	watch, err := etcdpb.NewWatchClient(conn).Watch(ctx)
	if err == nil {
		create := &etcdpb.WatchCreateRequest{Key: key, StartRevision: 2}
		err = watch.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: create}})
	}
	var events []string
	for err == nil && len(events) < 4 {
		var resp *etcdpb.WatchResponse
		resp, err = watch.Recv()
		for _, e := range resp.GetEvents() {
			events = append(events, fmt.Sprintf("%d %s %s", e.GetKv().GetModRevision(), e.GetType(), e.GetKv().GetValue()))
		}
	}
	if got, want := fmt.Sprintf("%q", events), `["2 PUT one" "3 PUT two" "4 PUT three" "5 DELETE "]`; err != nil || got != want {
		t.Fatalf("the watch has seen %s and returned %v, want %s", got, err, want)
	}
	c.StopAll() // with the watch still open
}
