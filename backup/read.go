package backup

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"runtime"
	"slices"
	"strings"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

// ReadFile passes the rows of a file to visit, in key order and all within its span. A row is valid during the call.
// It holds a block or two in memory. Only a nil result proves that these were the right rows, and all of them.
func ReadFile(ctx context.Context, s Storage, f File, visit func(Row) error) error {
	data, diff := openObject(ctx, s, f.Data), openObject(ctx, s, f.Diff)
	defer data.close()
	defer diff.close()
	var seen Totals
	var last []byte
	for (data.valid || diff.valid) && data.err == nil && diff.err == nil && ctx.Err() == nil {
		from := data
		if diff.valid && (!data.valid || bytes.Compare(diff.row.Key, data.row.Key) <= 0) {
			from = diff
			if data.valid && bytes.Equal(diff.row.Key, data.row.Key) {
				data.next()
			}
		}
		if r := from.row; r.Version != 0 {
			if bytes.Compare(r.Key, last) <= 0 || !f.Contains(r.Key) {
				return fmt.Errorf("%s is %w: the key %.64q is out of order or outside the range", from.object.Path, ErrDamaged, r.Key)
			}
			last = append(last[:0], r.Key...)
			seen.add(r.totals())
			if err := visit(r); err != nil {
				return err
			}
		}
		from.next()
	}
	if err := cmp.Or(ctx.Err(), data.err, diff.err); err != nil {
		return err
	}
	if seen != f.Totals {
		return fmt.Errorf("%s is %w: it has %+v, and the manifest says %+v", f.Data.Path, ErrDamaged, seen, f.Totals)
	}
	return nil
}

// verifyFile reads and checks all objects of a file.
func verifyFile(ctx context.Context, s Storage, f File) error {
	if err := ReadFile(ctx, s, f, func(Row) error { return nil }); err != nil {
		return err
	}
	sums := openObject(ctx, s, f.Sums)
	defer sums.close()
	for sums.valid {
		sums.next()
	}
	return sums.err
}

// Listing and verifying are the same at a node, and in shardctl when there is no cluster.

// A call of Verify ends after so long, or with so many problems.
const (
	verifyTime  = 5 * time.Second
	maxProblems = 1000
)

func (m *Manifest) info() *pb.BackupInfo {
	sum := m.summary()
	return &pb.BackupInfo{
		Id: m.ID, ClusterId: m.Cluster, Schedule: m.Schedule, Base: m.Base, MomentMs: uint64(m.Moment.UnixMilli()),
		StartKey: m.Start, EndKey: m.End, Rows: uint64(m.Rows), Bytes: uint64(m.Bytes), KeyId: m.KeyID,
		HasConfiguration: m.ConfigurationJSON != nil, InitMs: m.Origin.InitMS, Repair: m.Origin.Repair, Branch: m.Branch.ID,
		Files: uint32(sum.Files), StoredBytes: uint64(sum.StoredBytes), AddedBytes: uint64(sum.AddedBytes),
	}
}

// List is ListManifests with the times that an archive can restore from each backup.
func List(ctx context.Context, s Storage) ([]*pb.BackupInfo, error) {
	list, err := ListManifests(ctx, s)
	if err == nil && slices.ContainsFunc(list, func(b *pb.BackupInfo) bool { return b.Schedule != "" }) {
		err = addRestorable(ctx, s, list)
	}
	return list, err
}

// ListManifests returns the backups of a location that have a manifest, the oldest first.
func ListManifests(ctx context.Context, s Storage) (list []*pb.BackupInfo, _ error) {
	ids, err := IDs(ctx, s)
	for _, id := range ids {
		switch m, err := ReadListed(ctx, s, id); {
		case err == nil:
			list = append(list, m.info())
		case errors.Is(err, ErrDamaged), errors.Is(err, ErrLocation):
			list = append(list, &pb.BackupInfo{Id: id, Error: err.Error()})
		case !errors.Is(err, fs.ErrNotExist):
			return nil, err
		}
	}
	return list, err
}

// Verify checks files of a backup for some seconds, and after them the rounds of an archive that build on the backup.
func Verify(ctx context.Context, s Storage, req *pb.VerifyBackupRequest) (*pb.VerifyBackupResponse, error) {
	return VerifyFor(ctx, s, req, func(*Manifest) bool { return false })
}

// VerifyFor is Verify for a cluster, whose backups isOwn tells.
func VerifyFor(ctx context.Context, s Storage, req *pb.VerifyBackupRequest, isOwn func(*Manifest) bool) (*pb.VerifyBackupResponse, error) {
	m, notes, err := findToVerify(ctx, s, req.Id, isOwn)
	if err != nil {
		return nil, err
	}
	resp := &pb.VerifyBackupResponse{Backup: m.info(), Archive: req.Archive}
	AddWarning(resp, notes...)
	deadline := time.Now().Add(verifyTime)
	if err := verifyFiles(ctx, s, m, req.FirstFile, resp, deadline); err != nil {
		return nil, err
	}
	if resp.NextFile < resp.Backup.Files || m.Schedule == "" {
		return resp, nil
	}
	return resp, verifyRounds(ctx, s, m, resp, deadline)
}

// verifiedAtOnce returns how many files are checked at a time. Each may keep a CPU busy, and a node needs the others for its requests.
func verifiedAtOnce() int { return min(max(runtime.GOMAXPROCS(0)/2, 2), requestsAtOnce) }

// damageOf separates the damage that a check has found from a failure of the check.
func damageOf(err error) (damage, failure error) {
	if errors.Is(err, ErrDamaged) {
		return err, nil
	}
	return nil, err
}

// fileCheck checks one file, or reports the files that a damaged page or list hides.
type fileCheck struct {
	files int64
	run   func() error
}

// verifyFiles checks the files from the one with the number first on, until the deadline. It counts all up to there in resp.NextFile.
func verifyFiles(ctx context.Context, s Storage, m *Manifest, first uint32, resp *pb.VerifyBackupResponse, deadline time.Time) error {
	skip := func(files int64) bool {
		if int64(resp.NextFile)+files > int64(first) {
			return false
		}
		resp.NextFile += uint32(files)
		return true
	}
	checks := func(yield func(fileCheck, error) bool) {
		add := func(c fileCheck) error {
			if !yield(c, nil) || time.Now().After(deadline) {
				return errWalkEnds
			}
			return nil
		}
		err := m.walk(ctx, s, Span{}, visitor{
			skip: func(x Index) bool { return resp.NextFile < first && skip(x.Files) }, // a restore also reads a page without files
			file: func(f File) error {
				if skip(1) {
					return nil
				}
				return add(fileCheck{1, func() error { return verifyFile(ctx, WithKey(s, m.KeyID), f) }})
			},
			lost: func(x Index, err error) error {
				return add(fileCheck{x.Files, func() error { return fmt.Errorf("%w, so %s cannot be found", err, base.Count(x.Files, "file")) }})
			},
		})
		if err != nil {
			yield(fileCheck{}, err)
		}
	}
	run := func(c fileCheck) (damage, failure error) { return damageOf(c.run()) }
	err := readInBatches(ctx, verifiedAtOnce(), checks, run, func(c fileCheck, damage error) error {
		if damage != nil {
			resp.Problems = append(resp.Problems, damage.Error())
		}
		resp.NextFile += uint32(c.files)
		if len(resp.Problems) == maxProblems {
			return errWalkEnds
		}
		return nil
	})
	if errors.Is(err, errWalkEnds) {
		return nil
	}
	return err
}

// AddWarning adds to the warning of a response those texts that it lacks.
func AddWarning(resp *pb.VerifyBackupResponse, texts ...string) {
	for _, text := range texts {
		if !strings.Contains(resp.Warning, text) {
			resp.Warning = strings.TrimPrefix(resp.Warning+"; "+text, "; ")
		}
	}
}
