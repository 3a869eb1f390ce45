package placement

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/test/seeds"
)

// nonces makes each call of joinAs that of another process.
var nonces atomic.Int64

func joinAs(t *testing.T, d *Directory, id base.StoreID, addr string) error {
	t.Helper()
	got, err := d.JoinAs(t.Context(), fmt.Appendf(nil, "nonce %d %d", id, nonces.Add(1)), Node{ID: id, Address: addr}, clusterversion.Own)
	if err == nil && got != id {
		t.Errorf("%s got %s", id, got)
	}
	return err
}

func TestNodesBringTheirNumbersInAnyOrder(t *testing.T) {
	d := NewDirectory(newMemKV(sampleBootstrap(t).Contents()...)) // n1 to n4
	for _, id := range []base.StoreID{9, 6, 5, 12, 8} {
		if err := joinAs(t, d, id, fmt.Sprintf("host-%d:1", id)); err != nil {
			t.Fatal(err)
		}
	}
	if id, err := d.Join(t.Context(), []byte("without a certificate"), Node{Address: "x:1"}, clusterversion.Own); err != nil || id != 13 {
		t.Errorf("the next one got %s, %v", id, err)
	}
	for _, id := range []base.StoreID{1, 6, 9, 13} {
		var taken *NumberError
		if err := joinAs(t, d, id, "other:1"); !errors.As(err, &taken) || taken.Next != 14 || !errors.Is(err, ErrStale) {
			t.Errorf("%s a second time: %v", id, err)
		}
	}
	if left, _, err := d.unusedNumbers(t.Context()); err != nil || fmt.Sprint(left) != "[{7 8} {10 12}]" {
		t.Errorf("unused are %v, %v", left, err)
	}
	for _, id := range []base.StoreID{0, 1 << 32} {
		if err := joinAs(t, d, id, "x:1"); !errors.Is(err, ErrInvalid) {
			t.Errorf("n%d: %v", id, err)
		}
	}
}

// A node that never reported, and comes back from the same address, is the same node. After its first report its number is
// taken for good.
func TestANumberIsKeptUntilItsNodeHasReported(t *testing.T) {
	d := NewDirectory(newMemKV(sampleBootstrap(t).Contents()...))
	for range 2 {
		if err := joinAs(t, d, 5, "five:1"); err != nil {
			t.Fatal(err)
		}
	}
	if err := joinAs(t, d, 5, "other:1"); err == nil || !strings.Contains(err.Error(), "at five:1") {
		t.Errorf("from another address: %v", err)
	}
	if err := d.RegisterNode(t.Context(), Node{ID: 5, Incarnation: 1, Address: "five:1"}); err != nil {
		t.Fatal(err)
	}
	if err := joinAs(t, d, 5, "five:1"); !errors.Is(err, ErrStale) {
		t.Errorf("after its first report: %v", err)
	}
}

func TestNoNumberIsGivenTwiceUnderRacesAndLostResponses(t *testing.T) {
	kv := newMemKV(sampleBootstrap(t).Contents()...)
	rnd := rand.New(rand.NewPCG(uint64(seeds.One(t)), 3))
	kv.chaos = rnd
	owner := map[base.StoreID]string{1: "", 2: "", 3: "", 4: ""}
	for i := range 300 {
		d, addr, nonce := NewDirectory(kv), fmt.Sprintf("host-%d:1", i), fmt.Appendf(nil, "nonce %04d", i)
		want := base.StoreID(rnd.IntN(200)) // 0: the next one
		for {
			var id base.StoreID
			var err error
			if want == 0 {
				id, err = d.Join(t.Context(), nonce, Node{Address: addr}, clusterversion.Own)
			} else {
				id, err = d.JoinAs(t.Context(), nonce, Node{ID: want, Address: addr}, clusterversion.Own)
			}
			if errors.Is(err, errUnknown) {
				continue
			}
			if err != nil && !errors.Is(err, ErrStale) {
				t.Fatal(err)
			}
			if other, ok := owner[id]; err == nil && ok {
				t.Fatalf("%s belongs to %s and %s", id, other, addr)
			}
			if err == nil {
				owner[id] = addr
			}
			break
		}
	}
	if len(owner) < 50 {
		t.Errorf("only %d numbers were given", len(owner))
	}
}

func TestFirstNodesHaveTheNumbersThatTheyBring(t *testing.T) {
	nodes := sampleNodes()
	nodes[0].ID, nodes[2].ID = 6, 1
	f, err := NewNumberedBootstrap(sampleCluster(), nodes, nil)
	if err != nil {
		t.Fatal(err)
	}
	f, err = DecodeBootstrap(f.appendTo(nil))
	if err != nil {
		t.Fatal(err)
	}
	if got := fmt.Sprint(f.Nodes[0].ID, f.Nodes[1].ID, f.Nodes[2].ID, f.Nodes[3].ID); got != "n6 n2 n1 n3" {
		t.Errorf("they are %s", got)
	}
	d := NewDirectory(newMemKV(f.Contents()...))
	for id, free := range map[base.StoreID]bool{3: false, 4: true, 6: false, 7: true} {
		if err := joinAs(t, d, id, "x:1"); (err == nil) != free {
			t.Errorf("%s joins: %v", id, err)
		}
	}
	nodes[1].ID = 1
	if _, err := NewNumberedBootstrap(sampleCluster(), nodes, nil); !errors.Is(err, ErrInvalid) ||
		!strings.Contains(err.Error(), "10.0.0.2:7001 and 10.0.0.3:7001 both have the certificate of n1") {
		t.Errorf("two nodes with one certificate: %v", err)
	}
}

func TestUnusedNumbersAreStoredAsBefore(t *testing.T) {
	const golden = "0100000002000000000000000300000000000000050000000000000007000000000000000c"
	all := []numbers{{3, 5}, {7, 12}}
	enc := appendNumbers(nil, all)
	if got := fmt.Sprintf("%x", enc); got != golden {
		t.Errorf("got  %s\nwant %s", got, golden)
	}
	if back, err := decodeNumbers(enc); err != nil || fmt.Sprint(back) != fmt.Sprint(all) {
		t.Errorf("read back as %v, %v", back, err)
	}
	for _, bad := range [][]numbers{{{0, 5}}, {{5, 5}}, {{3, 5}, {4, 9}}, {{3, 5}, {5, 9}}} {
		if _, err := decodeNumbers(appendNumbers(nil, bad)); !errors.Is(err, base.ErrCorrupt) {
			t.Errorf("%v: %v", bad, err)
		}
	}
	for i := range enc {
		if _, err := decodeNumbers(enc[:i]); err == nil {
			t.Errorf("cut to %d bytes, it is read", i)
		}
	}
}
