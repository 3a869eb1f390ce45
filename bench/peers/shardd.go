package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
)

// sharddCluster describes a cluster of Shardd to start.
type sharddCluster struct {
	binary string
	dir    string // for the data, which may be there from before
	// ports has two addresses for each node: the first half is for clients, and the second half for HTTP. Without them, three nodes
	// get free ports.
	ports  []string
	splits [][]byte
	flags  []string
	etcd   []string // the address of each node's etcd port, if they have one
	env    []string // added to the environment of the nodes
}

// startOver starts the nodes with so many shards over the records of a workload.
func (c sharddCluster) startOver(ctx context.Context, shards int, p ycsb.Properties) (_ *system, err error) {
	if c.splits, err = ycsb.Splits(p, shards); err != nil {
		return nil, err
	}
	return c.start(ctx)
}

// startLoaded is startOver that also stores the records.
func (c sharddCluster) startLoaded(ctx context.Context, shards int, p ycsb.Properties) (*system, error) {
	s, err := c.startOver(ctx, shards, p)
	if err != nil {
		return nil, err
	}
	if err := s.load(ctx, p); err != nil {
		return nil, errors.Join(err, s.close())
	}
	return s, nil
}

// start starts the nodes, and waits until all shards have their replicas and a leader.
func (c sharddCluster) start(ctx context.Context) (_ *system, err error) {
	if c.ports == nil {
		if c.ports, err = freePorts(6); err != nil {
			return nil, err
		}
	}
	if err := os.MkdirAll(c.dir, 0o755); err != nil {
		return nil, err
	}
	nodes := len(c.ports) / 2
	s := &system{name: "shardd", endpoints: slices.Clone(c.ports[:nodes]), http: slices.Clone(c.ports[nodes:]), env: c.env}
	for i := range nodes {
		data := fmt.Sprintf("%s/n%d", c.dir, i)
		args := []string{"start", "--data-dir", data, "--listen", s.endpoints[i], "--http", s.http[i]}
		if c.etcd != nil {
			args = append(args, "--etcd-listen", c.etcd[i])
		}
		if err := s.start(data+".log", c.binary, slices.Concat(args, c.flags)...); err != nil {
			return nil, errors.Join(err, s.close())
		}
	}
	if s.admin, err = admin.Open(s.endpoints); err != nil {
		return nil, errors.Join(err, s.close())
	}
	s.closers = append(s.closers, s.admin.Close)
	if err := s.wait(ctx, func(ctx context.Context) error {
		_, err := s.admin.Init(ctx, s.endpoints, c.splits)
		return err
	}); err != nil {
		return nil, err
	}
	if err := s.wait(ctx, func(ctx context.Context) error {
		st, err := s.admin.ClusterStatus(ctx)
		if err == nil && (len(st.GetNodes()) < nodes || st.GetShardsCreating()+st.GetShardsWithoutLeader()+st.GetShardsUnderReplicated() > 0) {
			err = errors.New("not all shards have their replicas and a leader: " + strings.Join(s.endpoints, " "))
		}
		return err
	}); err != nil {
		return nil, err
	}
	if s.shardd, err = client.Open(ctx, s.endpoints); err != nil {
		return nil, errors.Join(err, s.close())
	}
	s.closers = append(s.closers, s.shardd.Close)
	s.db = func(p ycsb.Properties) (ycsb.DB, error) { return ycsb.NewClient(s.shardd, p) }
	return s, nil
}
