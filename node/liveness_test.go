package node

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testutil"
)

// livenessOf returns what p says of the node with an id, nil if it says nothing.
func livenessOf(ctx context.Context, p *proc, id uint64) (*pb.PeerLiveness, *pb.LivenessResponse, error) {
	resp, err := p.admin().Liveness(ctx, &pb.LivenessRequest{})
	if err != nil {
		return nil, nil, err
	}
	for _, v := range resp.Peers {
		if v.NodeId == id {
			return v, resp, nil
		}
	}
	return nil, resp, nil
}

// mutual waits until every pair gives each other support.
func mutual(t *testing.T, ps []*proc) {
	t.Helper()
	eventually(t, "nodes support each other", func(ctx context.Context) error {
		for _, p := range ps {
			for _, q := range ps {
				if p == q {
					continue
				}
				v, _, err := livenessOf(ctx, p, uint64(q.store()))
				if err != nil {
					return err
				}
				if v == nil || v.Gives == nil || v.Has == nil || !v.SharesShards || v.HeardMsAgo == nil {
					return fmt.Errorf("%s says of %s: %v", p.name, q.name, v)
				}
			}
		}
		return nil
	})
}

func TestStoresSupportEachOtherAcrossRestarts(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	inVirtualTime(t, testStoresSupportEachOtherAcrossRestarts)
}

func testStoresSupportEachOtherAcrossRestarts(t *testing.T) {
	ps := startSettled(t, 3, 2)
	mutual(t, ps)
	const supportMs = 800 // eight ticks
	_, first, err := livenessOf(testContext(t), ps[1], 0)
	if err != nil || first.SupportMs != supportMs || first.QuietMs != 0 {
		t.Errorf("%v, %v", first, err)
	}
	if id, _ := ps[2].n.eng.Ident(); id.LongestPromise != supportMs*time.Millisecond {
		t.Errorf("the promise on disk is %s", id.LongestPromise)
	}

	// A dead node's support lapses, and it gets none.
	dead := uint64(ps[2].store())
	ps[2].kill(0, 1)
	eventually(t, "support of a dead node ends", func(ctx context.Context) error {
		v, _, err := livenessOf(ctx, ps[0], dead)
		if err == nil && v != nil && (v.Gives != nil || v.Has != nil) {
			err = fmt.Errorf("%v", v)
		}
		return err
	})

	// With a longer promise it keeps quiet for what it promised before, and gets support under new epochs.
	ps[2].tune = func(c *Config) { c.Settings.LeaseSupport = 10 * time.Minute }
	ps[2].start()
	mutual(t, ps)
	v, resp, err := livenessOf(testContext(t), ps[2], uint64(ps[0].store()))
	if err != nil || v.Gives.Incarnation != resp.Incarnation || resp.SupportMs != 600_000 || resp.QuietMs > supportMs {
		t.Errorf("%v, %v", resp, err)
	}
	if v, _, err = livenessOf(testContext(t), ps[0], dead); err != nil || v.Incarnation != resp.Incarnation || v.Has.LeftMs > supportMs {
		t.Errorf("another one says %v, %v", v, err)
	}

	// Without leases it still keeps what it promised: ten minutes of quiet.
	if err := ps[2].term(); err != nil {
		t.Fatal(err)
	}
	ps[2].tune = func(c *Config) { c.Settings.NoLeases = true }
	ps[2].start()
	eventually(t, "the node without leases serves", func(ctx context.Context) error {
		v, resp, err := livenessOf(ctx, ps[2], uint64(ps[0].store()))
		if err == nil && (resp.SupportMs != 0 || resp.QuietMs < 60_000 || v != nil) {
			t.Fatalf("%v", resp)
		}
		return err
	})
	mutual(t, ps[:2])
}

// The connections of before stay, so that its peers and its meta leader miss nothing.
func TestAnUnreachableNodeLeadsNothingAndSaysSo(t *testing.T) {
	inVirtualTime(t, testAnUnreachableNodeLeadsNothingAndSaysSo)
}

func testAnUnreachableNodeLeadsNothingAndSaysSo(t *testing.T) {
	const shards = 4
	ps := startProcs(t, 3)
	shut, network := ps[0], clusterOf(t).Net
	initAll(t, ps[0], ps, shards)
	settled(t, ps[1], shards)
	mutual(t, ps)
	m := shut.n.member.Load()
	leads := func() (n int) {
		for _, s := range m.store.Summaries() {
			if s.Leads {
				n++
			}
		}
		return n
	}
	eventually(t, "it leads a shard", func(ctx context.Context) error {
		if leads() > 0 {
			return nil
		}
		for _, p := range ps[1:] {
			_, _ = p.n.member.Load().store.Transfer(ctx, base.ShardID(2), m.self)
		}
		return fmt.Errorf("none")
	})
	check := func(ctx context.Context) (*pb.HealthCheck, error) {
		resp, err := shut.admin().Health(ctx, &pb.HealthRequest{})
		if err != nil {
			return nil, err
		}
		for _, c := range resp.Checks {
			if c.Name == "reachable" {
				return c, nil
			}
		}
		return nil, fmt.Errorf("no check of that name in %v", resp.Checks)
	}
	if c, err := check(testContext(t)); err != nil || !c.Ok {
		t.Fatalf("%v, %v", c, err)
	}

	for _, p := range ps {
		network.ChangeLink(p.Host, shut.Host, func(l *memnet.Link) { l.Refused = true })
	}
	eventually(t, "its leaderships leave, and it says why", func(ctx context.Context) error {
		c, err := check(ctx)
		if err == nil && (c.Ok || !strings.Contains(c.Detail, shut.Addr()) || leads() > 0) {
			err = fmt.Errorf("%d led, %v", leads(), c)
		}
		return err
	})
	mutual(t, ps) // by the connections that are open

	network.Heal()
	eventually(t, "it may lead again", func(ctx context.Context) error {
		c, err := check(ctx)
		if err == nil && !c.Ok {
			err = fmt.Errorf("%v", c)
		}
		return err
	})
}

// Its peers answer it and cannot tell it that nothing of theirs arrives.
func TestANodeLearnsThatItsAddressIsWrong(t *testing.T) {
	inVirtualTime(t, testANodeLearnsThatItsAddressIsWrong)
}

func testANodeLearnsThatItsAddressIsWrong(t *testing.T) {
	const shards = 2
	wrong := clusterOf(t).Net.NewAddr()
	ps := []*proc{newProc(t, "a").start(), newProc(t, "b").start(), newProc(t, "c").start()}
	initAll(t, ps[0], ps, shards)
	settled(t, ps[0], shards)
	mutual(t, ps)
	lost := ps[2]
	if err := lost.term(); err != nil {
		t.Fatal(err)
	}
	// At its old port a peer could reach it before that peer has heard of the wrong address.
	lost.moveAddr()
	lost.tune = func(c *Config) { c.Advertise = wrong }
	lost.start()

	eventually(t, "it says what is wrong", func(ctx context.Context) error {
		if err := lost.member().reachability.Check(); err == nil || !strings.Contains(err.Error(), wrong) {
			return fmt.Errorf("reachable: %v", err)
		}
		return nil
	})
	if testutil.Series(t, lost.n.reg, "shardd_node_failed_check")["reachable"] != 1 || testutil.Series(t, lost.n.reg, "shardd_node_failed_check")["engine"] != 0 {
		t.Error("the metrics do not show which check fails")
	}
	// Its shards are led elsewhere: whoever recovered a quorum here would lose what was written there.
	if err := lost.member().orphans.CheckQuorums(); err != nil {
		t.Error(err)
	}
	eventually(t, "its replicas count as down", func(ctx context.Context) error {
		st, err := ps[0].admin().ClusterStatus(ctx, &pb.ClusterStatusRequest{})
		if err != nil {
			return err
		}
		spare := st.Findings[0]
		if st.ShardsUnderReplicated != st.Shards || spare.Ok {
			return fmt.Errorf("%d of %d shards have a replica down, %v", st.ShardsUnderReplicated, st.Shards, spare)
		}
		return nil
	})

	if err := lost.term(); err != nil {
		t.Fatal(err)
	}
	lost.moveAddr()
	lost.tune = nil
	lost.start()
	eventually(t, "all is well again", func(ctx context.Context) error {
		st, err := ps[0].admin().ClusterStatus(ctx, &pb.ClusterStatusRequest{})
		if err == nil && (st.ShardsUnderReplicated != 0 || lost.member().reachability.Check() != nil) {
			err = fmt.Errorf("%v, %v", st, lost.member().reachability.Check())
		}
		return err
	})
}
