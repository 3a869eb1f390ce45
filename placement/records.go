package placement

import (
	"encoding/binary"
	"fmt"
	"maps"
	"slices"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// recordVersion is the first byte of every record. A program refuses records with a version that it does not know.
const recordVersion = 1

// Limits of a node's texts, in bytes, and of its labels.
const (
	maxText   = 1024
	maxLabels = 64
)

// Cluster is the record of the cluster itself.
type Cluster struct {
	ID base.ClusterID
	// CreatedMS is the wall time of Init in Unix milliseconds. It tells apart clusters that have the same id
	// because they were made with the same certificates.
	CreatedMS uint64
}

// appendTo encodes: u8 version | 16 cluster id | u64 created ms.
func (c *Cluster) appendTo(buf []byte) []byte {
	buf = append(buf, recordVersion)
	buf = append(buf, c.ID[:]...)
	return binary.BigEndian.AppendUint64(buf, c.CreatedMS)
}

// DecodeCluster is the reverse of appendTo; errors wrap base.ErrCorrupt.
func DecodeCluster(b []byte) (Cluster, error) {
	r := newReader("cluster record", b)
	var c Cluster
	copy(c.ID[:], r.Take(len(c.ID)))
	c.CreatedMS = r.u64()
	return c, r.end()
}

// Node is the record of one node.
type Node struct {
	ID base.StoreID
	// Incarnation of the node's last registration; 0 before the first.
	Incarnation uint64
	Address     string
	HTTP        string
	Version     string
	Labels      map[string]string
}

// Validate checks the limits; the error names the field.
func (n *Node) Validate() error {
	switch {
	case n.Address == "":
		return fmt.Errorf("node %s has no address", n.ID)
	case len(n.Address) > maxText || len(n.HTTP) > maxText || len(n.Version) > maxText:
		return fmt.Errorf("node %s: the address, HTTP address or version is longer than %d bytes", n.ID, maxText)
	case len(n.Labels) > maxLabels:
		return fmt.Errorf("node %s has %d labels, but the limit is %d", n.ID, len(n.Labels), maxLabels)
	}
	for k, v := range n.Labels {
		if k == "" || len(k) > maxText || len(v) > maxText {
			return fmt.Errorf("node %s: label %.32q is empty or longer than %d bytes", n.ID, k, maxText)
		}
	}
	return nil
}

// Equal reports whether the two records have the same content.
func (n *Node) Equal(o *Node) bool {
	return n.ID == o.ID && n.Incarnation == o.Incarnation && n.Address == o.Address && n.HTTP == o.HTTP &&
		n.Version == o.Version && maps.Equal(n.Labels, o.Labels)
}

// Append encodes, with labels in key order:
//
//	u8 version | u64 id | u64 incarnation | text address | text http | text version
//	u16 labels | labels x { text | text }
//
// where a text is u16 length and bytes.
func (n *Node) Append(buf []byte) []byte {
	buf = append(buf, recordVersion)
	buf = binary.BigEndian.AppendUint64(buf, uint64(n.ID))
	buf = binary.BigEndian.AppendUint64(buf, n.Incarnation)
	buf = appendText(buf, n.Address)
	buf = appendText(buf, n.HTTP)
	buf = appendText(buf, n.Version)
	buf = binary.BigEndian.AppendUint16(buf, uint16(len(n.Labels)))
	for _, k := range slices.Sorted(maps.Keys(n.Labels)) {
		buf = appendText(buf, k)
		buf = appendText(buf, n.Labels[k])
	}
	return buf
}

// DecodeNode is the reverse of Append; errors wrap base.ErrCorrupt.
func DecodeNode(b []byte) (Node, error) {
	r := newReader("node record", b)
	n := Node{
		ID: base.StoreID(r.u64()), Incarnation: r.u64(), Address: r.text(), HTTP: r.text(), Version: r.text(),
	}
	last := ""
	for i := r.u16(); i > 0 && r.Err == nil; i-- {
		k, v := r.text(), r.text()
		if r.Err == nil && k <= last {
			return Node{}, fmt.Errorf("node record %s: labels out of order: %w", n.ID, base.ErrCorrupt)
		}
		if n.Labels == nil {
			n.Labels = make(map[string]string)
		}
		n.Labels[k], last = v, k
	}
	if err := r.end(); err != nil {
		return Node{}, err
	}
	if err := n.Validate(); err != nil {
		return Node{}, fmt.Errorf("%w: %w", err, base.ErrCorrupt)
	}
	return n, nil
}

// Shard is one record of the descriptor index.
type Shard struct {
	Desc *base.Descriptor
	// Creating is set from Init until every member has its replica.
	Creating bool
}

const flagCreating = 1

// appendTo encodes: u8 version | u8 flags (1: creating) | descriptor.
func (s *Shard) appendTo(buf []byte) []byte {
	return s.Desc.Append(append(buf, recordVersion, flagIf(s.Creating, flagCreating)))
}

// decodeShard is the reverse of appendTo; errors wrap base.ErrCorrupt.
func decodeShard(b []byte) (Shard, error) {
	r := newReader("index record", b)
	flags := r.flags(flagCreating)
	if r.Err != nil {
		return Shard{}, r.Err
	}
	d, rest, err := base.DecodeDescriptor(r.Rest)
	if err != nil {
		return Shard{}, fmt.Errorf("index record: %w", err)
	}
	r.Rest = rest
	return Shard{Desc: d, Creating: flags&flagCreating != 0}, r.end()
}

// appendNumber encodes a counter or a nonce's node id: u8 version | u64 value.
func appendNumber(buf []byte, v uint64) []byte {
	return binary.BigEndian.AppendUint64(append(buf, recordVersion), v)
}

func decodeNumber(what string, b []byte) (uint64, error) {
	r := newReader(what, b)
	v := r.u64()
	return v, r.end()
}

func appendText(buf []byte, s string) []byte {
	return append(binary.BigEndian.AppendUint16(buf, uint16(len(s))), s...)
}

// reader reads the fields of a record.
type reader struct{ wire.Reader }

func newReader(what string, b []byte) *reader {
	r, _ := newReaderOf(what, b, recordVersion)
	return r
}

// newReaderOf reads a record that exists in several layouts, up to the layout last. It returns the layout of this
// record.
func newReaderOf(what string, b []byte, last byte) (*reader, byte) {
	r := &reader{wire.Reader{What: what, Rest: b}}
	v := r.u8()
	if r.Err == nil {
		r.Err = base.CheckLayout(what, v, recordVersion, last)
	}
	return r, v
}

func (r *reader) u8() byte     { return byte(r.Fixed(1)) }
func (r *reader) u16() int     { return int(r.Fixed(2)) }
func (r *reader) u32() int     { return int(r.Fixed(4)) }
func (r *reader) u64() uint64  { return r.Fixed(8) }
func (r *reader) text() string { return string(r.Take(r.u16())) }

func (r *reader) end() error {
	if len(r.Rest) > 0 {
		r.Fail(fmt.Sprintf("has %d unexpected bytes at its end", len(r.Rest)))
	}
	return r.Err
}

// MaxSplitKey is the largest size of a user key at which a shard may be split, in bytes. The key must fit into a key
// of the descriptor index, and so must a search key just above it.
const MaxSplitKey = base.MaxKeySize - 3

// maxIndexEnd bounds the routing key that ends a shard.
const maxIndexEnd = MaxSplitKey + 1

const (
	tagAccess      = 'a'
	tagCluster     = 'c'
	tagIndex       = 'd'
	tagBootstrap   = 'f'
	tagCounter     = 'i'
	tagNonce       = 'j'
	tagNode        = 'n'
	tagName        = 'm'
	tagIssued      = 'h'
	tagRetired     = 'p'
	tagLock        = 'l'
	tagDrain       = 'x'
	tagJob         = 'w'
	tagEnded       = 'z'
	tagBalance     = 'b'
	tagBackups     = 'B'
	tagHeat        = 'H'
	tagHistory     = 'e'
	tagDriver      = 'g'
	tagCommission  = 'o'
	tagRules       = 'r'
	tagByRegion    = 'G'
	tagVersion     = 'v'
	tagUnused      = 'u'
	tagRecovery    = 'q'
	tagStandby     = 'S'
	tagReplayEpoch = 'R'
)

func tagKey(tag byte, rest ...byte) []byte {
	return append([]byte{base.SpaceSystem, tag}, rest...)
}

// idKey returns the key of the record about one node, shard or job.
func idKey[ID ~uint64](id ID, tag byte, rest ...byte) []byte {
	return binary.BigEndian.AppendUint64(tagKey(tag, rest...), uint64(id))
}

// BackupsKey is the routing key of the catalog of backup jobs and schedules.
func BackupsKey() []byte { return tagKey(tagBackups) }

// StandbyKey is the routing key of the state of a standby.
func StandbyKey() []byte { return tagKey(tagStandby) }

// ReplayEpochKey is the routing key of the highest epoch that a replay of an archive has used.
func ReplayEpochKey() []byte { return tagKey(tagReplayEpoch) }

// RecoveryKey is the routing key of the id of the last recovery of lost quorums.
func RecoveryKey() []byte { return tagKey(tagRecovery) }

// BootstrapKey is the routing key of the bootstrap record.
func BootstrapKey() []byte { return tagKey(tagBootstrap) }

// ClusterKey is the routing key of the cluster record.
func ClusterKey() []byte { return tagKey(tagCluster) }

// NodeKey is the routing key of a node's record.
func NodeKey(id base.StoreID) []byte { return idKey(id, tagNode) }

func drainKey(id base.StoreID) []byte      { return idKey(id, tagDrain) }
func commissionKey(id base.StoreID) []byte { return idKey(id, tagCommission) }
func historyKey(id base.ShardID) []byte    { return idKey(id, tagHistory) }
func jobKey(id JobID) []byte               { return idKey(id, tagJob) }
func endedKey(id JobID) []byte             { return idKey(id, tagEnded) }
func shardLock(id base.ShardID) []byte     { return idKey(id, tagLock, 's') }
func nodeLock(id base.StoreID) []byte      { return idKey(id, tagLock, 'n') }

func accessKey() []byte                { return tagKey(tagAccess) }
func balanceKey() []byte               { return tagKey(tagBalance) }
func driverKey() []byte                { return tagKey(tagDriver) }
func rulesKey() []byte                 { return tagKey(tagRules) }
func versionKey() []byte               { return tagKey(tagVersion) }
func unusedKey() []byte                { return tagKey(tagUnused) }
func counterKey(k IDKind) []byte       { return tagKey(tagCounter, byte(k)) }
func nonceKey(nonce []byte) []byte     { return tagKey(tagNonce, nonce...) }
func indexKey(end []byte) []byte       { return tagKey(tagIndex, end...) }
func tagSpan(tag byte) (lo, hi []byte) { return tagKey(tag), tagKey(tag + 1) }

// indexAbove returns the smallest index key whose end is above key. No end is longer than maxIndexEnd, so the first
// maxIndexEnd bytes of a longer key are enough for the comparison.
func indexAbove(key []byte) []byte {
	return append(indexKey(key[:min(len(key), maxIndexEnd)]), 0)
}

// indexFrom returns the smallest index key whose end is key or above it.
func indexFrom(key []byte) []byte {
	if len(key) > maxIndexEnd {
		return indexAbove(key)
	}
	return indexKey(key)
}
