package placement

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/wire"
)

// ReplicationFactor is the number of replicas of each first shard. If there are fewer first nodes, each of them gets
// one.
const ReplicationFactor = 3

// bootstrapV2 is the layout of a bootstrap record that names the cluster's version.
const bootstrapV2 = 2

// maxBootstrap limits the encoded bootstrap record, in bytes, because it is one value of the meta shard.
const maxBootstrap = base.MaxValueSize

// ErrInvalid marks a request that no retry can make valid. The wrapping error says what to change.
var ErrInvalid = errors.New("invalid request")

// Bootstrap holds everything that the first contents of a cluster depend on. The meta shard keeps it until every first
// node and every first shard exists. If Init is interrupted, another node can therefore finish it: Contents is a pure
// function of this record, so a node that joins late starts from exactly the same bytes as the others.
type Bootstrap struct {
	Cluster Cluster
	// Nodes; the first is the founder. Without certificates they are in the order of their ids, from 1 on.
	Nodes []Node
	// Splits are user keys, sorted, without duplicates.
	Splits [][]byte
	// Version is the version with which the cluster begins. All first nodes support it. 0 means the first version.
	Version clusterversion.Version
}

// Pair is one key with its value. Key is a routing key.
type Pair struct{ Key, Value []byte }

// newBootstrap gives the nodes ids from 1 on in their order, and sorts the split keys. Errors wrap ErrInvalid.
func newBootstrap(c Cluster, nodes []Node, splits [][]byte) (*Bootstrap, error) {
	f := &Bootstrap{Cluster: c, Nodes: slices.Clone(nodes)}
	if len(nodes) == 0 {
		return nil, fmt.Errorf("a new cluster needs at least one node: %w", ErrInvalid)
	}
	for i := range f.Nodes {
		f.Nodes[i].ID, f.Nodes[i].Incarnation = base.StoreID(i+1), 0
		if err := f.Nodes[i].Validate(); err != nil {
			return nil, fmt.Errorf("%w: %w", err, ErrInvalid)
		}
	}
	for _, s := range splits {
		if len(s) == 0 || len(s) > MaxSplitKey {
			return nil, fmt.Errorf("a split key has %d bytes, but must have 1 to %d: %w", len(s), MaxSplitKey, ErrInvalid)
		}
		f.Splits = append(f.Splits, bytes.Clone(s))
	}
	slices.SortFunc(f.Splits, bytes.Compare)
	f.Splits = slices.CompactFunc(f.Splits, bytes.Equal)
	if n := len(f.appendTo(nil)); n > maxBootstrap {
		return nil, fmt.Errorf("the nodes and split keys take %d bytes, but the limit is %d; start with fewer shards: %w",
			n, maxBootstrap, ErrInvalid)
	}
	return f, nil
}

// appendTo encodes:
//
//	u8 version | u32 length | cluster record | u32 nodes | nodes x { u32 length | node record }
//	u32 splits | splits x text | u32 cluster version iff layout 2
//
// Layout 1 stands for the first cluster version.
func (f *Bootstrap) appendTo(buf []byte) []byte {
	sized := func(app func([]byte) []byte) {
		at := len(buf)
		buf = app(append(buf, 0, 0, 0, 0))
		binary.BigEndian.PutUint32(buf[at:], uint32(len(buf)-at-4))
	}
	if f.Version > clusterversion.V1 {
		buf = append(buf, bootstrapV2)
	} else {
		buf = append(buf, recordVersion)
	}
	sized(f.Cluster.appendTo)
	buf = binary.BigEndian.AppendUint32(buf, uint32(len(f.Nodes)))
	for i := range f.Nodes {
		sized(f.Nodes[i].Append)
	}
	buf = binary.BigEndian.AppendUint32(buf, uint32(len(f.Splits)))
	for _, s := range f.Splits {
		buf = appendText(buf, string(s))
	}
	if f.Version > clusterversion.V1 {
		buf = binary.BigEndian.AppendUint32(buf, uint32(f.Version))
	}
	return buf
}

// DecodeBootstrap is the reverse of appendTo; errors wrap base.ErrCorrupt.
func DecodeBootstrap(b []byte) (*Bootstrap, error) {
	r, layout := newReaderOf("bootstrap record", b, bootstrapV2)
	f := &Bootstrap{}
	var err error
	if f.Cluster, err = DecodeCluster(r.Take(r.u32())); err != nil && r.Err == nil {
		return nil, err
	}
	for i := r.u32(); i > 0 && r.Err == nil; i-- {
		n, err := DecodeNode(r.Take(r.u32()))
		if err != nil && r.Err == nil {
			return nil, err
		}
		f.Nodes = append(f.Nodes, n)
	}
	for i := r.u32(); i > 0 && r.Err == nil; i-- {
		s := bytes.Clone(r.Take(r.u16()))
		if r.Err == nil && (len(s) == 0 || len(s) > MaxSplitKey ||
			len(f.Splits) > 0 && bytes.Compare(f.Splits[len(f.Splits)-1], s) >= 0) {
			return nil, fmt.Errorf("bootstrap record: the split keys are out of order: %w", base.ErrCorrupt)
		}
		f.Splits = append(f.Splits, s)
	}
	if layout == bootstrapV2 {
		f.Version = clusterversion.Version(r.u32())
	}
	if err := r.end(); err != nil {
		return nil, err
	}
	if layout == bootstrapV2 && f.Version <= clusterversion.V1 {
		return nil, fmt.Errorf("bootstrap record: cluster version %s is not valid in layout 2: %w", f.Version, base.ErrCorrupt)
	}
	for i, n := range f.Nodes {
		if n.ID == 0 || slices.ContainsFunc(f.Nodes[:i], func(o Node) bool { return o.ID == n.ID }) {
			return nil, fmt.Errorf("bootstrap record: unexpected node %s at position %d: %w", n.ID, i+1, base.ErrCorrupt)
		}
	}
	if len(f.Nodes) == 0 {
		return nil, fmt.Errorf("bootstrap record lists no nodes: %w", base.ErrCorrupt)
	}
	return f, nil
}

// Descriptors returns the descriptor of the meta shard, and those of the user shards in key order. The first replica
// in a descriptor campaigns first, and is chosen so that the leaders are spread.
//
// Nodes of different releases may finish the same bootstrap, so the result must never change for a given cluster version.
func (f *Bootstrap) Descriptors() (meta *base.Descriptor, shards []*base.Descriptor) {
	meta = firstDescriptor(base.MetaShard, base.SystemStart(), base.SystemEnd(), f.rotated(0))
	place := f.rotated
	if p := newFirstPlacer(f); p != nil {
		place = func(int) []base.StoreID { return p.next() }
	}
	start := base.UserStart()
	for i := range len(f.Splits) + 1 {
		end := base.UserEnd()
		if i < len(f.Splits) {
			end = base.UserKey(f.Splits[i])
		}
		shards = append(shards, firstDescriptor(base.MetaShard+1+base.ShardID(i), start, end, place(i)))
		start = end
	}
	return meta, shards
}

// rotated returns the stores of a shard in a cluster without copysets: consecutive nodes, beginning with the one at first.
func (f *Bootstrap) rotated(first int) (stores []base.StoreID) {
	for j := range min(ReplicationFactor, len(f.Nodes)) {
		stores = append(stores, f.Nodes[(first+j)%len(f.Nodes)].ID)
	}
	return stores
}

func firstDescriptor(id base.ShardID, start, end []byte, stores []base.StoreID) *base.Descriptor {
	d := &base.Descriptor{Shard: id, Start: start, End: end, Epoch: base.Epoch{ConfVer: 1, Version: 1}, NextReplicaID: 1}
	for _, s := range stores {
		d.Replicas = append(d.Replicas, base.ReplicaDesc{Replica: d.NextReplicaID, Store: s, Role: base.RoleVoter})
		d.NextReplicaID++
	}
	return d
}

// Contents returns the first contents of the meta shard, sorted by key.
func (f *Bootstrap) Contents() []Pair {
	meta, shards := f.Descriptors()
	next, unused := f.numbering()
	pairs := []Pair{
		{ClusterKey(), f.Cluster.appendTo(nil)},
		{BootstrapKey(), f.appendTo(nil)},
		{counterKey(ShardIDs), appendNumber(nil, uint64(base.MetaShard)+1+uint64(len(shards)))},
		{counterKey(NodeIDs), appendNumber(nil, uint64(next))},
		{indexKey(meta.End), (&Shard{Desc: meta}).appendTo(nil)},
	}
	for i := range f.Nodes {
		pairs = append(pairs, Pair{NodeKey(f.Nodes[i].ID), f.Nodes[i].Append(nil)})
	}
	for _, d := range shards {
		pairs = append(pairs, Pair{indexKey(d.End), (&Shard{Desc: d, Creating: true}).appendTo(nil)})
	}
	if len(unused) > 0 {
		pairs = append(pairs, Pair{unusedKey(), appendNumbers(nil, unused)})
	}
	if f.Version > clusterversion.V1 {
		v := Versions{Active: f.Version, Accepted: f.Version}
		pairs = append(pairs, Pair{versionKey(), v.Append(nil)})
	}
	slices.SortFunc(pairs, func(a, b Pair) int { return bytes.Compare(a.Key, b.Key) })
	return pairs
}

// RebuildContents returns the contents of a new meta shard, sorted by key, after all replicas of the old one were
// lost. They come from what the nodes know. The shards must cover the key space without gaps. nextShard, nextNode and
// nextJob must be higher than any id that was ever given out.
func RebuildContents(c Cluster, nodes []Node, shards []*base.Descriptor, nextShard base.ShardID, nextNode base.StoreID,
	nextJob JobID) ([]Pair, error) {
	pairs := []Pair{
		{ClusterKey(), c.appendTo(nil)},
		{counterKey(ShardIDs), appendNumber(nil, uint64(nextShard))},
		{counterKey(NodeIDs), appendNumber(nil, uint64(nextNode))},
		{counterKey(JobIDs), appendNumber(nil, uint64(nextJob))},
	}
	for i := range nodes {
		if err := nodes[i].Validate(); err != nil {
			return nil, fmt.Errorf("%w: %w", err, ErrInvalid)
		}
		if nodes[i].ID >= nextNode {
			return nil, fmt.Errorf("the id of node %s is not below the next free id %s: %w", nodes[i].ID, nextNode, ErrInvalid)
		}
		pairs = append(pairs, Pair{NodeKey(nodes[i].ID), nodes[i].Append(nil)})
	}
	for _, d := range shards {
		if err := d.Validate(); err != nil {
			return nil, fmt.Errorf("%w: %w", err, ErrInvalid)
		}
		if d.Shard >= nextShard || len(d.End) > maxIndexEnd {
			return nil, fmt.Errorf("the id of shard %s is not below the next free id %s: %w", d, nextShard, ErrInvalid)
		}
		pairs = append(pairs, Pair{indexKey(d.End), (&Shard{Desc: d}).appendTo(nil)})
	}
	slices.SortFunc(pairs, func(a, b Pair) int { return bytes.Compare(a.Key, b.Key) })
	return pairs, nil
}

// SkipIDs raises a counter by margin, from its present value or from seen+1 if that is higher. After a recovery the
// meta shard may have forgotten ids that it gave out, and an id must never be used twice. Repeating the call only
// leaves a larger gap.
func (d *Directory) SkipIDs(ctx context.Context, kind IDKind, seen, margin uint64) error {
	key := counterKey(kind)
	err := d.retry(ctx, "skip "+kind.String(), func() ([]wire.Sub, error) {
		next, ver, err := d.number(ctx, "counter", key)
		if err != nil {
			return nil, err
		}
		if ver == 0 {
			next = 1
		}
		next = max(next, seen+1) + margin
		return replace(key, ver, appendNumber(nil, next)), nil
	})
	if err == nil {
		d.ids.Lock()
		delete(d.ids.free, kind)
		d.ids.Unlock()
	}
	return err
}
