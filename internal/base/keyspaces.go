package base

import (
	"bytes"
	"fmt"
	"regexp"
)

// KeyspaceRoot is the prefix of the user keys that hold keyspaces, Shardd's virtual etcd clusters.
const KeyspaceRoot = "_etcd/"

// KeyspacePrefix returns the prefix of all user keys of a keyspace. Grants, backups and placement rules name a keyspace by it.
func KeyspacePrefix(name string) []byte { return []byte(KeyspaceRoot + name + "/") }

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

// KeyspaceSplitKey moves a split key back if it would separate the last rows of a keyspace from its newest change rows, because
// every write touches both. Below a keyspace's prefix come an id, a slash and the letter of a table. The change rows have the
// letter x, and only the last rows have later letters.
func KeyspaceSplitKey(key []byte) []byte {
	prefix := KeyspaceOf(key)
	id, table, _ := bytes.Cut(key[len(prefix):], []byte("/"))
	if prefix == nil || len(table) == 0 || table[0] <= 'x' {
		return key
	}
	return fmt.Appendf(nil, "%s%s/x", prefix, id)
}

var keyspaceName = regexp.MustCompile(`^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$`)

// CheckKeyspaceName returns an error unless the name is valid. A name must be a DNS label, because a host name can select it.
func CheckKeyspaceName(name string) error {
	if !keyspaceName.MatchString(name) {
		return fmt.Errorf("%.80q is not a keyspace name: use up to 63 lower-case letters, digits and hyphens, begin with a letter, "+
			"and do not end with a hyphen", name)
	}
	return nil
}

// KeyspaceCatalogKey returns the user key of a keyspace's row in the catalog. The catalog sorts before all keyspaces, and its
// prefix is not that of any name.
func KeyspaceCatalogKey(name string) []byte { return []byte(KeyspaceRoot + "-/" + name) }
