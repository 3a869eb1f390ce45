package budget

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/status"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

func TestACacheStaysWithinItsBytesAndKeepsWhatIsUsed(t *testing.T) {
	const size, fit = 1000 - ItemOverhead, 100
	c := NewCache[int, int](fit * 1000)
	c.Put(0, 42, size)
	for key := 1; key < 10*fit; key++ {
		c.Put(key, key, size)
		if v, ok := c.Get(0); !ok || v != 42 {
			t.Fatalf("after %d other keys, the key in use has %d, %t", key, v, ok)
		}
		if n := len(c.young) + len(c.old); n > fit {
			t.Fatalf("the cache has %d items, but only %d fit", n, fit)
		}
	}
}

func TestAKeyspaceThatTakesAllItCanLeavesMemoryForOthers(t *testing.T) {
	const limit, piece = 64 << 20, 1 << 20
	b := New(limit, limit)
	fill := func(a *Account) (held []Reservation) {
		for {
			var r Reservation
			if err := r.Take(a, piece); err != nil {
				if r.Release(); err != etcdpb.ErrTooManyRequests {
					t.Fatalf("a small request is refused with %v", err)
				}
				return held
			}
			held = append(held, r)
		}
	}
	busy, other := fill(b.NewAccount()), fill(b.NewAccount())
	if len(busy) != 48 || len(other) != 12 {
		t.Errorf("the keyspaces hold %d and %d MiB, want 48 and 12", len(busy), len(other))
	}
	watch := ForWatch()
	if err := watch.Take(busy[0].account, piece); err != nil {
		t.Errorf("the requests have taken the memory of watches: %v", err)
	}
	for _, r := range append(append(busy, other...), watch) {
		r.Release()
	}
	var huge Reservation
	if err := huge.Take(b.NewAccount(), limit); err == nil || !strings.Contains(err.Error(), "in smaller parts") {
		t.Errorf("a request that can never fit gets %v", err)
	}
	if b.Reserved() != 0 {
		t.Errorf("%d bytes are still reserved", b.Reserved())
	}
}

func TestWhetherARequestNeverFitsDoesNotDependOnItsWording(t *testing.T) {
	for err, want := range map[error]bool{
		TooLarge("etcdserver: reworded"): true, etcdpb.ErrTooManyRequests: false, etcdpb.ErrNoSpace: false, etcdpb.ErrTimeout: false,
	} {
		if here, forwarded := NeverFits(err), NeverFits(FromSequencer(status.Convert(err))); here != want || forwarded != want {
			t.Errorf("%v never fits: %t, and %t from another node", err, here, forwarded)
		}
	}
}

func TestATenantLeavesMemoryForOtherTenantsAndKeyspaces(t *testing.T) {
	b := New(64<<20, 64<<20)
	fill := func(a *Account, owner string) (mib int) {
		for r := (Reservation{Owner: owner}); r.Take(a, 1<<20) == nil; {
			mib++
		}
		return mib
	}
	shared := b.NewAccount()
	got := []int{fill(shared, "a"), fill(shared, "b"), fill(shared, "c"), fill(shared, "d"), fill(shared, "e"), fill(b.NewAccount(), "a")}
	if want := []int{48, 6, 1, 1, 0, 6}; !slices.Equal(got, want) {
		t.Errorf("five tenants and another keyspace get %v MiB, want %v", got, want)
	}
}
