package base

import (
	"bytes"
	"errors"
	"fmt"
	"regexp"
)

// KeyspaceRoot is the prefix of the user keys that hold keyspaces, Shardd's virtual etcd clusters.
const KeyspaceRoot = "_etcd/"

// KeyspacePrefix returns the prefix of all user keys of a keyspace. Grants, backups and placement rules name a keyspace by it.
func KeyspacePrefix(name string) []byte { return []byte(KeyspaceRoot + name + "/") }

// KeyspaceOfRange returns the name of the keyspace whose prefix covers exactly a range of user keys, or "" if there is none.
func KeyspaceOfRange(start, end []byte) string {
	name := string(bytes.TrimSuffix(bytes.TrimPrefix(start, []byte(KeyspaceRoot)), []byte("/")))
	if CheckKeyspaceName(name) != nil || !bytes.Equal(start, KeyspacePrefix(name)) || !bytes.Equal(end, PrefixEnd(start)) {
		return ""
	}
	return name
}

// KeyspaceOf returns the routing key with which all rows of the key's keyspace begin, or nil if the routing key belongs to no
// keyspace. The catalog of keyspaces counts as one. The result shares memory with the key.
func KeyspaceOf(key []byte) []byte {
	const root = 1 + len(KeyspaceRoot)
	if len(key) < root || key[0] != SpaceUser || string(key[1:root]) != KeyspaceRoot {
		return nil
	}
	if i := bytes.IndexByte(key[root:], '/'); i >= 0 {
		return key[: root+i+1 : root+i+1]
	}
	return nil
}

// CutsKeyspace reports whether a shard boundary at a routing key lies inside a keyspace.
func CutsKeyspace(key []byte) bool {
	prefix := KeyspaceOf(key)
	return prefix != nil && len(key) > len(prefix)
}

// KeyspaceSplitKey moves a split key back if it would separate the head of a keyspace from its log, because every write touches both.
// Below a keyspace's prefix come an id, a slash and the letter of a table. The log and the head have the letters from y on.
func KeyspaceSplitKey(key []byte) []byte {
	prefix := KeyspaceOf(key)
	id, table, _ := bytes.Cut(key[len(prefix):], []byte("/"))
	if prefix == nil || len(table) == 0 || table[0] <= 'x' {
		return key
	}
	return fmt.Appendf(nil, "%s%s/y", prefix, id)
}

var keyspaceRow = regexp.MustCompile(`^` + KeyspaceRoot + `(-/|[a-z][a-z0-9-]*/[0-9a-f]{8}/)`)

// IsKeyspaceRow reports whether a user key is that of a row of a keyspace, or of the catalog of keyspaces.
func IsKeyspaceRow(key []byte) bool {
	return bytes.HasPrefix(key, []byte(KeyspaceRoot)) && keyspaceRow.Match(key)
}

// RowsOfKeyspace returns the prefix that the routing key of a row shares with all rows of its keyspace and id, or with the catalog. Its
// user key must pass IsKeyspaceRow. The result shares memory with the key.
func RowsOfKeyspace(key []byte) []byte {
	n := 1 + len(keyspaceRow.Find(key[1:]))
	return key[:n:n]
}

// The limits of a keyspace that an import has to know.
const (
	// KeyspaceMaxKeyBytes bounds a key. A zero byte counts twice.
	KeyspaceMaxKeyBytes   = 3968
	KeyspaceMaxValueBytes = 3 << 20
	KeyspaceMaxLeases     = 1_000_000
	// KeyspaceVersionOverhead is what a version counts against the quota beside its key and value.
	KeyspaceVersionOverhead = 96
)

// The limits on one request to a keyspace. The defaults are those of etcd.
//
// All puts of a request are committed in one batch, which has at most MaxBatchSize. That size decides both upper bounds: a batch has
// room for the largest value, or for the most operations with short keys and values.
const (
	KeyspaceDefaultTxnOps, KeyspaceMaxTxnOps = 128, 4096

	KeyspaceMinRequestBytes     = 1 << 10
	KeyspaceDefaultRequestBytes = 1536 << 10
	KeyspaceMaxRequestBytes     = KeyspaceMaxValueBytes
)

// CheckKeyspaceRequestLimits says why a keyspace cannot have these limits on one request. 0 stands for a default.
func CheckKeyspaceRequestLimits(txnOps, requestBytes int64) error {
	const why = "all puts of a request must fit in one batch of 4 MiB"
	switch {
	case txnOps < 0 || txnOps > KeyspaceMaxTxnOps:
		return fmt.Errorf("max-txn-ops is %d: use a number from 1 to %d, because %s", txnOps, KeyspaceMaxTxnOps, why)
	case requestBytes != 0 && (requestBytes < KeyspaceMinRequestBytes || requestBytes > KeyspaceMaxRequestBytes):
		return fmt.Errorf("max-request-bytes is %d: use a size from %d KiB to %d MiB, because %s", requestBytes,
			KeyspaceMinRequestBytes>>10, KeyspaceMaxRequestBytes>>20, why)
	}
	return nil
}

// HasDefaultRequestLimits reports whether limits on one request are the defaults.
func HasDefaultRequestLimits(txnOps, requestBytes int64) bool {
	return (txnOps == 0 || txnOps == KeyspaceDefaultTxnOps) && (requestBytes == 0 || requestBytes == KeyspaceDefaultRequestBytes)
}

// CheckKeyspaceEntry says why a keyspace cannot hold a key with a value of that size.
func CheckKeyspaceEntry(key []byte, valueSize int) error {
	switch zeros := bytes.Count(key, []byte{0}); {
	case len(key) == 0:
		return errors.New("the key is empty")
	case len(key) > KeyspaceMaxKeyBytes:
		return fmt.Errorf("the key has %d bytes, but the limit is %d", len(key), KeyspaceMaxKeyBytes)
	case len(key)+zeros > KeyspaceMaxKeyBytes:
		return fmt.Errorf("the key has %d bytes, of which %d are zero and count twice, but the limit is %d", len(key), zeros, KeyspaceMaxKeyBytes)
	case valueSize > KeyspaceMaxValueBytes:
		return fmt.Errorf("the value has %d bytes, but the limit is %d", valueSize, KeyspaceMaxValueBytes)
	}
	return nil
}

var keyspaceName = regexp.MustCompile(`^[a-z]([a-z0-9-]*[a-z0-9])?$`)

// CheckKeyspaceName returns an error unless the name is valid. A name must be a DNS label, because a host name can select it.
func CheckKeyspaceName(name string) error {
	if len(name) > maxNameLen || !keyspaceName.MatchString(name) {
		return fmt.Errorf("%.80q is not a keyspace name: use up to 63 lower-case letters, digits and hyphens, begin with a letter, "+
			"and do not end with a hyphen", name)
	}
	return nil
}

// KeyspaceCatalogKey returns the user key of a keyspace's row in the catalog. The catalog sorts before all keyspaces, and its
// prefix is not that of any name.
func KeyspaceCatalogKey(name string) []byte { return []byte(KeyspaceRoot + "-/" + name) }
