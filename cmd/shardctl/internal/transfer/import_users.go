package transfer

import (
	"context"
	"errors"
	"fmt"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/etcd"
)

// Keys that passwords protect in etcd must not become readable by accident. An import therefore either takes the users along, or
// needs --skip-users.

const skipUsersAdvice = "Pass --skip-users to import the keys without their passwords. Only the cluster's access document then protects " +
	"them, and without one anybody can read them."

// canTakeUsers reports whether etcd's permissions still mean the same after the import. They name keys, and only a keyspace has them.
func (f *etcdImport) canTakeUsers() bool { return f.keyspace != "" && f.prefix == "" && f.to == "" }

// requireNoPasswordsLost fails if etcd demands a login, but the import cannot take its users along.
func (f *etcdImport) requireNoPasswordsLost(ctx context.Context) error {
	if f.skipUsers || f.canTakeUsers() {
		return nil
	}
	enabled, err := f.source.AuthEnabled(ctx)
	if err != nil || !enabled {
		return err
	}
	return cli.Fail(cli.ExitUsage, skipUsersAdvice, "authentication is enabled in etcd, but its users can be imported only into a "+
		"keyspace that gets all keys under their old names; nothing was written")
}

// usersToImport returns the users and roles that the keyspace gets, or nil if it gets none.
func (im *keyspaceImport) usersToImport(ctx context.Context) (*sharddv1.KeyspaceUsers, error) {
	if im.skipUsers {
		fmt.Fprintln(im.c.ErrOrStderr(), "warning: users and roles are not imported, because of --skip-users; only the access document "+
			"will protect the keyspace")
	}
	if im.skipUsers || !im.canTakeUsers() {
		return nil, nil
	}
	users, err := im.source.Users(ctx)
	if errors.Is(err, etcd.ErrNotRoot) {
		return nil, cli.Fail(cli.ExitDenied, "Log in as such a user.\n"+skipUsersAdvice, "read the users: %v", err)
	}
	if users.GetEnabled() {
		fmt.Fprintf(im.c.ErrOrStderr(), "note: authentication is enabled in the source, so its users can use keyspace %s without a "+
			"grant; --skip-users leaves them out\n", im.keyspace)
	}
	return users, err
}
