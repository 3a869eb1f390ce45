package sim

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement/plan"
)

// shard is the real state of one shard. Its descriptor is replaced and never changed, because reports may still hold
// the old one.
type shard struct {
	desc   *base.Descriptor
	leader base.StoreID // 0: none
	term   uint64
	// empty are the replicas that wait for their snapshot.
	empty       map[base.ReplicaID]bool
	size        uint64
	load        plan.Load
	hotKey      string // key that carries most of the load
	splitKey    string // key that divides it
	mergingInto base.ShardID
}

func (s *shard) id() base.ShardID { return s.desc.Shard }
func (s *shard) start() string    { return string(s.desc.Start) }

// lo and hi are the range as positions. hi 0 stands for the end of all keys.
func (s *shard) lo() uint64 { return position(s.desc.Start) }
func (s *shard) hi() uint64 { return position(s.desc.End) }

// position places a routing key of the user space on a line of 2^64.
func position(key []byte) uint64 {
	if key[0] != base.SpaceUser {
		return 0
	}
	var b [8]byte
	copy(b[:], key[1:])
	return binary.BigEndian.Uint64(b[:])
}

// keyAt is the key at a position.
func keyAt(pos uint64) []byte { return binary.BigEndian.AppendUint64(base.UserStart(), pos) }

// on returns the replica on a store, nil if there is none.
func (s *shard) on(id base.StoreID) *base.ReplicaDesc {
	for i := range s.desc.Replicas {
		if s.desc.Replicas[i].Store == id {
			return &s.desc.Replicas[i]
		}
	}
	return nil
}

// healthy reports whether a replica counts: its store is up, and the replica has the data.
func (c *Cluster) healthy(sh *shard, r *base.ReplicaDesc) bool {
	s := c.stores[r.Store]
	return s != nil && s.up && !sh.empty[r.Replica]
}

// quorum reports whether both configurations have one.
func (c *Cluster) quorum(sh *shard) bool {
	return base.HasQuorum(sh.desc, func(s base.StoreID) bool { return c.healthy(sh, sh.on(s)) })
}

// healthyVoters returns the stores of the healthy replicas that vote, or that will once the shard leaves a joint configuration.
func (c *Cluster) healthyVoters(sh *shard) (on []base.StoreID) {
	for i := range sh.desc.Replicas {
		if r := &sh.desc.Replicas[i]; (r.Role == base.RoleVoter || r.Role == base.RoleIncoming) && c.healthy(sh, r) {
			on = append(on, r.Store)
		}
	}
	return on
}

// changeReplicas makes one change of the configuration. It returns false if there is no leader or no quorum.
func (c *Cluster) changeReplicas(sh *shard, what string, edit func(d *base.Descriptor)) bool {
	if sh.leader == 0 || !c.stores[sh.leader].up || !c.quorum(sh) {
		return false
	}
	before := len(c.healthyVoters(sh))
	was, want := sh.desc, c.neededVoters(sh)
	d := sh.desc.Clone()
	edit(d)
	d.Epoch.ConfVer++
	sh.desc = d
	seen := map[base.StoreID]bool{}
	for _, r := range d.Replicas {
		if seen[r.Store] {
			c.fault("%s: two replicas on %s after %s", d, r.Store, what)
		}
		seen[r.Store] = true
	}
	// A change may reduce the healthy voters only if there are more than the rule wants.
	if after := len(c.healthyVoters(sh)); after < before && after < want {
		c.fault("%s leaves %d healthy voters of %d: %s became %s", what, after, before, was, d)
	}
	if !c.quorum(sh) {
		c.fault("%s leaves no quorum: %s became %s", what, was, d)
	}
	c.logf("%s: %s", what, d)
	for _, r := range was.Replicas {
		if _, still := d.Replica(r.Replica); !still {
			if sh.empty[r.Replica] {
				c.stores[r.Store].bytes += sh.size // which it never had
			}
			delete(sh.empty, r.Replica)
			if s := c.stores[r.Store]; s.up {
				c.dropReplica(s, sh)
			}
		}
	}
	for _, r := range d.Replicas {
		if s := c.stores[r.Store]; s.shards[d.Shard] == nil {
			s.shards[d.Shard] = sh
			if !sh.empty[r.Replica] {
				s.bytes += sh.size
			}
			delete(s.removed, d.Shard)
		}
	}
	if base.InJoint(sh.desc) {
		c.joint[sh.id()] = c.now
	}
	c.markChanged(sh)
	return true
}

// wantedVoters is how many voters the rule of a shard asks for.
// neededVoters returns how many healthy voters a change must leave. That is the number of the rule. But a shard that is short of it may
// go from four healthy voters to three, or from six to five, which tolerate as many failures.
func (c *Cluster) neededVoters(sh *shard) int {
	want, healthy := c.rule(sh).Fit(nil).Voters, len(c.healthyVoters(sh))
	hasFailed := func(r base.ReplicaDesc) bool { return !c.healthy(sh, &r) }
	if healthy < want && healthy >= 4 && healthy%2 == 0 && !slices.ContainsFunc(sh.desc.Replicas, hasFailed) {
		return healthy - 1
	}
	return want
}

func (c *Cluster) rule(sh *shard) plan.Rule {
	return c.cfg.Rules.For(string(sh.desc.Start), string(sh.desc.End))
}

// dropReplica deletes a replica from a store's disk.
func (c *Cluster) dropReplica(s *store, sh *shard) {
	if s.shards[sh.id()] == nil {
		return
	}
	delete(s.shards, sh.id())
	s.bytes -= min(sh.size, s.bytes)
	delete(s.dirty, sh.id())
	s.removed[sh.id()] = true
}

// markChanged makes all stores of a shard report it again.
func (c *Cluster) markChanged(sh *shard) {
	for _, r := range sh.desc.Replicas {
		c.stores[r.Store].dirty[sh.id()] = true
	}
}

// resize sets the size of a shard.
func (c *Cluster) resize(sh *shard, size uint64) {
	for _, r := range sh.desc.Replicas {
		if s := c.stores[r.Store]; s.shards[sh.id()] != nil && !sh.empty[r.Replica] {
			s.bytes += size - sh.size
		}
	}
	sh.size = size
	if s := c.stores[sh.leader]; s != nil {
		s.dirty[sh.id()] = true
	}
}

// AddShard adds a shard whose replicas are all voters. The first store leads. start and end are routing keys.
func (c *Cluster) AddShard(id base.ShardID, start, end []byte, size uint64, on ...base.StoreID) {
	d := &base.Descriptor{
		Shard: id, Start: start, End: end, Epoch: base.Epoch{ConfVer: 1, Version: 1},
		NextReplicaID: base.ReplicaID(len(on) + 1),
	}
	for i, s := range on {
		d.Replicas = append(d.Replicas, base.ReplicaDesc{Replica: base.ReplicaID(i + 1), Store: s, Role: base.RoleVoter})
	}
	c.insertShard(&shard{desc: d, leader: on[0], term: 1, size: size})
}

func (c *Cluster) insertShard(sh *shard) {
	c.shards[sh.id()] = sh
	c.byKey.ReplaceOrInsert(sh)
	c.next = max(c.next, sh.id()+1)
	for _, r := range sh.desc.Replicas {
		s := c.stores[r.Store]
		s.shards[sh.id()] = sh
		delete(s.removed, sh.id())
		if !sh.empty[r.Replica] {
			s.bytes += sh.size
		}
	}
	c.loadOf(sh)
	c.markChanged(sh)
}

// AddShards adds the meta shard, and n shards of the given size that divide the user space evenly. place chooses the
// stores of each.
func (c *Cluster) AddShards(n int, size uint64, place func(i int) []base.StoreID) {
	step := ^uint64(0)/uint64(n) + 1
	c.AddShard(base.MetaShard, base.SystemStart(), base.SystemEnd(), 1<<20, place(0)...)
	for i := range n {
		start, end := keyAt(uint64(i)*step), keyAt(uint64(i+1)*step)
		if i == 0 {
			start = base.UserStart()
		}
		if i == n-1 {
			end = base.UserEnd()
		}
		c.AddShard(c.next, start, end, size, place(i)...)
	}
}

// Tiles checks that the shards cover the key space once.
func (c *Cluster) Tiles() error {
	want := string(base.UserStart())
	var err error
	c.byKey.Ascend(func(sh *shard) bool {
		if sh.desc.Start[0] == base.SpaceSystem {
			return true
		}
		if sh.start() != want {
			err = fmt.Errorf("%s does not begin where the previous shard ends (%x)", sh.desc, want)
		}
		want = string(sh.desc.End)
		return err == nil
	})
	if err == nil && want != string(base.UserEnd()) {
		err = fmt.Errorf("the last shard ends at %x", want)
	}
	return err
}
