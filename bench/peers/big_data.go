package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/ctxutil"
)

// bigData describes the data directories of one system's three servers. It is stored beside them.
type bigData struct {
	Records     int      `json:"records"`
	RecordBytes int      `json:"record_bytes"`
	Shards      int      `json:"shards"`
	Ports       []string `json:"ports"` // the servers know each other by them
	Loaded      bool     `json:"loaded"`

	system, dir string
}

// bigLoadClients is how many records are inserted at once, which is enough to fill the batches of both systems.
const bigLoadClients = 1024

// loadedData returns the data of a system. It loads the records unless an earlier run has loaded all of them.
func loadedData(ctx context.Context, cfg bigConfig, system, binary string) (*bigData, error) {
	d := &bigData{Records: cfg.records(), RecordBytes: cfg.RecordBytes, Shards: cfg.Shards,
		system: system, dir: filepath.Join(cfg.Dir, system)}
	path := d.dir + ".json"
	found, err := harness.ReadJSON(path, d)
	switch {
	case err != nil:
		return nil, err
	case d.Records != cfg.records() || d.RecordBytes != cfg.RecordBytes || d.Shards != cfg.Shards:
		return nil, fmt.Errorf("%s describes %d records of %d bytes in %d shards: choose another --dir for other sizes",
			path, d.Records, d.RecordBytes, d.Shards)
	case d.Loaded:
		return d, nil
	case found: // a load was interrupted
		if err := os.RemoveAll(d.dir); err != nil {
			return nil, err
		}
	}
	if d.Ports, err = freePorts(6); err != nil {
		return nil, err
	}
	if err := os.Mkdir(d.dir, 0o755); err != nil {
		return nil, err
	}
	if err := harness.WriteJSON(path, d); err != nil {
		return nil, err
	}
	s, err := d.start(ctx, cfg, binary)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(d.load(ctx, cfg, s), s.close()); err != nil {
		return nil, fmt.Errorf("load: %w", err)
	}
	d.Loaded = true
	return d, harness.WriteJSON(path, d)
}

func (c bigConfig) splits() ([][]byte, error) {
	p, err := c.properties("a", 1, 0)
	if err != nil {
		return nil, err
	}
	return ycsb.Splits(p, c.Shards)
}

// start starts the servers and waits for all of them.
func (d *bigData) start(ctx context.Context, cfg bigConfig, binary string) (*system, error) {
	if d.system != "etcd" {
		splits, err := cfg.splits()
		if err != nil {
			return nil, err
		}
		return sharddCluster{binary: binary, dir: d.dir, ports: d.Ports, splits: splits, flags: cfg.Flags}.start(ctx)
	}
	s, err := startEtcdAt(ctx, binary, d.dir, d.Ports, nil)
	if err != nil {
		return nil, err
	}
	return s, s.wait(ctx, func(ctx context.Context) error {
		for _, endpoint := range s.endpoints {
			st, err := s.etcd[0].Status(ctx, endpoint)
			if err != nil {
				return err
			}
			if st.RaftAppliedIndex < st.RaftIndex {
				return fmt.Errorf("%s has not applied its Raft log", endpoint)
			}
		}
		return nil
	})
}

// load inserts the records in batches, which is the fastest way in both systems.
func (d *bigData) load(ctx context.Context, cfg bigConfig, s *system) error {
	p, err := cfg.properties("a", bigLoadClients, 0)
	if err != nil {
		return err
	}
	p["core_workload_insertion_retry_limit"], p["core_workload_insertion_retry_interval"] = "60", "1s"
	db, err := s.db(p)
	if err != nil {
		return err
	}
	splits, err := cfg.splits()
	if err != nil {
		return err
	}
	if s.etcd != nil {
		splits = nil // etcd is one shard
	}
	db = &batches{DB: db, system: s, splits: splits, open: make([]*batch, len(splits)+1)}
	_, err = ycsb.Load(ctx, ycsb.Config{DB: db, Name: "load", Properties: p, StatusInterval: 10 * time.Second,
		Status: func(st ycsb.Status) {
			fmt.Printf("%s: loaded %d of %d records, %.0f a second, %d errors\n", d.system, st.Operations, st.Of, st.OpsPerSec, st.Errors)
		}})
	if err != nil || s.etcd == nil {
		return err
	}
	// At startup, etcd reads all Raft entries since its last snapshot into memory, and it takes a snapshot every 10,000 entries.
	// Small puts make sure that none of the load's large entries is among them.
	var puts errgroup.Group
	puts.SetLimit(loadClients)
	for range 11_000 {
		puts.Go(func() error {
			_, err := s.etcd[0].Put(ctx, "ready", "yes")
			return err
		})
	}
	return puts.Wait()
}

// batches collects concurrent inserts into one batch for each shard.
type batches struct {
	ycsb.DB
	system *system
	splits [][]byte // first keys of all shards but the first, ascending
	mu     sync.Mutex
	open   []*batch // by shard: the batch that takes the next insert, or nil
}

type batch struct {
	keys, records [][]byte
	full          chan struct{}
	done          chan struct{} // closed once err is set
	err           error
}

// batchPuts bounds a batch. A member of etcd keeps its last 5,000 entries in memory, whatever their size.
const batchPuts = 32

// Insert waits until the record is stored. The first insert of a batch sends it, when it is full or after 10 ms.
func (b *batches) Insert(ctx context.Context, key, record []byte) error {
	open := &b.open[shardOf(b.splits, key)]
	b.mu.Lock()
	first := *open == nil
	if first {
		*open = &batch{full: make(chan struct{}), done: make(chan struct{})}
	}
	t := *open
	t.keys, t.records = append(t.keys, key), append(t.records, record)
	if len(t.keys) == batchPuts {
		*open = nil
		close(t.full)
	}
	b.mu.Unlock()
	if first {
		ctxutil.SleepOrWake(ctx, 10*time.Millisecond, t.full)
		b.mu.Lock()
		if *open == t {
			*open = nil
		}
		b.mu.Unlock()
		t.err = t.send(ctx, b.system)
		close(t.done)
	}
	<-t.done
	return t.err
}

func (t *batch) send(ctx context.Context, s *system) error {
	if s.etcd != nil {
		var puts []clientv3.Op
		for i, key := range t.keys {
			puts = append(puts, clientv3.OpPut(string(key), string(t.records[i])))
		}
		_, err := s.etcd[0].Txn(ctx).Then(puts...).Commit()
		return err
	}
	puts := client.NewBatch()
	for i, key := range t.keys {
		puts.Put(key, t.records[i])
	}
	_, err := s.shardd.All().Batch(ctx, puts)
	return err
}

// evict removes the files below dir from the page cache. A cached page counts against the cgroup that has read or written it
// first, so the servers could otherwise use these pages for free.
func evict(dir string) error {
	return filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() {
			return err
		}
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		return errors.Join(f.Sync(), unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED), f.Close())
	})
}
