package etcd

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"runtime/debug"
	"time"

	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/internal/cli"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

const (
	// A record's name is u64 revision | '_' | u64 place in its transaction, and then 't' if it is a deletion.
	recordNameSize = 17
	// A database is whole sectors long. The remainder tells whether a hash follows.
	sectorSize = 512
	// recordsPerPass bounds the set of keys that findLatest holds in memory, 32 bytes each.
	recordsPerPass = 2 << 20

	saveAgain = "Copy the file again, use another member's file, or create a new one with `etcdctl snapshot save FILE`."
)

// Snapshot is a Source in a file: a member's bbolt database, followed by its SHA-256 if `etcdctl snapshot save` has written it.
// The bucket "key" has a record for each put and deletion that is not compacted yet, in the order of revisions. The file has no
// index by key, so rows come in the order of their last change.
//
// The pages of every file are checked, since a hash is made when a snapshot is saved, of whatever the member has. Without a hash
// the records must also be a history that etcd can have written. With one they are taken as etcd has served them.
type Snapshot struct {
	// Hashed is whether the file has a hash, which is then correct.
	Hashed bool

	name     string
	prefix   []byte
	db       *bbolt.DB
	tx       *bbolt.Tx
	keys     *bbolt.Bucket
	leases   *bbolt.Bucket
	auth     authRecords
	revision int64
	// compacted is the revision above which no record was dropped.
	compacted int64
	records   int
	latest    []byte // a bit for each record: it is a row
}

// IsSnapshot reports whether a file that begins with these bytes, 20 or more, is a bbolt database.
func IsSnapshot(head []byte) bool {
	return len(head) >= 20 && binary.NativeEndian.Uint32(head[16:]) == 0xED0CDAED
}

// OpenSnapshot checks a file and finds its rows with a prefix. The caller closes it.
func OpenSnapshot(ctx context.Context, name string, prefix []byte) (*Snapshot, error) {
	s := &Snapshot{name: name, prefix: prefix}
	if err := s.guard(func() error { return s.open(ctx) }); err != nil {
		s.Close()
		return nil, err
	}
	return s, nil
}

// Close releases the file.
func (s *Snapshot) Close() {
	if s.tx != nil {
		_ = s.tx.Rollback() // it has only read
	}
	if s.db != nil {
		_ = s.db.Close()
	}
}

// Revision implements Source.
func (s *Snapshot) Revision() int64 { return s.revision }

// guard runs code that reads the database. The file is mapped, so a sector that cannot be read is a fault and no error.
func (s *Snapshot) guard(read func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if p := recover(); p != nil {
			err = s.damaged("a page cannot be read: %v", p)
		}
	}()
	return read()
}

func (s *Snapshot) refuse(next, format string, args ...any) error {
	return cli.Fail(cli.ExitUsage, next, "%s %s", s.name, fmt.Sprintf(format, args...))
}

func (s *Snapshot) damaged(format string, args ...any) error {
	return s.refuse(saveAgain, "is damaged: "+format, args...)
}

func (s *Snapshot) open(ctx context.Context) error {
	info, err := os.Stat(s.name)
	switch {
	case err != nil:
		return cli.Usagef("%w", err)
	case info.IsDir():
		return s.refuse("In etcd's data directory, the file to name is member/snap/db.", "is a directory")
	case !info.Mode().IsRegular():
		return s.refuse("Save it to a file first.", "is a pipe or device, but the import must read the snapshot several times")
	}
	file, err := os.Open(s.name)
	if err != nil {
		return cli.Usagef("%w", err)
	}
	defer file.Close()
	size := info.Size()
	if err := s.checkHead(file, size); err != nil {
		return err
	}
	s.db, err = bbolt.Open(s.name, 0, &bbolt.Options{ReadOnly: true, Timeout: 100 * time.Millisecond})
	if errors.Is(err, bolterrors.ErrTimeout) {
		return s.refuse("Name the URL of that etcd, or a file from `etcdctl snapshot save FILE`.", "is locked: its etcd is running")
	} else if err != nil {
		return s.refuse(saveAgain, "cannot be opened: %v", err)
	}
	switch rest := size % sectorSize; {
	case rest == sha256.Size:
		if err := s.checkHash(ctx, file, size-rest); err != nil {
			return err
		}
	case rest != 0:
		return s.refuse(saveAgain, "is truncated or has extra bytes: it ends with %d bytes instead of a hash of %d bytes",
			rest, sha256.Size)
	}
	pages, err := s.checkPages(ctx, file, size)
	if err != nil {
		return err
	}
	if s.tx, err = s.db.Begin(false); err != nil {
		return err
	}
	meta := s.tx.Bucket([]byte("meta"))
	if s.keys, s.leases = s.tx.Bucket([]byte("key")), s.tx.Bucket([]byte("lease")); s.keys == nil || meta == nil {
		return s.refuse("`etcdctl snapshot save FILE` makes a snapshot.",
			"is a bbolt database, but is damaged or was not written by etcd")
	}
	s.compacted = 1 // which has no record
	for _, key := range []string{"scheduledCompactRev", "finishedCompactRev"} {
		if at := meta.Get([]byte(key)); len(at) >= 8 {
			s.compacted = max(s.compacted, revisionOf(at))
		}
	}
	s.revision = s.compacted // a compaction may have dropped the last records
	if err := s.countRecords(ctx); err != nil {
		return err
	}
	if !s.Hashed {
		if err := pages.checkUnused(ctx, s.revision); err != nil {
			return err
		}
	}
	return s.findLatest(ctx, recordsPerPass)
}

// checkHead says what a file is if it is no database.
func (s *Snapshot) checkHead(file *os.File, size int64) error {
	head := make([]byte, sectorSize)
	if _, err := file.ReadAt(head, 0); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if size == 0 {
		return s.refuse(saveAgain, "is empty")
	}
	if IsSnapshot(head) {
		if pageSize := int64(binary.NativeEndian.Uint32(head[24:])); size < 4*max(pageSize, sectorSize) {
			return s.refuse(saveAgain, "is truncated: it has only %d bytes", size)
		}
		return nil
	}
	for _, packed := range []struct {
		at                int
		magic, what, tool string
	}{
		{0, "\x1f\x8b", "compressed with gzip", "gunzip"},
		{0, "\x28\xb5\x2f\xfd", "compressed with zstd", "unzstd"},
		{0, "\xfd7zXZ", "compressed with xz", "unxz"},
		{0, "BZh", "compressed with bzip2", "bunzip2"},
		{0, "PK\x03\x04", "a zip archive", "unzip"},
		{257, "ustar", "a tar archive", "tar xf"},
	} {
		if bytes.HasPrefix(head[packed.at:], []byte(packed.magic)) {
			return s.refuse("Unpack it first, with `"+packed.tool+" FILE`.", "is %s", packed.what)
		}
	}
	return s.refuse("Name a file from `etcdctl snapshot save FILE`, or member/snap/db of a data directory (not .snap or .wal). "+
		"`shardctl import FILE` reads JSON lines and CSV.", "is not an etcd snapshot: it begins with %q", head[:min(size, 12)])
}

func (s *Snapshot) checkHash(ctx context.Context, file io.Reader, size int64) error {
	const step = 64 << 20 // between looks at ctx
	sum := sha256.New()
	for ; size > 0; size -= step {
		if _, err := io.CopyN(sum, file, min(size, step)); err != nil || ctx.Err() != nil {
			return cmp.Or(err, ctx.Err())
		}
	}
	want, err := io.ReadAll(file)
	if err != nil {
		return err
	}
	if s.Hashed = bytes.Equal(sum.Sum(nil), want); !s.Hashed {
		return s.damaged("it does not match the SHA-256 hash at its end")
	}
	return nil
}

func isRecordName(name []byte) bool {
	return (len(name) == recordNameSize || len(name) == recordNameSize+1 && name[recordNameSize] == 't') && name[8] == '_'
}

func revisionOf(name []byte) int64 { return int64(binary.BigEndian.Uint64(name)) }

// countRecords also finds gaps: since the last compaction every revision has records, whose places count from 0.
func (s *Snapshot) countRecords(ctx context.Context) error {
	var nextPlace uint64
	return s.keys.ForEach(func(name, _ []byte) error {
		if !isRecordName(name) {
			return s.damaged("record %d has no valid revision", s.records)
		}
		revision, place := revisionOf(name), binary.BigEndian.Uint64(name[9:])
		follows := revision == s.revision && place == nextPlace || revision == s.revision+1 && place == 0
		if !s.Hashed && revision > s.compacted && !follows {
			return s.damaged("records are missing between revisions %d and %d", s.revision, revision)
		}
		s.records, s.revision, nextPlace = s.records+1, max(s.revision, revision), place+1
		return ctx.Err()
	})
}

// decode reads a record. It leaves kv without a key for the placeholder of `etcdutl snapshot restore --bump-revision`.
func (s *Snapshot) decode(name, record []byte, kv *etcdpb.KeyValue) error {
	revision, err := revisionOf(name), proto.Unmarshal(record, kv)
	if len(record) == 0 && revision <= s.compacted {
		return nil
	}
	put := len(name) == recordNameSize
	sound := err == nil && len(kv.Key) > 0 && (!put || kv.ModRevision == revision)
	if sound && !s.Hashed { // a wrong tag makes a field an unknown one, or the second of its kind
		sound = len(kv.ProtoReflect().GetUnknown()) == 0 && proto.Size(kv) == len(record) &&
			(!put || kv.Version > 0 && kv.CreateRevision > 0 && (kv.Version > 1 || kv.CreateRevision == revision))
	}
	if !sound {
		return s.damaged("the record of revision %d cannot be read", revision)
	}
	return nil
}

// successor is what a record says about the one before it of the same key.
type successor struct {
	revision int64
	version  int64 // that the one before must have, or one of these:
}

const (
	wasAbsent  = 0  // it is a deletion, if there is one
	wasPresent = -1 // it is a put
	wasUnknown = -2 // a compaction may have dropped it
)

// findLatest marks the last record of each key, unless it is a deletion. It goes backwards and remembers the keys that it has met
// by a digest. A large file takes several passes, each for a share of the digests.
//
// Without a hash it checks that the records of each key follow each other. A damaged key would bring back an older value.
func (s *Snapshot) findLatest(ctx context.Context, perPass int) error {
	s.latest = make([]byte, s.records/8+1)
	passes := uint64(s.records/perPass + 1)
	seen := make(map[[16]byte]successor)
	var kv etcdpb.KeyValue
	for pass := range passes {
		clear(seen)
		c, i := s.keys.Cursor(), s.records
		for name, record := c.Last(); name != nil; name, record = c.Prev() {
			i--
			if err := cmp.Or(ctx.Err(), s.decode(name, record, &kv)); err != nil {
				return err
			}
			sum, wanted := sha256.Sum256(kv.Key), bytes.HasPrefix(kv.Key, s.prefix)
			if len(kv.Key) == 0 || s.Hashed && !wanted || binary.BigEndian.Uint64(sum[16:])%passes != pass {
				continue
			}
			digest, put := [16]byte(sum[:]), len(name) == recordNameSize
			next, old := seen[digest]
			if old && !next.follows(put, kv.Version) {
				return s.damaged("the history of key %.256q is broken at revision %d", kv.Key, next.revision)
			}
			if put && !old && wanted {
				s.latest[i/8] |= 1 << (i % 8)
				if _, err := s.ttl(kv.Lease); err != nil {
					return err
				}
			}
			seen[digest] = s.successorOf(name, kv.Version)
		}
		for _, first := range seen {
			if first.version != wasAbsent && first.version != wasUnknown {
				return s.damaged("the previous record of a key at revision %d is missing", first.revision)
			}
		}
	}
	return ctx.Err()
}

func (s *Snapshot) successorOf(name []byte, version int64) successor {
	switch revision := revisionOf(name); {
	case s.Hashed || revision <= s.compacted:
		return successor{revision, wasUnknown}
	case len(name) > recordNameSize:
		return successor{revision, wasPresent}
	default:
		return successor{revision, version - 1}
	}
}

// follows reports whether a record may be the one before.
func (n successor) follows(put bool, version int64) bool {
	switch n.version {
	case wasUnknown:
		return true
	case wasAbsent:
		return !put
	case wasPresent:
		return put
	}
	return put && version == n.version
}

// Scan implements Source.
func (s *Snapshot) Scan(ctx context.Context, after []byte, each func(Row) error) error {
	c := s.keys.Cursor()
	for i, next := 0, c.First; i < s.records; i, next = i+1, c.Next {
		var row Row
		err := s.guard(func() (err error) {
			if _, record := next(); s.latest[i/8]&(1<<(i%8)) != 0 {
				row, err = s.row(record)
			}
			return cmp.Or(err, ctx.Err())
		})
		switch {
		case err != nil || row.Key == nil:
		case after == nil:
			err = each(row)
		case bytes.Equal(row.Key, after):
			after = nil
		}
		if err != nil {
			return err
		}
	}
	if after != nil {
		return s.refuse("Resume with the same file and prefix that the import started with.", "has no key %q to resume from", after)
	}
	return nil
}

func (s *Snapshot) row(record []byte) (Row, error) {
	var kv etcdpb.KeyValue
	if err := proto.Unmarshal(record, &kv); err != nil {
		return Row{}, s.damaged("%v", err)
	}
	ttl, err := s.ttl(kv.Lease)
	return rowOf(&kv, ttl), err
}

// ttl returns what an etcd that starts from the file would give a key with a lease: the rest of the lease at its last checkpoint,
// else all of it, and none if the lease is unknown. Only a file with a hash is believed that.
func (s *Snapshot) ttl(lease int64) (time.Duration, error) {
	if lease == 0 {
		return 0, nil
	}
	var b []byte
	if s.leases != nil {
		b = s.leases.Get(binary.BigEndian.AppendUint64(nil, uint64(lease)))
	}
	l, err := s.decodeLease(lease, b)
	return seconds(cmp.Or(l.Remaining, l.TTL)), err
}

// Leases implements Source.
func (s *Snapshot) Leases(ctx context.Context) (map[int64]Lease, error) {
	leases := map[int64]Lease{}
	if s.leases == nil {
		return leases, nil
	}
	return leases, s.guard(func() error {
		return s.leases.ForEach(func(name, record []byte) (err error) {
			if len(name) != 8 {
				return s.damaged("a lease has no valid id")
			}
			id := int64(binary.BigEndian.Uint64(name))
			leases[id], err = s.decodeLease(id, record)
			return cmp.Or(err, ctx.Err())
		})
	})
}

func (s *Snapshot) decodeLease(lease int64, b []byte) (Lease, error) {
	// The message of a lease is declared in etcd's server module, which is too heavy for three numbers.
	const idField, grantedField, remainingField = 1, 2, 3
	var fields [remainingField + 1]uint64
	for len(b) > 0 {
		number, kind, n := protowire.ConsumeField(b)
		if n < 0 {
			return Lease{}, s.damaged("lease %x cannot be read", lease)
		}
		if kind == protowire.VarintType && int(number) < len(fields) {
			fields[number], _ = protowire.ConsumeVarint(b[protowire.SizeTag(number):])
		}
		b = b[n:]
	}
	if !s.Hashed && (int64(fields[idField]) != lease || int64(fields[grantedField]) <= 0) {
		return Lease{}, s.damaged("a key has lease %x, which is missing or cannot be read", lease)
	}
	return Lease{TTL: int64(fields[grantedField]), Remaining: int64(fields[remainingField])}, nil
}
