package base

import (
	"fmt"
	"regexp"
)

// KeyspaceRoot is the prefix of the user keys that hold keyspaces, Shardd's virtual etcd clusters.
const KeyspaceRoot = "_etcd/"

// KeyspacePrefix returns the prefix of all user keys of a keyspace. Grants, backups and placement rules name a keyspace by it.
func KeyspacePrefix(name string) []byte { return []byte(KeyspaceRoot + name + "/") }

var keyspaceName = regexp.MustCompile(`^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$`)

// CheckKeyspaceName returns an error unless the name is valid. A name must be a DNS label, because a host name can select it.
func CheckKeyspaceName(name string) error {
	if !keyspaceName.MatchString(name) {
		return fmt.Errorf("%.80q is not a keyspace name: use up to 63 lower-case letters, digits and hyphens, begin with a letter, "+
			"and do not end with a hyphen", name)
	}
	return nil
}
