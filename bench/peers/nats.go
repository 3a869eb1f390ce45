package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/shardd/shardd/bench/ycsb"
)

// natsDB is NATS JetStream KV for the YCSB driver. Its buckets are the ranges that Shardd's shards are. There is one connection
// to each server, and a bucket is used through that to its leader, which saves a hop.
type natsDB struct {
	buckets []jetstream.KeyValue
	splits  [][]byte
}

func (d *natsDB) Read(ctx context.Context, key []byte) ([]byte, error) {
	e, err := d.buckets[shardOf(d.splits, key)].Get(ctx, string(key))
	if err != nil {
		return nil, err
	}
	return e.Value(), nil
}

func (d *natsDB) Insert(ctx context.Context, key, record []byte) error {
	_, err := d.buckets[shardOf(d.splits, key)].Put(ctx, string(key), record)
	return err
}

func (d *natsDB) Update(ctx context.Context, key, record []byte) error {
	return d.Insert(ctx, key, record)
}

func (d *natsDB) Scan(context.Context, []byte, int, func(key, record []byte)) error {
	return fmt.Errorf("NATS buckets cannot be scanned in key order: %w", errors.ErrUnsupported)
}

// natsConfig leaves all at the defaults but for sync_interval, without which a write is acknowledged up to two minutes before
// it is on any disk.
const natsConfig = `server_name: n%d
listen: %q
jetstream {
  store_dir: %q
  sync_interval: always
}
cluster {
  name: peers
  listen: %q
  routes: [%s]
}
`

// startNATS starts three nats-server and makes a bucket of three replicas for each range.
func startNATS(ctx context.Context, binary, dir string, splits [][]byte) (*system, error) {
	ports, err := freePorts(6)
	if err != nil {
		return nil, err
	}
	var routes []string
	for _, addr := range ports[3:] {
		routes = append(routes, fmt.Sprintf("%q", "nats://"+addr))
	}
	s := &system{name: "nats"}
	for i := range 3 {
		base := fmt.Sprintf("%s/n%d", dir, i)
		err := os.WriteFile(base+".conf", fmt.Appendf(nil, natsConfig, i, ports[i], base, ports[3+i], strings.Join(routes, ", ")), 0o644)
		if err == nil {
			err = s.start(base+".log", binary, "--config", base+".conf")
		}
		if err != nil {
			return nil, errors.Join(err, s.close())
		}
	}
	servers := map[string]jetstream.JetStream{}
	for _, addr := range ports[:3] {
		if err := s.wait(ctx, func(context.Context) error {
			conn, err := nats.Connect("nats://" + addr)
			if err != nil {
				return err
			}
			s.closers = append(s.closers, func() error { conn.Close(); return nil })
			servers[conn.ConnectedServerName()], err = jetstream.New(conn)
			return err
		}); err != nil {
			return nil, err
		}
	}
	db := &natsDB{splits: splits, buckets: make([]jetstream.KeyValue, len(splits)+1)}
	for i := range db.buckets {
		if err := s.wait(ctx, func(ctx context.Context) (err error) {
			db.buckets[i], err = natsBucket(ctx, servers, fmt.Sprintf("b%d", i))
			return err
		}); err != nil {
			return nil, err
		}
	}
	s.db = func(ycsb.Properties) (ycsb.DB, error) { return db, nil }
	return s, nil
}

// natsBucket makes a bucket, if it is not there, and opens it at its leader.
func natsBucket(ctx context.Context, servers map[string]jetstream.JetStream, name string) (jetstream.KeyValue, error) {
	// Servers that have not elected their own leader yet do not answer at all.
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	first := servers["n0"]
	if _, err := first.CreateKeyValue(ctx, jetstream.KeyValueConfig{Bucket: name, Replicas: 3, Storage: jetstream.FileStorage}); err != nil {
		return nil, fmt.Errorf("create bucket %s: %w", name, err)
	}
	stream, err := first.Stream(ctx, "KV_"+name)
	if err != nil {
		return nil, fmt.Errorf("get the stream of bucket %s: %w", name, err)
	}
	cluster := stream.CachedInfo().Cluster
	if cluster == nil || servers[cluster.Leader] == nil || len(cluster.Replicas) != 2 {
		return nil, fmt.Errorf("bucket %s has no leader with two followers yet", name)
	}
	return servers[cluster.Leader].KeyValue(ctx, name)
}
