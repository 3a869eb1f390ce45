package tail

import (
	"errors"
	"testing"
)

// fill reserves writes of one size until an account refuses them, and returns their bytes.
func fill(a *Account, e Effect, size int64) (bytes int64) {
	for a.Reserve(e, size) {
		bytes += size
	}
	return bytes
}

func mustInherit(t *testing.T, m *Memory, bytes int64) *Account {
	t.Helper()
	a, err := m.inherit(bytes)
	if err != nil {
		t.Fatal(err)
	}
	return a
}

func TestAnyNumberOfTailsKeepTheLimitAndLeaveTheSpareMemory(t *testing.T) {
	const limit = 8 << 20
	for _, size := range []int64{500, 1_400_000, 3_800_000} {
		m := NewMemory(limit)
		var accounts []*Account
		for range 1000 {
			a := mustInherit(t, m, 0)
			a.Settle(fill(a, Growth, size))
			accounts = append(accounts, a)
		}
		if used := m.Used(); used > limit || used < limit/3 {
			t.Errorf("writes of %d bytes take %d", size, used)
		}
		for i, a := range accounts {
			if !a.Reserve(Relief, 1000) {
				t.Fatalf("after writes of %d bytes, tail %d has no room for relief", size, i)
			}
		}
		for _, a := range accounts {
			fill(a, Relief, size)
		}
		if m.Used() > m.Limit() {
			t.Errorf("with relief of %d bytes, the tails take %d", size, m.Used())
		}
		for _, a := range accounts {
			a.Settle(0)
		}
		if m.Used() != 0 {
			t.Errorf("empty tails take %d bytes", m.Used())
		}
	}
}

func TestAStuckTailLeavesRoomToOthersAndGainsNoneByANewTerm(t *testing.T) {
	m := NewMemory(32 << 20)
	stuck := mustInherit(t, m, 0)
	grown, relieved := fill(stuck, Growth, 1<<10), fill(stuck, Relief, 1<<10)
	if grown != 16<<20 || relieved != 4<<20 {
		t.Errorf("the first tail takes %d and %d bytes", grown, relieved)
	}
	stuck.Settle(0)
	if mustInherit(t, m, grown+relieved).Fits(Relief, 1) {
		t.Error("a new term has room again")
	}
	other := mustInherit(t, m, 0)
	if grown, relieved := fill(other, Growth, 1<<10), fill(other, Relief, 1<<10); grown != 8<<20 || relieved != 2<<20 {
		t.Errorf("the second tail takes %d and %d bytes", grown, relieved)
	}
}

func TestOnlyOneInheritedTailExceedsTheLimit(t *testing.T) {
	m := NewMemory(8 << 20)
	large := mustInherit(t, m, 32<<20)
	mustInherit(t, m, 0)
	if _, err := m.inherit(1); !errors.Is(err, errNoRoom) {
		t.Errorf("a second tail is inherited with %v", err)
	}
	large.Settle(1 << 20)
	mustInherit(t, m, 1)
}
