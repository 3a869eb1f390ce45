package snapfile_test

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"testing"

	"go.etcd.io/bbolt"

	"github.com/shardd/shardd/internal/etcd"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/etcd/snapfile"
	"github.com/shardd/shardd/internal/test/testutil"
)

// contents returns so many keys with values of one size, and a revision above theirs.
func contents(keys, valueSize int) snapfile.Contents {
	return snapfile.Contents{
		Revision: int64(keys) + 5,
		Records: func(yield func(snapfile.Record, error) bool) {
			for i := range int64(keys) {
				kv := &etcdpb.KeyValue{
					Key: fmt.Append(nil, i), Value: bytes.Repeat([]byte{byte(i)}, valueSize), CreateRevision: 2, ModRevision: i + 2, Version: i + 1, Lease: -1,
				}
				if !yield(snapfile.Record{KeyValue: kv}, nil) {
					return
				}
			}
		},
		Leases: func() []snapfile.Lease { return []snapfile.Lease{{ID: 7, TTL: 10}, {ID: -1, TTL: 600, Remaining: 50}} },
	}
}

func TestAFileIsReadBack(t *testing.T) {
	// With one key in each leaf, the counts around 100 are those at which a level gets a second branch.
	for _, c := range []struct{ keys, size int }{{0, 0}, {1, 0}, {2, 2 << 20}, {99, 9000}, {101, 9000}, {102, 9000}, {103, 9000}, {20_000, 50}} {
		t.Run(fmt.Sprint(c), func(t *testing.T) {
			layout, err := snapfile.Plan(contents(c.keys, c.size))
			testutil.Must(t, err)
			var file bytes.Buffer
			testutil.Must(t, snapfile.Write(&file, layout, contents(c.keys, c.size)))
			if int64(file.Len()) != layout.Size() {
				t.Fatalf("the file has %d bytes, want %d", file.Len(), layout.Size())
			}
			name := filepath.Join(t.TempDir(), "db")
			testutil.Must(t, os.WriteFile(name, file.Bytes(), 0o600))
			readBack(t, name, c.keys, c.size)
			deleteEveryRecord(t, name)
		})
	}
}

func readBack(t *testing.T, name string, keys, size int) {
	s, err := etcd.OpenSnapshot(t.Context(), name, nil)
	testutil.Must(t, err)
	defer s.Close()
	i := int64(0)
	testutil.Must(t, s.Scan(t.Context(), nil, func(r etcd.Row) error {
		if string(r.Key) != fmt.Sprint(i) || !bytes.Equal(r.Value, bytes.Repeat([]byte{byte(i)}, size)) || r.ModRevision != i+2 || r.Version != i+1 {
			return fmt.Errorf("row %d has key %q at revision %d", i, r.Key, r.ModRevision)
		}
		i++
		return nil
	}))
	leases, err := s.Leases(t.Context())
	testutil.Must(t, err)
	if !s.Hashed || i != int64(keys) || s.Revision() != i+5 || !maps.Equal(leases, map[int64]etcd.Lease{7: {TTL: 10}, -1: {TTL: 600, Remaining: 50}}) {
		t.Errorf("hashed: %t, %d keys, revision %d, leases %v", s.Hashed, i, s.Revision(), leases)
	}
}

// deleteEveryRecord has bbolt check the file and rebalance its tree from the end, as a compaction of etcd may.
func deleteEveryRecord(t *testing.T, name string) {
	db, err := bbolt.Open(name, 0, &bbolt.Options{NoSync: true, NoGrowSync: true})
	testutil.Must(t, err)
	defer db.Close()
	check := func(tx *bbolt.Tx) (all error) {
		for err := range tx.Check() {
			all = errors.Join(all, err)
		}
		return all
	}
	testutil.Must(t, db.View(check))
	var names [][]byte
	testutil.Must(t, db.View(func(tx *bbolt.Tx) error {
		return tx.Bucket([]byte("key")).ForEach(func(name, _ []byte) error { names = append(names, bytes.Clone(name)); return nil })
	}))
	for step := 1; len(names) > 0; step *= 2 {
		testutil.Must(t, db.Update(func(tx *bbolt.Tx) (err error) {
			for range min(step, len(names)) {
				err, names = errors.Join(err, tx.Bucket([]byte("key")).Delete(names[len(names)-1])), names[:len(names)-1]
			}
			return err
		}))
	}
	testutil.Must(t, db.View(check))
}

func TestAFileWhoseContentsChangeGetsNoHash(t *testing.T) {
	layout, err := snapfile.Plan(contents(100, 9000))
	testutil.Must(t, err)
	var file bytes.Buffer
	if err := snapfile.Write(&file, layout, contents(99, 9000)); err == nil || file.Len()%512 != 0 {
		t.Errorf("%d bytes were written, %v", file.Len(), err)
	}
}
