package backups

import (
	"context"
	"errors"
	"io/fs"
	"maps"
	"slices"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/keyfile"
)

// A backup has one key or none, and an encrypted schedule never writes clear text (B8).
//
//	Request  the spec is marked as encrypted if any node has a key file; otherwise it must not follow an encrypted backup
//	Claim    the job's first coordinator marks it too if it has a key file; after that the mark never changes
//	Choose   before anything is written, the coordinator records its first key in the job, and marks the job's schedule
//	Write    each node encrypts with the recorded key, or fails; a node with a key file refuses a job without a key

const toStopEncrypting = "To stop encrypting, set backup-key-file to none on all nodes, then remove the schedule and set it again"

// nodeKeys has the ids in the key file of each node that has responded.
type nodeKeys map[base.StoreID][]string

// holder returns a node that has a key file, or 0.
func (k nodeKeys) holder() base.StoreID {
	for _, node := range slices.Sorted(maps.Keys(k)) {
		if len(k[node]) > 0 {
			return node
		}
	}
	return 0
}

// check fails unless every node has the first key of every other node, since any of them may become the coordinator.
func (k nodeKeys) check() error {
	nodes := slices.Sorted(maps.Keys(k))
	for _, writer := range nodes {
		if len(k[writer]) == 0 {
			continue
		}
		for _, node := range nodes {
			if len(k[node]) == 0 {
				return invalid("%s has no backup-key-file, but %s encrypts with the key %s: give every node the same key file",
					node, writer, k[writer][0])
			} else if !slices.Contains(k[node], k[writer][0]) {
				return invalid("the backup-key-file of %s lacks the key %s, with which %s encrypts: give every node the same key file",
					node, k[writer][0], writer)
			}
		}
	}
	return nil
}

// checkKeys is the step Request. It also fails if the nodes could not encrypt the backup.
func checkKeys(spec *pb.BackupSpec, keys nodeKeys) error {
	if keys.holder() == 0 {
		if spec.Encrypted {
			return invalid("the backup must be encrypted, but no node has backup-key-file: give every node the key file")
		}
		return nil
	}
	spec.Encrypted = true
	return keys.check()
}

// checkLostKeys refuses a clear backup at a location whose newest backup is encrypted, unless the node's settings allow clear ones.
// The nodes have probably lost their setting. A schedule needs this only when it is set, because it remembers that it has encrypted.
func (s *Service) checkLostKeys(ctx context.Context, spec *pb.BackupSpec) error {
	if spec.Encrypted || s.cfg.Access.KeyFile == keyfile.None {
		return nil
	}
	return s.withStorage(spec.Url, func(st backup.Storage) error {
		_, err := backup.ReadManifest(ctx, st, "")
		switch {
		case errors.Is(err, backup.ErrKey):
			return invalid("the newest backup at %s is encrypted, but no node has backup-key-file: give every node the key file, "+
				"or allow clear backups with `backup-key-file: none`", st.URL())
		case errors.Is(err, fs.ErrNotExist), errors.Is(err, backup.ErrDamaged):
			return nil
		}
		return err
	})
}

// chooseKey is the step Choose. It returns the id of the job's key, or "" if the job is not encrypted.
func (j *job) chooseKey(ctx context.Context) (string, error) {
	if !j.claimed.Spec.Encrypted {
		return "", nil
	}
	if j.Snapshot().KeyId == "" {
		ids, err := backup.KeyIDs(j.s.cfg.Access.KeyFile)
		if err != nil {
			return "", err
		} else if len(ids) == 0 {
			return "", invalid("the backup must be encrypted, but %s has no backup-key-file: give every node the key file. %s",
				j.s.cfg.Node, toStopEncrypting)
		}
		j.Update(func(p *pb.BackupProgress) { p.KeyId = ids[0] })
	}
	return j.Snapshot().KeyId, j.record(ctx, func(c catalog, r *pb.BackupJob) {
		if sc := c.schedule(r.Schedule); sc != nil {
			sc.Spec.Encrypted = true
		}
	})
}
