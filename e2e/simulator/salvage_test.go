package simulator

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/node"
)

// keyspaceContent is what the clients of a keyspace have last read.
type keyspaceContent struct {
	name     string
	keys     []*etcdpb.KeyValue
	revision int64
}

// checkSalvage reads the rows of idle keyspaces from the disk of a stopped node, and writes them into a new cluster. Once they are
// activated there, the keyspaces must have the same keys, and go on at higher revisions.
func (s *simulation) checkSalvage(keyspaces ...keyspaceContent) {
	m := s.holderOfAllKeyspaces()
	if m == nil {
		s.timeline.Logf("no intact node has all rows of the keyspaces, so they are not salvaged")
		return
	}
	s.timeline.Logf("%s is stopped, and the keyspaces are salvaged from its disk", m)
	s.ended(m, m.Stop())
	rows := map[string]*client.Batch{}
	// A node that stops hands its shards over, and may not apply the empty entries of their new leaders. Salvage has to doubt those
	// shards, although no write is missing.
	doubt := func(l engine.Loss) {
		s.timeline.Logf("the salvage doubts the keys from %q to %q: %s", l.Lo, l.Hi, l.Reason)
	}
	s.must("salvage", engine.SalvageRows(s.offlineOptions(m),
		func(key, value []byte, _ uint64) error {
			for _, k := range keyspaces {
				if key := key[len(base.UserStart()):]; bytes.HasPrefix(key, base.KeyspacePrefix(k.name)) {
					if rows[k.name] == nil {
						rows[k.name] = client.NewBatch()
					}
					rows[k.name].Put(bytes.Clone(key), bytes.Clone(value))
				}
			}
			return nil
		}, doubt))
	s.restart(m)

	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	machine := s.machines.Add("salvage")
	s.must("the cluster with the salvaged rows", errors.Join(s.reviveKeyspaces(ctx, machine, keyspaces, rows), machine.Kill()))
	s.result.Faults["keyspace: salvage"]++
	s.repair()
}

// holderOfAllKeyspaces returns an intact node that has a voting replica of each shard with rows of keyspaces, or nil.
func (s *simulation) holderOfAllKeyspaces() *member {
	time.Sleep(10 * time.Second) // for the followers to apply the last writes
	var shards []*pb.ShardInfo
	s.await("the shards are listed", servedWithin, func(ctx context.Context) (err error) {
		shards, err = s.shards(ctx)
		return err
	})
	root := base.UserKey([]byte(base.KeyspaceRoot))
	for _, m := range shuffled(s.keyspace.dice, s.all()) {
		lacks := func(shard *pb.ShardInfo) bool {
			return bytes.Compare(shard.GetStart(), base.PrefixEnd(root)) < 0 && bytes.Compare(shard.GetEnd(), root) > 0 &&
				!slices.ContainsFunc(shard.GetReplicas(), func(r *pb.ReplicaInfo) bool {
					return r.GetNodeId() == m.id.Load() && r.GetRole() == base.RoleVoter.String()
				})
		}
		if !m.damaged && !slices.ContainsFunc(shards, lacks) {
			return m
		}
	}
	return nil
}

// reviveKeyspaces makes a cluster of one node on a machine. It writes the rows of each keyspace there, and activates and checks it.
func (s *simulation) reviveKeyspaces(ctx context.Context, machine *testcluster.Machine[*engine.FS], keyspaces []keyspaceContent,
	rows map[string]*client.Batch) error {
	etcdAddr, dial := s.machines.Net.NewAddr(), grpc.WithContextDialer(s.machines.Dial)
	if err := machine.Start(func(env testcluster.Env[*engine.FS]) (testcluster.Process, error) {
		etcd, err := env.ListenAt(etcdAddr)
		if err != nil {
			return nil, err
		}
		return node.New(node.Config{
			DataDir: dataDir, FS: env.FS, Listen: env.Listen, Listener: env.Listener, Dial: env.Dial, Clock: env.Clock,
			Etcd: node.Etcd{Listener: etcd}, Settings: s.scenario.settings, Version: "simulated", Logger: s.nodeLog.With("machine", machine.String()),
			Fatal: func(err error) { s.timeline.Errorf("the store of %s has failed: %v", machine, err) },
		})
	}); err != nil {
		return err
	}
	operator, err := admin.Open([]string{machine.Addr()}, dial)
	if err != nil {
		return err
	}
	defer operator.Close()
	if _, err := operator.Init(ctx, nil, nil); err != nil {
		return err
	}
	db, err := client.Open(ctx, []string{machine.Addr()}, client.WithDialOptions(dial))
	if err != nil {
		return err
	}
	defer db.Close()
	for _, k := range keyspaces {
		if rows[k.name] == nil {
			return fmt.Errorf("the salvage has found no row of keyspace %s", k.name)
		}
		if _, err := db.All().Batch(ctx, rows[k.name]); err != nil {
			return fmt.Errorf("write the rows of keyspace %s: %w", k.name, err)
		}
		if _, err := operator.ActivateKeyspace(ctx, &pb.ActivateKeyspaceRequest{Name: k.name}); err != nil {
			return err
		}
		conn := dialEtcd(s.machines.Clients, etcdAddr, k.name, s.keyspace.passwords[k.name]...)
		if err := errors.Join(k.checkCopy(ctx, etcdpb.NewKVClient(conn)), conn.Close()); err != nil {
			return fmt.Errorf("keyspace %s: %w", k.name, err)
		}
	}
	return nil
}

// checkCopy fails unless a copy of the keyspace has the same keys and a higher revision, and accepts a put.
func (k *keyspaceContent) checkCopy(ctx context.Context, kv etcdpb.KVClient) error {
	all, err := kv.Range(ctx, &etcdpb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	if err != nil {
		return err
	}
	if all.Header.Revision <= k.revision || !slices.EqualFunc(all.Kvs, k.keys, func(a, b *etcdpb.KeyValue) bool { return proto.Equal(a, b) }) {
		return fmt.Errorf("it has %v at revision %d, want %v at a revision above %d", all.Kvs, all.Header.Revision, k.keys, k.revision)
	}
	_, err = kv.Put(ctx, &etcdpb.PutRequest{Key: []byte("salvaged")})
	return err
}
