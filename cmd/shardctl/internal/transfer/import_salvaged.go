package transfer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
)

// A file from `shardd debug salvage` has the rows in which keyspaces are stored. The import writes them as a restore does: without
// the catalog, and only for keyspaces that the cluster does not have. It then activates those keyspaces, which checks their rows.

// fileKeyspaces is the keyspaces whose rows a file may have. A user's own keys can look like such rows, so a name counts only once the
// file has shown its catalog row or its head row.
type fileKeyspaces struct {
	admin   *admin.Client // nil: no keyspace is activated
	timeout time.Duration // of a look at one keyspace
	byName  map[string]*fileKeyspace
}

type fileKeyspace struct {
	certain bool  // the file has its catalog row or its head row
	live    bool  // the cluster has a keyspace of this name, which single rows would damage
	refused error // why the caller cannot administer keyspaces
}

// take reports whether the import writes a row for which base.IsKeyspaceRow is true. leftOut says that it is lost to the cluster.
func (f *fileKeyspaces) take(ctx context.Context, key []byte) (write, leftOut bool, _ error) {
	name, rest, _ := bytes.Cut(key[len(base.KeyspaceRoot):], []byte("/"))
	inCatalog := bytes.HasPrefix(key, base.KeyspaceCatalogKey(""))
	if inCatalog {
		name = rest
	}
	if base.CheckKeyspaceName(string(name)) != nil {
		return true, false, nil
	}
	k, err := f.lookUp(ctx, string(name))
	if err != nil {
		return false, false, err
	}
	_, table, _ := bytes.Cut(rest, []byte("/"))
	k.certain = k.certain || inCatalog || string(table) == "z"
	leftOut = k.live || k.certain && k.refused != nil || inCatalog && f.admin == nil
	return !leftOut && !inCatalog, leftOut, nil
}

// noteSkipped looks at a line before --from-line, because the interrupted import has not activated its keyspaces.
func (im *importer) noteSkipped(line []byte) error {
	if row, _, err := parseRow(line); err == nil && base.IsKeyspaceRow(row.key) {
		_, _, im.failed = im.keyspaces.take(im.ctx, row.key)
	}
	return im.failed
}

// lookUp asks the cluster about a name, once.
func (f *fileKeyspaces) lookUp(ctx context.Context, name string) (*fileKeyspace, error) {
	if k := f.byName[name]; k != nil {
		return k, nil
	}
	k := &fileKeyspace{}
	if f.admin != nil {
		ctx, cancel := context.WithTimeout(ctx, f.timeout)
		defer cancel()
		switch resp, err := f.admin.DescribeKeyspace(ctx, name); {
		case errors.Is(err, admin.ErrDenied):
			k.refused = err
		case errors.Is(err, admin.ErrNotFound):
		case err != nil:
			return nil, err
		default: // an interrupted import leaves one of these two states
			k.live = resp.Keyspace.State != "incomplete" && resp.Keyspace.State != "restored"
		}
	}
	if f.byName == nil {
		f.byName = make(map[string]*fileKeyspace)
	}
	f.byName[name] = k
	return k, nil
}

// activate activates the keyspaces whose rows were written, and adds them to the report. It fails if one of the file's keyspaces
// is missing from the cluster afterwards.
func (f *fileKeyspaces) activate(ctx context.Context, done *rowProgress) error {
	var failures []error
	for _, name := range slices.Sorted(maps.Keys(f.byName)) {
		switch k := f.byName[name]; {
		case k.live:
			done.kept = append(done.kept, name)
		case k.certain && k.refused != nil:
			failures = append(failures, fmt.Errorf("keyspace %s is not imported: %w", name, k.refused))
		case k.certain:
			resp, err := f.admin.ActivateKeyspace(ctx, &sharddv1.ActivateKeyspaceRequest{Name: name})
			if err != nil {
				failures = append(failures, fmt.Errorf("keyspace %s is not active: %w", name, err))
				continue
			}
			done.activated = append(done.activated, resp.Keyspace)
		}
	}
	err := errors.Join(failures...)
	switch {
	case err == nil:
		return nil
	case errors.Is(err, admin.ErrDenied):
		return cli.Fail(cli.ExitDenied, "All other rows are stored. Import the file again as an admin.", "%w", err)
	}
	return cli.Fail(cli.ExitFailed, "All other rows are stored.", "%w", err)
}
