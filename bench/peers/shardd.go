package main

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
)

// startShardd starts three nodes with so many shards over the records that will be loaded, at the product's defaults.
func startShardd(ctx context.Context, binary, dir string, shards int, p ycsb.Properties, flags []string,
	secure *credentials) (*system, error) {
	ports, err := freePorts(6)
	if err != nil {
		return nil, err
	}
	splits, err := ycsb.Splits(p, shards)
	if err != nil {
		return nil, err
	}
	return startSharddAt(ctx, binary, dir, ports, splits, flags, secure)
}

// startSharddAt starts one node for every two ports, with the data that dir has from before, if any. The first half of the
// ports is for clients and the second half for HTTP. env is added to the environment of the nodes.
func startSharddAt(ctx context.Context, binary, dir string, ports []string, splits [][]byte, flags []string,
	secure *credentials, env ...string) (*system, error) {
	return startSharddNodes(ctx, binary, dir, ports, splits, func(int) []string { return flags }, secure, env)
}

// startSharddNodes is startSharddAt for nodes whose flags differ.
func startSharddNodes(ctx context.Context, binary, dir string, ports []string, splits [][]byte, flags func(node int) []string,
	secure *credentials, env []string) (*system, error) {
	nodes := len(ports) / 2
	s := &system{name: "shardd", http: ports[nodes:], env: env}
	for i := range nodes {
		args := append([]string{"start", "--data-dir", fmt.Sprintf("%s/n%d", dir, i), "--listen", ports[i],
			"--http", ports[nodes+i]}, flags(i)...)
		args = append(args, secure.flags(i)...)
		if err := s.start(fmt.Sprintf("%s/n%d.log", dir, i), binary, args...); err != nil {
			return nil, errors.Join(err, s.close())
		}
	}
	endpoints := ports[:nodes]
	a, err := admin.Open(endpoints, secure.admin()...)
	if err != nil {
		return nil, errors.Join(err, s.close())
	}
	defer a.Close()
	if err := s.wait(ctx, func(ctx context.Context) error {
		_, err := a.Init(ctx, endpoints, splits)
		return err
	}); err != nil {
		return nil, err
	}
	if err := s.wait(ctx, func(ctx context.Context) error {
		st, err := a.ClusterStatus(ctx)
		if err == nil && (len(st.GetNodes()) < nodes || st.GetShardsCreating()+st.GetShardsWithoutLeader()+st.GetShardsUnderReplicated() > 0) {
			err = errors.New("not all shards have their replicas and a leader: " + strings.Join(endpoints, " "))
		}
		return err
	}); err != nil {
		return nil, err
	}
	if err := secure.grant(ctx, s, a); err != nil {
		return nil, err
	}
	db, err := client.Open(ctx, endpoints, secure.client()...)
	if err != nil {
		return nil, errors.Join(err, s.close())
	}
	s.closers = append(s.closers, db.Close)
	s.shardd, s.endpoints = db, endpoints
	s.db = func(p ycsb.Properties) (ycsb.DB, error) { return ycsb.NewClient(db, p) }
	return s, nil
}
