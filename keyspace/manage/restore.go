package manage

import (
	"bytes"
	"context"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/rows"
)

// Restorer is what a restore needs to know about keyspaces, and to do with them. Its keys are routing keys, and its errors are statuses.
type Restorer struct{ Manager *Manager }

// Recognize is catalog.Recognize.
func (Restorer) Recognize(suffix, value []byte) bool { return catalog.Recognize(suffix, value) }

// InspectHead returns the stored state of a head, and the version that it expects its birth row to have.
func (Restorer) InspectHead(value []byte) (state string, birth uint64) {
	h, err := rows.DecodeHead(value, 0)
	if err != nil {
		return rows.Damaged.String(), 0
	}
	return h.State.String(), h.Birth
}

// HasUsers reports whether a head row can be that of a keyspace with users.
func (Restorer) HasUsers(head []byte) bool {
	h, err := rows.DecodeHead(head, 0)
	return err != nil || h.Users.Version != 0
}

// ChangeOfUsers says how the protection of a keyspace changes if the rows of a head replace it, or returns "".
func (r Restorer) ChangeOfUsers(ctx context.Context, name string, head []byte) (string, error) {
	next, err := rows.DecodeHead(head, 0)
	if err != nil {
		return "", adminStatus(ctx, err)
	}
	k, err := r.Manager.cfg.Catalog.Locate(ctx, name)
	switch {
	case err != nil:
		return "", adminStatus(ctx, err)
	case next.Users.Enabled:
		return usersOfBackup(name), nil
	case k.Head.Users.Enabled || k.Head.Revision == 0: // a lost head may have had it enabled
		return withoutAuthentication(name, "it is not enabled in the backup"), nil
	case next.Users.Exist: // after AuthDisable, a root of the backup can enable authentication again
		return usersOfBackup(name), nil
	}
	return "", nil
}

func usersOfBackup(name string) string {
	return fmt.Sprintf("keyspace %s gets the users, passwords and permissions of the backup: repeat any later revocation", name)
}

func withoutAuthentication(name, why string) string {
	return fmt.Sprintf("keyspace %s continues without authentication, because %s: unless an access document protects it, every caller "+
		"can read and write it until you add its users and run `etcdctl auth enable`", name, why)
}

// Within calls visit for each keyspace whose prefix or catalog row lies at least partly in a span. It passes the prefixes of all ids
// that have rows under the keyspace's name, beginning with the keyspace's own.
func (r Restorer) Within(ctx context.Context, span wire.Span, visit func(info *pb.KeyspaceInfo, prefixes [][]byte)) error {
	s := r.Manager
	all, err := s.list(ctx, func(name string) bool {
		_, overlaps := rows.PrefixSpan(base.KeyspacePrefix(name)).Within(span.Start, span.End)
		return overlaps || span.Contains(catalog.Key(name))
	})
	if err != nil {
		return adminStatus(ctx, err)
	}
	for _, info := range all {
		ids, err := s.cfg.Catalog.IdsOf(ctx, info.Name)
		if err != nil {
			return adminStatus(ctx, err)
		}
		var prefixes [][]byte
		own := rows.Tables{Router: s.cfg.Router, Prefix: base.UserKey(info.Prefix)}
		found, err := catalog.HasRows(ctx, own)
		if err != nil {
			return adminStatus(ctx, err)
		}
		if found {
			prefixes = append(prefixes, own.Prefix)
		}
		for _, id := range ids {
			if other := rows.New(s.cfg.Router, info.Name, id); !bytes.Equal(other.Prefix, own.Prefix) {
				prefixes = append(prefixes, other.Prefix)
			}
		}
		visit(infoToProto(&info), prefixes)
	}
	return nil
}

// Reserve enters a keyspace in the catalog before its rows are restored. From then on the name is taken, and the rows are protected
// like those of any keyspace. It fails with AlreadyExists if another keyspace of that name has rows.
func (r Restorer) Reserve(ctx context.Context, name string, id uint64) error {
	s := r.Manager
	k, err := s.cfg.Catalog.Locate(ctx, name)
	switch {
	case status.Code(err) == codes.NotFound:
	case err != nil:
		return adminStatus(ctx, err)
	case k.Catalog.Version != 0 && k.Catalog.Id == id:
		return nil
	case k.Id != id && !k.Empty:
		return status.Errorf(codes.AlreadyExists, "the target is not empty: keyspace %s exists", name)
	}
	b := &rows.Batch{Rows: rows.New(s.cfg.Router, name, id)}
	b.Require(catalog.Key(name), k.Catalog.Version)
	b.Put(catalog.Key(name), catalog.Row{Id: id}.Encode())
	_, err = b.Run(ctx)
	return adminStatus(ctx, err)
}

// kubernetesPrefix is the default prefix of the keys of Kubernetes.
const kubernetesPrefix = "/registry/"

// Activate activates a restored keyspace. The note says what the operator has to do now, and is usually empty.
func (r Restorer) Activate(ctx context.Context, name string) (_ *pb.KeyspaceInfo, note string, err error) {
	s := r.Manager
	if err := s.Activate(ctx, name); err != nil {
		return nil, "", adminStatus(ctx, err)
	}
	info, err := s.cfg.Catalog.Describe(ctx, name)
	if err != nil {
		return nil, "", adminStatus(ctx, err)
	}
	tables := rows.Tables{Router: s.cfg.Router, Prefix: base.UserKey(info.Prefix)}
	found, err := tables.Get(ctx, rows.AtLeader, tables.CurrentKey([]byte(compactionKey)))
	if err != nil || isLive(found[0].Value) {
		return infoToProto(&info), "", adminStatus(ctx, err)
	}
	kubernetes, err := catalog.HasRows(ctx, rows.Tables{Router: s.cfg.Router, Prefix: tables.CurrentKey([]byte(kubernetesPrefix))})
	if kubernetes {
		note = fmt.Sprintf("restart the Kubernetes API servers that used keyspace %s before the restore: the backup lacks the key %s, "+
			"so they would panic at their next compaction", name, compactionKey)
	}
	return infoToProto(&info), note, adminStatus(ctx, err)
}
