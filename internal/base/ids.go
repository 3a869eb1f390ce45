// Package base defines the types that all layers of Shardd share: typed ids, epochs, key spaces, and the shard descriptor with
// its fixed byte layout. It does no I/O, starts no goroutine, and imports no other package of Shardd.
package base

import (
	"encoding/hex"
	"fmt"
	"regexp"
	"strconv"
)

// StoreID names one node and the one store on it; a node that loses its data directory comes back under a new id.
// Zero means none.
type StoreID uint64

// String returns the short form used in every log line and command: n4.
func (s StoreID) String() string { return "n" + strconv.FormatUint(uint64(s), 10) }

// ShardID names one shard for its whole lifetime; ids are allocated by the meta shard and never repeat. Zero means none.
type ShardID uint64

// MetaShard is the id of the shard over the system key space.
const MetaShard ShardID = 1

// String returns the short form: s12.
func (s ShardID) String() string { return "s" + strconv.FormatUint(uint64(s), 10) }

// ReplicaID is the raft node id of one replica, unique within its shard and never reused. Zero means none.
type ReplicaID uint64

// String returns the decimal form; see ReplicaName for the form with the shard.
func (r ReplicaID) String() string { return strconv.FormatUint(uint64(r), 10) }

// ReplicaName returns the short form of a replica: s12/3.
func ReplicaName(s ShardID, r ReplicaID) string { return s.String() + "/" + r.String() }

// ClusterID is a random 128-bit id, fixed when a cluster is made.
type ClusterID [16]byte

// String returns 32 lower-case hex digits.
func (c ClusterID) String() string { return fmt.Sprintf("%x", c[:]) }

// ParseClusterID reads what String returns. A zero id is none.
func ParseClusterID(s string) (c ClusterID, ok bool) {
	b, err := hex.DecodeString(s)
	if err != nil || len(b) != len(c) {
		return c, false
	}
	copy(c[:], b)
	return c, !c.IsZero()
}

// IsZero reports whether the id is unset.
func (c ClusterID) IsZero() bool { return c == ClusterID{} }

// Epoch orders the descriptors of a shard. ConfVer rises by one with every membership change, Version with every
// change of the key range: of two descriptors that overlap, the newer one has the higher Version.
type Epoch struct {
	ConfVer uint64
	Version uint64
}

// RecoveryJump is what the recovery of a lost quorum adds to ConfVer, Version, replica ids and terms. No store can have missed so many
// changes while its log was still of use, and people can still read the numbers.
const RecoveryJump = 10_000

// String returns conf.version, for example 3.7.
func (e Epoch) String() string { return fmt.Sprintf("%d.%d", e.ConfVer, e.Version) }

// Newer reports whether e is later than o: by Version first, since ranges decide routing, then by ConfVer.
func (e Epoch) Newer(o Epoch) bool {
	if e.Version != o.Version {
		return e.Version > o.Version
	}
	return e.ConfVer > o.ConfVer
}

// maxNameLen is the length of a DNS label. As a count in a pattern, it would delay the start of every program that has the client.
const maxNameLen = 63

var (
	nodeName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]*$`)
	likeID   = regexp.MustCompile(`^(?i)[nsjt]?[0-9]+$`)
)

// CheckNodeName returns why a text cannot be the name of a node, or nil. Commands take a name wherever they take an id, so
// a node that was named n2 and is given the id n3 would have another node drained in its place.
func CheckNodeName(name string) error {
	switch {
	case len(name) > maxNameLen || !nodeName.MatchString(name):
		return fmt.Errorf("%.70q is not a valid name: use up to 63 characters from a-z, A-Z, 0-9, '.', '-' and '_', starting "+
			"with a letter or digit (such as db-1)", name)
	case likeID.MatchString(name):
		return fmt.Errorf("%q looks like an id, and only the cluster assigns ids: choose a name such as db-1", name)
	}
	return nil
}
