// Package snapfile writes the file that `etcdctl snapshot save` receives: a bbolt database with etcd's buckets, followed by its
// SHA-256. It writes the file from front to back, so it needs no temporary file and holds only one page of each level of a tree.
// The database has the layout of etcd 3.5, which later releases upgrade when they start.
package snapfile

import (
	"bufio"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"io"
	"iter"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// Record is a put or a deletion. A deletion has version 0.
type Record struct {
	*etcdpb.KeyValue
	// Step orders the records of one revision.
	Step uint32
}

// AppendName appends the key that the record has in etcd's bucket "key".
func (r Record) AppendName(b []byte) []byte {
	if b = appendRevision(b, r.ModRevision, r.Step); r.Version == 0 {
		return append(b, 't')
	}
	return b
}

// AppendValue appends the value that the record has in etcd's bucket "key".
func (r Record) AppendValue(b []byte) ([]byte, error) {
	return proto.MarshalOptions{}.MarshalAppend(b, r.message())
}

func (r Record) message() *etcdpb.KeyValue {
	if r.Version == 0 {
		return &etcdpb.KeyValue{Key: r.Key}
	}
	return r.KeyValue
}

func appendRevision(b []byte, revision int64, step uint32) []byte {
	return binary.BigEndian.AppendUint64(append(binary.BigEndian.AppendUint64(b, uint64(revision)), '_'), uint64(step))
}

// Lease is a lease. Its times are in seconds.
type Lease struct {
	ID, TTL int64
	// Remaining is the time that etcd gives the lease when it starts. With 0, that is the full TTL.
	Remaining int64
}

// Contents describes a database whose history is compacted up to its revision.
type Contents struct {
	Revision int64
	// Records are in the order of their revisions and steps.
	Records iter.Seq2[Record, error]
	// Leases is called after Records has ended. The leases are in the order of their ids as unsigned numbers.
	Leases func() []Lease
	// Users may be nil. Its lists are in the order of the names.
	Users *pb.KeyspaceUsers
}

// Layout is what the first pages of a file have to say about the rest.
type Layout struct {
	pages uint64 // the root is the last one
}

// Size returns the size of the file, including the hash.
func (l Layout) Size() int64 { return int64(l.pages)*pageSize + sha256.Size }

// Plan returns the layout of a file. It looks only at the lengths of values, so their bytes need not be the real ones.
func Plan(c Contents) (Layout, error) {
	f := &file{next: firstTreePage}
	err := f.addBuckets(c)
	return Layout{f.next}, err
}

// Write writes a file whose layout Plan has returned for the same contents. It writes the hash only if there was no error, so
// etcd rejects an incomplete file.
func Write(w io.Writer, l Layout, c Contents) error {
	sum := sha256.New()
	f := &file{out: bufio.NewWriterSize(io.MultiWriter(w, sum), 256<<10), next: firstTreePage}
	f.writeFirstPages(l.pages)
	if err := f.addBuckets(c); err != nil {
		return err
	}
	if f.next != l.pages {
		return errors.New("the contents of the snapshot have changed while it was written")
	}
	if err := f.out.Flush(); err != nil {
		return err
	}
	_, err := w.Write(sum.Sum(nil))
	return err
}

// addBuckets adds all buckets, and then the root that lists them.
func (f *file) addBuckets(c Contents) error {
	root := tree{file: f, flags: bucketElement}
	for _, name := range []string{"alarm", "auth", "authRoles", "authUsers", "cluster", "key", "lease", "members", "members_removed", "meta"} {
		bucket := tree{file: f}
		switch name {
		case "auth":
			addAuthState(&bucket, c.Users)
		case "authRoles":
			addRoles(&bucket, c.Users.GetRoles())
		case "authUsers":
			addUsers(&bucket, c.Users.GetUsers())
		case "key":
			if err := addRecords(&bucket, c); err != nil {
				return err
			}
		case "lease":
			addLeases(&bucket, c.Leases())
		case "meta":
			addMeta(&bucket, c.Revision)
		}
		const sequence = 0
		root.add([]byte(name), native.AppendUint64(native.AppendUint64(nil, bucket.finish()), sequence))
	}
	root.finish()
	return f.err
}

func addRecords(t *tree, c Contents) error {
	var name, value []byte
	last := int64(1)
	for r, err := range c.Records {
		if err != nil {
			return err
		}
		if name, last = r.AppendName(name[:0]), r.ModRevision; t.file.out == nil {
			t.reserve(len(name), proto.Size(r.message()))
			continue
		}
		if value, err = r.AppendValue(value[:0]); err != nil {
			return err
		}
		if t.add(name, value); t.file.err != nil {
			return t.file.err
		}
	}
	// etcdutl takes the revision from the last record. The deletion of the empty key, which no client can name, stands in for it.
	if last < c.Revision {
		t.add(Record{KeyValue: &etcdpb.KeyValue{ModRevision: c.Revision}}.AppendName(nil), nil)
	}
	return nil
}

func addLeases(t *tree, leases []Lease) {
	for _, l := range leases {
		var message []byte
		for i, n := range []int64{l.ID, l.TTL, l.Remaining} {
			if n != 0 {
				message = protowire.AppendVarint(protowire.AppendTag(message, protowire.Number(i+1), protowire.VarintType), uint64(n))
			}
		}
		t.add(binary.BigEndian.AppendUint64(nil, uint64(l.ID)), message)
	}
}

// addMeta adds the fields by which etcd recognizes the layout of 3.5. A restore replaces their values.
func addMeta(t *tree, revision int64) {
	one := binary.BigEndian.AppendUint64(nil, 1)
	t.add([]byte("confState"), []byte(`{"voters":[1],"auto_leave":false}`))
	t.add([]byte("consistent_index"), one)
	if revision > 1 {
		t.add([]byte("finishedCompactRev"), appendRevision(nil, revision, 0))
		t.add([]byte("scheduledCompactRev"), appendRevision(nil, revision, 0))
	}
	t.add([]byte("term"), one)
}
