package etcd

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/bbolt"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/internal/cli"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/etcdtest"
)

const testPageSize = 1024

func recordName(revision, place int64) []byte {
	return binary.BigEndian.AppendUint64(append(binary.BigEndian.AppendUint64(nil, uint64(revision)), '_'), uint64(place))
}

func change(name string, f func(keys, meta, leases *bbolt.Bucket)) {
	db := must(bbolt.Open(name, 0o600, &bbolt.Options{PageSize: testPageSize, NoSync: true, NoGrowSync: true, NoFreelistSync: true}))
	check(db.Update(func(tx *bbolt.Tx) error {
		bucket := func(name string) *bbolt.Bucket { return must(tx.CreateBucketIfNotExists([]byte(name))) }
		f(bucket("key"), bucket("meta"), bucket("lease"))
		return nil
	}))
	check(db.Close())
}

// memberFile writes a database as etcd does, with branch pages, old copies of pages, and a compaction. Values are all
// 'v', and keys are so unlike that no damage makes one of another.
func memberFile(t *testing.T, rng *rand.Rand) (name string) {
	name = fileOf(t, nil)
	live, revision := make(map[int]*etcdpb.KeyValue), int64(1)
	for round := range 20 {
		change(name, func(keys, meta, leases *bbolt.Bucket) {
			check(leases.Put(binary.BigEndian.AppendUint64(nil, 7), protowire.AppendVarint([]byte{1 << 3, 7, 2 << 3}, 600)))
			for range 1 + (19-round)*3/4 {
				revision++
				for place, i := range rng.Perm(100)[:1+rng.IntN(2)] {
					sum := sha256.Sum256([]byte{byte(i)})
					kv := &etcdpb.KeyValue{Key: fmt.Appendf(nil, "%x", sum[:4]), CreateRevision: revision, ModRevision: revision, Version: 1,
						Value: bytes.Repeat([]byte("v"), []int{0, 10, 30, 60, 1200}[rng.IntN(41)/10]), Lease: 7 * int64(i%2)}
					record, old := recordName(revision, int64(place)), live[i]
					if live[i] = kv; old != nil && rng.IntN(4) == 0 {
						record, kv, live[i] = append(record, 't'), &etcdpb.KeyValue{Key: kv.Key}, nil
					} else if old != nil {
						kv.CreateRevision, kv.Version = old.CreateRevision, old.Version+1
					}
					check(keys.Put(record, must(proto.Marshal(kv))))
				}
			}
			if round != 4 {
				return
			}
			var dead [][]byte
			check(keys.ForEach(func(name, _ []byte) error {
				if !slices.ContainsFunc(slices.Collect(maps.Values(live)), func(kv *etcdpb.KeyValue) bool {
					return kv != nil && bytes.HasSuffix(keys.Get(name), must(proto.Marshal(kv)))
				}) {
					dead = append(dead, bytes.Clone(name))
				}
				return nil
			}))
			for _, name := range dead {
				check(keys.Delete(name))
			}
			check(meta.Put([]byte("scheduledCompactRev"), recordName(revision, 0)))
			check(meta.Put([]byte("finishedCompactRev"), recordName(revision, 0)))
		})
	}
	return name
}

// readAll returns the rows of a file. Damage has to be found before the first of them.
func readAll(t *testing.T, name string) (rows []Row, err error) {
	s, err := OpenSnapshot(t.Context(), name, nil)
	if err != nil {
		return nil, err
	}
	defer s.Close()
	check(s.Scan(t.Context(), nil, func(r Row) error {
		rows = append(rows, r)
		return nil
	}))
	return rows, nil
}

// Damage is refused or harmless, unless it hits the very bytes of a key, a value or a lease's time.
func TestDamageWithoutAHashCostsNoRowsSilently(t *testing.T) {
	const seed = 1
	rng := rand.New(rand.NewPCG(seed, 2))
	name := memberFile(t, rng)
	good, want := must(os.ReadFile(name)), must(readAll(t, name))
	file := must(os.OpenFile(name, os.O_WRONLY, 0))
	defer file.Close()
	refused := 0
	try := func(what string, at int, bad []byte) {
		must(file.WriteAt(bad, int64(at)))
		defer func() { must(file.WriteAt(good[at:at+len(bad)], int64(at))) }()
		got, err := readAll(t, name)
		if err != nil {
			if refused++; cli.ExitCode(err) != cli.ExitUsage {
				t.Errorf("%s at %d: %v", what, at, err)
			}
			return
		}
		if len(got) != len(want) {
			t.Errorf("%s at %d: %d rows of %d, and no error", what, at, len(got), len(want))
			return
		}
		hit := func(text []byte) bool {
			return bytes.Contains(good[max(0, at-len(text)+1):min(len(good), at+len(bad)+len(text)-1)], text)
		}
		for i, w := range want {
			if g := got[i]; !bytes.Equal(g.Key, w.Key) && !hit(w.Key) || g.TTL != w.TTL && !hit(protowire.AppendVarint(nil, 600)) ||
				len(g.Value) != len(w.Value) || !bytes.Equal(g.Value, w.Value) && !hit([]byte("v")) {
				t.Errorf("%s at %d: %.20q = %.20q for %s becomes %.20q = %.20q for %s", what, at, w.Key, w.Value, w.TTL, g.Key, g.Value, g.TTL)
			}
		}
	}
	flip := func(at int) { try("a flipped bit", at, []byte{good[at] ^ 1<<rng.IntN(8)}) }
	for page := 0; page < len(good); page += testPageSize {
		try("a page of zeros", page, make([]byte, testPageSize))
		try("a sector of zeros", page+sectorSize, make([]byte, sectorSize))
		try("another page", page, good[rng.IntN(len(good)/testPageSize)*testPageSize:][:testPageSize])
		try("one element less", page+10, []byte{good[page+10] - 1})
		try("no elements", page+10, []byte{0})
		for range 8 {
			flip(page + rng.IntN(80))
			flip(page + rng.IntN(testPageSize))
		}
	}
	// Every page in place of the last child of each branch: some are older copies of it.
	for page := 0; page < len(good); page += testPageSize {
		if count := int(good[page+10]); good[page+8] == 1 && count > 0 {
			for other := range len(good) / testPageSize {
				try("another child", page+16*count+8, []byte{byte(other)})
			}
		}
	}
	for size := len(good) - sectorSize; size >= 0; size -= sectorSize {
		check(file.Truncate(int64(size)))
		if got, err := readAll(t, name); err == nil && len(got) != len(want) {
			t.Errorf("%d bytes: %d rows of %d, and no error", size, len(got), len(want))
		}
	}
	t.Logf("seed %d: %d pages, %d rows, %d damaged files refused", seed, len(good)/testPageSize, len(want), refused)
}

func TestAHistoryThatEtcdCannotHaveWrittenIsRefused(t *testing.T) {
	put := func(key string, created, revision, version, lease int64) []byte {
		return must(proto.Marshal(&etcdpb.KeyValue{Key: []byte(key), CreateRevision: created, ModRevision: revision, Version: version, Lease: lease}))
	}
	for _, tc := range []struct {
		name, record []byte
		want         string
	}{
		{recordName(3, 0), put("a", 2, 3, 2, 0), ""},
		{recordName(4, 0), put("a", 2, 4, 2, 0), "records are missing"},
		{recordName(2, 2), put("b", 2, 2, 1, 0), "records are missing"},
		{recordName(3, 0), put("a", 2, 3, 3, 0), "history of key"},
		{recordName(3, 0), put("a", 3, 3, 1, 0), "history of key"},
		{recordName(3, 0), put("b", 2, 3, 2, 0), "the previous record of a key"},
		{append(recordName(3, 0), 't'), put("b", 0, 0, 0, 0), "the previous record of a key"},
		{recordName(3, 0), put("b", 3, 3, 1, 9), "lease 9"},
		{recordName(3, 0), append(put("b", 3, 3, 1, 0), 7<<3|2, 1, 'v'), "cannot be read"},
	} {
		name := fileOf(t, nil)
		change(name, func(keys, _, _ *bbolt.Bucket) {
			check(keys.Put(recordName(2, 0), put("a", 2, 2, 1, 0)))
			check(keys.Put(tc.name, tc.record))
		})
		if _, err := readAll(t, name); (err == nil) != (tc.want == "") || !strings.Contains(fmt.Sprint(err), tc.want) {
			t.Errorf("%x: %v, want %q", tc.record, err, tc.want)
		}
	}
}

// `etcdutl snapshot restore --bump-revision N --mark-compacted` leaves a gap, and a record without content behind it.
func TestABumpedRevisionIsNoDamage(t *testing.T) {
	name := memberFile(t, rand.New(rand.NewPCG(3, 4)))
	want := must(readAll(t, name))
	change(name, func(keys, meta, _ *bbolt.Bucket) {
		check(keys.Put(recordName(1e6, 0), nil))
		check(meta.Put([]byte("scheduledCompactRev"), recordName(1e6, 0)))
	})
	if got, err := readAll(t, name); len(got) != len(want) {
		t.Errorf("%d rows of %d: %v", len(got), len(want), err)
	}
}

func TestTheFileOfARealMemberPassesAllChecks(t *testing.T) {
	server := etcdtest.Start(t)
	c := must(NewClient(Config{URLs: []string{server.URL}, Timeout: time.Minute}))
	defer c.Close()
	rng := rand.New(rand.NewPCG(5, 6))
	for round := range 6 {
		w := c.NewWriter()
		for _, i := range rng.Perm(3000)[:1000] {
			var expires time.Time
			if i%7 == 0 {
				expires = time.Now().Add(time.Hour)
			}
			check(w.Put(t.Context(), fmt.Appendf(nil, "k%04d", i), make([]byte, rng.IntN(1<<rng.IntN(15))), expires))
		}
		check(w.Flush(t.Context()))
		server.Ctl("del", "--prefix", fmt.Sprintf("k%02d", rng.IntN(30)))
		if round%2 == 1 {
			server.Ctl("compact", "--physical", fmt.Sprint(must(c.At(t.Context(), nil, 0)).Revision()-int64(round-1)))
		}
		if round == 3 {
			server.Ctl("defrag")
		}
		saved := filepath.Join(t.TempDir(), "saved")
		server.Ctl("snapshot", "save", saved) // which commits what is pending
		got, err := readAll(t, fileOf(t, must(os.ReadFile(filepath.Join(server.Dir, "member/snap/db")))))
		if want := len(rowsOf(t, must(c.At(t.Context(), nil, 0)), nil)); len(got) != want || len(must(readAll(t, saved))) != want {
			t.Fatalf("round %d: %d rows of %d: %v", round, len(got), want, err)
		}
	}
}
