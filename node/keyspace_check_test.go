package node

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace"
)

func (p *proc) checkKeyspace(name string) *pb.KeyspaceCheck {
	p.t.Helper()
	resp, err := p.keyspaceAdmin().CheckKeyspace(testContext(p.t), &pb.CheckKeyspaceRequest{Name: name})
	if err != nil {
		p.t.Fatal(err)
	}
	return resp.Check
}

func (p *proc) activateKeyspace(name string, repair bool) (*pb.ActivateKeyspaceResponse, error) {
	return p.keyspaceAdmin().ActivateKeyspace(testContext(p.t), &pb.ActivateKeyspaceRequest{Name: name, Repair: repair})
}

// contents returns the keys of a keyspace with the first bytes of their values.
func (p *proc) contents(name string) map[string]string {
	p.t.Helper()
	var held keyspace.Output
	defer held.Release()
	resp, err := p.n.member.Load().keyspaces.Range(testContext(p.t), name, &etcdpb.RangeRequest{Key: allKeys, RangeEnd: allKeys}, &held)
	if err != nil {
		p.t.Fatal(err)
	}
	out := map[string]string{}
	for _, kv := range resp.Kvs {
		out[string(kv.Key)] = fmt.Sprintf("%.8s", kv.Value)
	}
	return out
}

func (p *etcdProc) deleteKeys(from, to string) {
	p.t.Helper()
	if _, err := p.DeleteRange(testContext(p.t), &etcdpb.DeleteRangeRequest{Key: []byte(from), RangeEnd: []byte(to)}); err != nil {
		p.t.Fatal(err)
	}
}

// tableOf returns the letter of the table of a keyspace's row.
func tableOf(row wire.Row) byte { return bytes.SplitN(row.Key, []byte("/"), 4)[3][0] }

// inTables returns the rows of some tables.
func inTables(rows []wire.Row, tables string) []wire.Row {
	return slices.DeleteFunc(slices.Clone(rows), func(row wire.Row) bool { return strings.IndexByte(tables, tableOf(row)) < 0 })
}

// splitKeyspace gives the current rows, the versions, the changes and the head of testKeyspace a shard each.
func splitKeyspace(t *testing.T, ps []*etcdProc) {
	var procs []*proc
	for _, p := range ps {
		procs = append(procs, p.proc)
	}
	prefix := string(ps[0].keyspaceInfo().Prefix)
	splitAt(t, procs, []uint64{101, 102, 103}, prefix+"v", prefix+"x", prefix+"y")
	settled(t, procs[0], 4)
}

// The links are slow, so that checks overlap with batches across shards.
func TestACheckFindsNothingWhileAKeyspaceIsWrittenAndPurged(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startEtcd(t, 2, nil)
		splitKeyspace(t, ps)
		p := ps[0]
		clusterOf(t).Net.ChangeLink(p.Host, ps[1].Host, func(l *memnet.Link) { l.Latency = 10 * time.Millisecond })
		writing, stop := context.WithCancel(testContext(t))
		var checker sync.WaitGroup
		defer checker.Wait()
		defer stop()
		checker.Go(func() {
			for ctxutil.Sleep(writing, time.Millisecond) {
				resp, err := p.keyspaceAdmin().CheckKeyspace(testContext(t), &pb.CheckKeyspaceRequest{Name: testKeyspace})
				if err != nil || resp.Check.ProblemCount > 0 {
					t.Errorf("check: %v, %v", resp, err)
				}
			}
		})
		for round, keyBytes := range []int{4, 4, 4, 3000} {
			lease := p.mustGrant(1000)
			p.putMany(300, func(i int) string { return fmt.Sprintf("%0*d", keyBytes, (i*7+round)%400) }, "v", lease)
			p.deleteKeys("0100", "0200")
			if _, err := p.Compact(testContext(t), &etcdpb.CompactionRequest{Revision: p.mustPut("last", "v", 0) - int64(round%3)}); err != nil {
				t.Fatal(err)
			}
			if _, err := p.LeaseRevoke(testContext(t), &etcdpb.LeaseRevokeRequest{ID: lease}); err != nil {
				t.Fatal(err)
			}
		}
		if got := p.checkKeyspace(testKeyspace); got.ProblemCount > 0 || got.Keys != 1 {
			t.Errorf("at the end: %v", got)
		}
	})
}
