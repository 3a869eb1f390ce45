package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path"
	"strings"
	"time"
)

const ownerName = "cluster.txt"

// Begin makes the folder of a backup, and marks it as the cluster's.
func Begin(ctx context.Context, s Storage, id, cluster string) error {
	switch owner, err := Owner(ctx, s, id); {
	case errors.Is(err, fs.ErrNotExist):
		return s.Put(ctx, id+"/"+ownerName, []byte(cluster+"\n"))
	case err == nil && owner != cluster:
		return fmt.Errorf("%w: another cluster started %s at the same time; give each cluster its own URL", ErrLocation, id)
	default:
		return err
	}
}

// Owner returns the cluster that has begun a backup, or fails with fs.ErrNotExist.
func Owner(ctx context.Context, s Storage, id string) (string, error) {
	if _, err := ParseID(id); err != nil {
		return "", err
	}
	r, err := s.Get(ctx, id+"/"+ownerName)
	if err != nil {
		return "", err
	}
	defer r.Close()
	text, err := io.ReadAll(io.LimitReader(r, 128))
	return strings.TrimSpace(string(text)), err
}

// DeleteManifest ends a backup. Garbage then finds the files that only it has needed.
func DeleteManifest(ctx context.Context, s Storage, id string) error {
	return s.Delete(ctx, id+"/"+manifestName)
}

// Garbage returns the objects that no manifest names in the folders of a cluster's backups from first to last, in the order
// in which to delete them. If a manifest cannot be read, or a running backup may need them (ErrBusy), nothing is garbage (B3).
// Backups whose key is missing stay as they are. They need no files of the others, because those have other keys (B8).
func Garbage(ctx context.Context, s Storage, cluster, first, last string, now time.Time) ([]string, error) {
	ids, err := IDs(ctx, s)
	if err != nil {
		return nil, err
	}
	needed := make(map[string]bool) // objects, and the ids of their folders
	var folders []string
	for _, id := range ids {
		if id < first { // a backup names no files of later ones
			continue
		}
		if m, err := ReadListed(ctx, s, id); err == nil {
			needed[id] = true
			for _, f := range m.Files() {
				for _, o := range f.objects() {
					needed[o.Path], needed[o.Backup()] = true, true
				}
			}
		} else if errors.Is(err, ErrKey) {
			continue
		} else if !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
		switch owner, err := Owner(ctx, s, id); {
		case errors.Is(err, fs.ErrNotExist), errors.Is(err, ErrKey), errors.Is(err, ErrDamaged): // not known to be the cluster's
		case err != nil:
			return nil, err
		case owner == cluster:
			if !needed[id] && (first != last || id == last) { // no other backup builds on the leftovers of one job
				if err := checkAbandoned(ctx, s, id, now); err != nil {
					return nil, err
				}
			}
			if id <= last {
				folders = append(folders, id)
			}
		}
	}
	var garbage []string
	for _, id := range folders {
		for _, dir := range []string{id + "/data", id} {
			entries, err := s.List(ctx, dir)
			if err != nil {
				return nil, err
			}
			for _, e := range entries {
				if name := dir + "/" + e.Name; !e.IsDir && !needed[name] && disposable(e.Name) {
					garbage = append(garbage, name)
				}
			}
		}
		if !needed[id] {
			garbage = append(garbage, id+"/"+ownerName)
		}
	}
	return garbage, nil
}

// disposable spares what people have put beside a backup.
func disposable(name string) bool {
	ext := path.Ext(name)
	return ext == ".rows" || ext == ".sums" || ext == ".diff" || ext == ".tmp" || name == progressName
}
