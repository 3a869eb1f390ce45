package node

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/node/internal/kv/serve"
)

func sumOfPools(total int64) (sum int64) {
	u := divideMemory(total, 0)
	for _, p := range u.pools() {
		sum += *p.size
	}
	return sum
}

func TestPoolsTakeAtMostTheirShareOfTheMemory(t *testing.T) {
	for total := int64(256 * mib); total <= 1<<40; total += total / 8 {
		if sum := sumOfPools(total); sum > total*maxPoolPercent/100 {
			t.Errorf("the pools have %d of %d MiB, which is more than %d %%", sum/mib, total/mib, maxPoolPercent)
		}
	}
}

func TestThePageOnMemoryListsThePools(t *testing.T) {
	const page = "../docs/design/storage.md"
	var table strings.Builder
	table.WriteString("| Pool | Share of M | Least | Most | M = 256 MiB | M = 2 GiB | M = 16 GiB |\n| --- | --: | --: | --: | --: | --: | --: |\n")
	sizes := func(of func(total int64) int64) string {
		return fmt.Sprintf("%d | %d | %d", of(256*mib)/mib, of(2<<30)/mib, of(16<<30)/mib)
	}
	var sum pool
	for _, p := range new(poolSizes).pools() {
		fmt.Fprintf(&table, "| %s | %d/256 | %d | %d | %s |\n", p.holds, p.share, p.least, p.most, sizes(p.bytesOf))
		sum.share, sum.least, sum.most = sum.share+p.share, sum.least+p.least, sum.most+p.most
	}
	fmt.Fprintf(&table, "| **Sum** | %d/256 | %d | %d | %s |\n", sum.share, sum.least, sum.most, sizes(sumOfPools))
	have, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	want := regexp.MustCompile(`\| Pool \| Share of M (.+\n)+`).ReplaceAllLiteralString(string(have), table.String())
	if *update {
		err = os.WriteFile(page, []byte(want), 0o644)
	}
	if err != nil || !*update && !strings.Contains(string(have), table.String()) {
		t.Errorf("%s is stale (%v): run `go test ./node -run Pools -update`", page, err)
	}
}

func TestLimitsFollowTheMemory(t *testing.T) {
	for _, total := range []int64{64 * mib, 256 * mib, 512 * mib, 2048 * mib} {
		u := divideMemory(total, total/32)
		sum := u.messages + u.responses + 2*u.snapshots + 2*int64(u.peer) + u.store.StoreInbox + u.store.StoreQueue +
			u.store.StoreUncommitted + u.store.StoreApply
		if total >= 256*mib && sum > total*3/4 || int64(u.pass) > max(total/64, mib) {
			t.Errorf("%d MiB: up to %d MiB in flight, %+v", total/mib, sum/mib, u)
		}
	}
	if large := divideMemory(24<<30, 0); large.store.StoreQueue != 256<<20 || large.peer != 64<<20 || large.pass != 8<<20 ||
		large.window != rpc.StreamWindow || large.firstKeys != serve.FirstKeys || divideMemory(0, 0).store != large.store {
		t.Errorf("with 24 GiB: %+v", large)
	}
}

func TestTheStreamsOfRaftSnapshotsFollowCPUsAndMemory(t *testing.T) {
	for _, c := range []struct {
		cpus   int
		memory int64
		want   int
	}{{1, 64 << 20, 2}, {2, 128 << 30, 2}, {32, 256 << 20, 2}, {32, 4 << 30, 4}, {32, 16 << 30, 16}, {256, 1 << 40, 16}} {
		u := divideMemory(c.memory, 0)
		if got := u.snapshotStreams(c.cpus); got != c.want {
			t.Errorf("%+v: got %d", c, got)
		}
	}
}
