package node

import (
	"context"
	"crypto/rand"
	"fmt"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/snapshotter"
)

// startInZones starts a node for each letter of zones. They join the cluster of others, if there are any.
func startInZones(t *testing.T, zones string, others []*proc, prepare func(*proc, *Config)) (ps []*proc) {
	for i, zone := range zones {
		p := newProc(t, fmt.Sprint("p", len(others)+i))
		p.join = addrs(others)
		p.tune = func(cfg *Config) {
			cfg.Labels["zone"] = string(zone)
			prepare(p, cfg)
		}
		ps = append(ps, p.start())
	}
	return ps
}

func (p *proc) putRandom(key string, size int) {
	value := make([]byte, size)
	_, _ = rand.Read(value) // never fails
	eventually(p.t, "put", func(ctx context.Context) error {
		_, err := p.kv().Put(ctx, &pb.PutRequest{Key: []byte(key), Value: value})
		return err
	})
}

func (p *proc) snapshotBytes(direction string) float64 {
	return testutil.Sum(p.t, p.n.reg, "shardd_snapshotter_"+direction+"_bytes_total")
}

func TestADoublingCopiesReplicasWithinTheirZones(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const shards = 12
		prepare := func(_ *proc, cfg *Config) { balanced(cfg) }
		old := startInZones(t, "abc", nil, prepare)
		initAll(t, old[0], old, shards)
		for i := range shards {
			old[0].putRandom(fmt.Sprintf("k%03d", i), 16<<10+i*i*100)
		}
		added := startInZones(t, "abc", old, prepare)
		for _, p := range added {
			eventually(t, "a new node has its replicas", func(context.Context) error {
				if replicas := p.member().store.Census().Replicas; replicas < shards/2-1 {
					return errPending
				}
				return nil
			})
		}
		atRest(t, old[0])
		for zone := range old { // no two shards have the same size, so copies between zones would not cancel out
			sent := old[zone].snapshotBytes("sent") + added[zone].snapshotBytes("sent")
			received := old[zone].snapshotBytes("received") + added[zone].snapshotBytes("received")
			if sent != received {
				t.Errorf("zone %d has sent %.0f bytes, and received %.0f", zone, sent, received)
			}
		}
	})
}

// copyToZone is a shard whose leader has begun to add a replica in the zone of a follower. The copy takes seconds.
type copyToZone struct{ leader, follower, receiver *proc }

func startCopyToZone(t *testing.T) copyToZone {
	prepare := func(_ *proc, cfg *Config) { cfg.Settings.SnapshotSendBytes = snapshotter.MinBytesPerSecond }
	ps := startInZones(t, "abc", nil, prepare)
	initAll(t, ps[0], ps, 1)
	for i := range 32 {
		ps[0].putRandom(fmt.Sprint("k", i), 64<<10)
	}
	c := copyToZone{leader: ps[0], follower: ps[1], receiver: startInZones(t, "b", ps, prepare)[0]}
	c.receiver.ready()
	eventually(t, "the first node leads", func(ctx context.Context) error {
		_, err := c.leader.admin().TransferLeader(ctx, &pb.TransferLeaderRequest{ShardId: 2, ToNode: uint64(c.leader.store())})
		return err
	})
	to := c.receiver.store()
	c.leader.change(2, hasRole(to, base.RoleLearner), shard.ReplicaChange{Op: shard.AddLearner, Store: to})
	eventually(t, "the leader shows the progress", func(ctx context.Context) error {
		now, err := c.leader.member().shards.Status(ctx, 2)
		if err == nil && (now.Snapshot == nil || now.Snapshot.Done == 0) {
			return errPending
		}
		return err
	})
	return c
}

func TestTheLeaderSendsOnlyTheSnapshotsThatANearerFollowerCannot(t *testing.T) {
	cutLink := func(a, b *proc) {
		for _, ends := range [][2]*proc{{a, b}, {b, a}} {
			clusterOf(a.t).Net.ChangeLink(ends[0].Host, ends[1].Host, func(l *memnet.Link) { l.Cut = true })
		}
	}
	for name, test := range map[string]struct {
		meanwhile   func(copyToZone)
		leaderSends bool
	}{
		"writes go on":                 {func(c copyToZone) { c.leader.putRandom("later", 1) }, false},
		"it dies":                      {func(c copyToZone) { c.follower.halt() }, true},
		"it falls silent":              {func(c copyToZone) { c.follower.Host.Unplug() }, true},
		"it cannot reach the receiver": {func(c copyToZone) { cutLink(c.follower, c.receiver) }, true},
	} {
		runInVirtualTime(t, name, func(t *testing.T) {
			c := startCopyToZone(t)
			test.meanwhile(c)
			want, _ := c.leader.member().store.Status(2)
			eventually(t, "the receiver catches up", func(context.Context) error {
				if got, _ := c.receiver.member().store.Status(2); got.Applied < want.Applied {
					return errPending
				}
				return nil
			})
			if sent := c.leader.snapshotBytes("sent"); (sent > 0) != test.leaderSends {
				t.Errorf("the leader has sent %.0f bytes", sent)
			}
		})
	}
}
