package node

import (
	"fmt"
	"testing"

	etcdpb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func TestEveryNodeWritesReadsAndWatchesAKeyspace(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, ctx := startEtcd(t, 3, nil), testContext(t)
		var watches []etcdpb.Watch_WatchClient
		for _, p := range ps {
			w, err := p.Watch(ctx)
			if err == nil {
				err = w.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{
					CreateRequest: &etcdpb.WatchCreateRequest{Key: []byte("k"), PrevKv: true},
				}})
			}
			if err != nil {
				t.Fatal(err)
			}
			if resp, err := w.Recv(); err != nil || !resp.Created {
				t.Fatalf("create a watch: %v, %v", resp, err)
			}
			watches = append(watches, w)
		}
		previous := ""
		for i, writer := range ps {
			value, revision := fmt.Sprint("value", i), int64(i+2)
			if resp, err := writer.Put(ctx, &etcdpb.PutRequest{Key: []byte("k"), Value: []byte(value)}); resp.GetHeader().GetRevision() != revision {
				t.Fatalf("put at %s: %v, %v", writer.name, resp, err)
			}
			for j, reader := range ps {
				got, err := reader.Range(ctx, &etcdpb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z")})
				if err != nil || got.Count != 1 || string(got.Kvs[0].Value) != value || got.Kvs[0].ModRevision != revision {
					t.Fatalf("range at %s: %v, %v", reader.name, got, err)
				}
				events, err := watches[j].Recv()
				if err != nil || string(events.Events[0].Kv.Value) != value || string(events.Events[0].PrevKv.GetValue()) != previous {
					t.Fatalf("watch at %s: %v, %v", reader.name, events, err)
				}
			}
			previous = value
		}
	})
}
