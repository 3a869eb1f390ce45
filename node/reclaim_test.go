package node

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"path"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

const bulkRows, bulkValue = 60, 8 << 10

// bulkRow returns a row with a value that does not compress. The rows alternate between the two shards of initAll.
func bulkRow(i int) (key, value []byte) {
	value = make([]byte, bulkValue)
	_, _ = rand.NewChaCha8([32]byte{byte(i)}).Read(value) // never fails
	if i%2 == 0 {
		return fmt.Appendf(nil, "a%03d", i), value
	}
	return fmt.Appendf(nil, "z%03d", i), value
}

// putBulk writes the rows, and has every node bring them into files.
func putBulk(t *testing.T, ps []*proc) {
	t.Helper()
	for i := range bulkRows {
		key, value := bulkRow(i)
		if _, err := ps[0].kv().Put(testContext(t), &pb.PutRequest{Key: key, Value: value}); err != nil {
			t.Fatal(err)
		}
	}
	time.Sleep(time.Second)
	for _, p := range ps {
		p.n.eng.StartReclaim()
	}
	time.Sleep(time.Second)
}

func TestTheSizesOfIdleShardsFollowDeletes(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	inVirtualTime(t, func(t *testing.T) {
		ps := startSettled(t, 1, 2)
		putBulk(t, ps)
		size := func() (sum uint64) {
			for _, s := range ps[0].member().store.Summaries()[1:] {
				sum += s.SizeBytes
			}
			return sum
		}
		time.Sleep(time.Minute)
		before := size()
		for i := bulkRows / 10; i < bulkRows; i++ {
			key, _ := bulkRow(i)
			if _, err := ps[0].kv().Delete(testContext(t), &pb.DeleteRequest{Key: key}); err != nil {
				t.Fatal(err)
			}
		}
		// The shards are measured 10 s after the deletes, and next after 30 s. The garbage goes between the two.
		time.Sleep(20 * time.Second)
		if after := size(); before < bulkRows*bulkValue/2 || after > before/5 {
			t.Errorf("the shards had %d bytes, and have %d after nine tenths were deleted", before, after)
		}
	})
}

func TestADamagedValueCostsOneReplicaAndHealsWithoutAnOperator(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	inVirtualTime(t, func(t *testing.T) {
		var ps []*proc
		for i := range 3 {
			p := newProc(t, fmt.Sprint("p", i))
			p.tune = func(c *Config) { c.Settings.NoBalance, c.Settings.MemTableBytes = false, 4<<20 }
			ps = append(ps, p.start())
		}
		initAll(t, ps[0], ps, 2)
		settled(t, ps[0], 2)
		putBulk(t, ps)
		sick := ps[2]
		if err := sick.term(); err != nil {
			t.Fatal(err)
		}
		files, err := sick.Disk().Files("data")
		if err != nil {
			t.Fatal(err)
		}
		_, value := bulkRow(10)
		for name := range files {
			if !strings.HasSuffix(name, ".blob") {
				continue
			}
			if err := sick.Disk().EditFile(path.Join("data", name), func(b []byte) []byte {
				if at := bytes.Index(b, value[100:120]); at >= 0 {
					b[at] ^= 1
				}
				return b
			}); err != nil {
				t.Fatal(err)
			}
		}
		sick.start()

		// Nobody reads the row: the scrub finds it.
		most, named := 0, false
		for end := time.Now().Add(5 * time.Minute); sick.n.eng.RepairedFiles() == 0 || !sick.n.damageCheck().OK; time.Sleep(50 * time.Millisecond) {
			if time.Now().After(end) {
				t.Fatalf("not repaired: %v", sick.n.damageCheck())
			}
			if m := sick.n.member.Load(); m != nil {
				most = max(most, m.store.Census().Faulted)
			}
			named = named || strings.Contains(sick.n.damageCheck().Detail, ".blob")
		}
		if most != 1 || !named {
			t.Errorf("%d replicas have stopped, want 1; health has named the file: %t", most, named)
		}
		settled(t, ps[0], 2)
		eventually(t, "the replica is back with its rows", func(context.Context) error {
			key, want := bulkRow(10)
			if _, got, _, err := sick.n.eng.Get(base.UserKey(key), nil); err != nil || !bytes.Equal(got, want) {
				return fmt.Errorf("%d bytes: %v", len(got), err)
			}
			return nil
		})
	})
}
