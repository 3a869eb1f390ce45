package main

import (
	"bytes"
	"encoding/binary"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/lni/dragonboat/v4/statemachine"

	"github.com/shardd/shardd/bench/peers/internal/front"
	"github.com/shardd/shardd/internal/test/testutil"
)

func open(t *testing.T, dir string) *pebble.DB {
	t.Helper()
	db, err := openState(dir)
	testutil.Must(t, err)
	return db
}

func put(t *testing.T, m *machine, index uint64, key, value string) {
	t.Helper()
	_, err := m.Update([]statemachine.Entry{{Index: index, Cmd: front.AppendPair(nil, []byte(key), []byte(value))}})
	testutil.Must(t, err)
}

// expect checks the applied index and all keys and values.
func expect(t *testing.T, m *machine, index uint64, pairs ...string) {
	t.Helper()
	var want []byte
	for i := 0; i < len(pairs); i += 2 {
		want = front.AppendPair(want, []byte(pairs[i]), []byte(pairs[i+1]))
	}
	applied, err := m.Open(nil)
	testutil.Must(t, err)
	got, err := m.Lookup(front.Frame{Kind: front.Scan, Body: binary.BigEndian.AppendUint32(nil, 100)})
	testutil.Must(t, err)
	if applied != index || !bytes.Equal(got.([]byte), want) {
		t.Fatalf("at %d with %q, want at %d with %q", applied, got, index, want)
	}
}

func TestARestartFindsTheStateOfTheIndexItNames(t *testing.T) {
	dir := t.TempDir()
	db := open(t, dir)
	m := newMachine(db, 1)
	put(t, m, 7, "a", "synced")
	testutil.Must(t, m.Sync())
	put(t, m, 8, "a", "lost with the memtable")
	testutil.Must(t, db.Close())
	db = open(t, dir)
	defer db.Close()
	expect(t, newMachine(db, 1), 7, "a", "synced")
	expect(t, newMachine(db, 2), 0)
}

func TestASnapshotReplacesItsShardAndNoOther(t *testing.T) {
	from, to := open(t, t.TempDir()), open(t, t.TempDir())
	defer from.Close()
	defer to.Close()
	leader, follower, neighbour := newMachine(from, 1), newMachine(to, 1), newMachine(to, 2)
	put(t, leader, 5, "a", "1")
	put(t, leader, 6, "b", "2")
	put(t, follower, 2, "old", "0")
	put(t, neighbour, 3, "n", "3")
	prepared, err := leader.PrepareSnapshot()
	testutil.Must(t, err)
	put(t, leader, 7, "c", "too late")
	var stream bytes.Buffer
	testutil.Must(t, leader.SaveSnapshot(prepared, &stream, nil))
	if follower.RecoverFromSnapshot(bytes.NewReader(stream.Bytes()[:stream.Len()-1]), nil) == nil {
		t.Fatal("a snapshot that is cut short was taken")
	}
	expect(t, follower, 2, "old", "0")
	testutil.Must(t, follower.RecoverFromSnapshot(&stream, nil))
	expect(t, follower, 6, "a", "1", "b", "2")
	expect(t, neighbour, 3, "n", "3")
}
