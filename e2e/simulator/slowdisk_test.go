package simulator

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

// limitDiskSpeed makes the syncs of a node's log wait behind its new tables and blob files, until ctx ends.
func limitDiskSpeed(ctx context.Context, m *member, bytesPerSecond int64) {
	const step = 10 * time.Millisecond
	var queued time.Duration
	var before map[string]int64
	for ctxutil.Sleep(ctx, step) {
		files, err := m.Disk().Files(dataDir)
		if err != nil { // a file was just deleted
			continue
		}
		for name, size := range files {
			if strings.HasSuffix(name, ".sst") || strings.HasSuffix(name, ".blob") {
				queued += time.Duration(size-before[name]) * time.Second / time.Duration(bytesPerSecond)
			}
		}
		before, queued = files, max(queued-step, 0)
		m.Disk().DelayLogSyncs(time.Millisecond + queued)
	}
}

// TestAClusterAgesOnSlowDisks overwrites all rows several times with low priority, beside small puts. The import must yield and yet
// finish, no put may fail, and the space must return.
func TestAClusterAgesOnSlowDisks(t *testing.T) {
	if testing.Short() {
		t.Skip("simulates a whole cluster; not with -short")
	}
	const rows, valueBytes, rounds = 100, 40 << 10, 4
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	runReplayably(t, func(t *testing.T) {
		seed := seeds.One(t)
		d := newDice(uint64(seed))
		sc := &scenario{nodes: 3, maxNodes: 3, syncTime: time.Millisecond, settings: node.Settings{
			MemTableBytes: 256 << 10, CacheBytes: 4 << 20, LogFloorBytes: 64 << 10, LogSpareBytes: 64 << 10,
		}}
		c := startCluster(t, seed, sc, &timeline{T: t}, slog.New(slog.DiscardHandler), newBackupStorage(t, seed))
		c.repair()
		db, noise := c.openClient("client").All(), rand.NewChaCha8([32]byte{})
		ctx, stop := context.WithCancel(t.Context())
		var beside sync.WaitGroup
		defer beside.Wait()
		defer stop()
		for _, m := range c.all() {
			beside.Go(func() { limitDiskSpeed(ctx, m, 4<<20) })
		}
		beside.Go(func() {
			for ctxutil.Sleep(ctx, 10*time.Millisecond) {
				if _, err := db.Put(t.Context(), []byte("small"), nil); err != nil {
					t.Errorf("a small put: %v", err)
				}
			}
		})
		want := make([][valueBytes]byte, rows)
		for range rounds {
			for _, row := range d.Perm(rows) {
				_, _ = noise.Read(want[row][:]) // never fails
				_, err := db.Put(client.LowPriority(ctx), fmt.Append(nil, row), want[row][:])
				c.must("import", err)
			}
		}
		stop()
		beside.Wait()
		var yielded float64
		for _, m := range c.all() {
			m.Disk().DelayLogSyncs(sc.syncTime)
			for labels, seconds := range testutil.Series(t, m.node.Metrics(), "shardd_admission_background_yield_seconds_total") {
				if strings.Contains(labels, "low-priority-write") {
					yielded += seconds
				}
			}
		}
		if yielded < 1 {
			t.Errorf("the import has yielded for %.2f s", yielded)
		}
		for row := range want {
			if got, err := db.Get(t.Context(), fmt.Append(nil, row)); err != nil || !bytes.Equal(got.Bytes, want[row][:]) {
				t.Fatalf("row %d has the wrong value: %v", row, err)
			}
		}
		for _, m := range c.all() {
			c.await("the space of old values returns on "+m.String(), reclaimedWithin, func(context.Context) error {
				return valuesFit(m, rows*valueBytes*3/2)
			})
		}
		for _, m := range c.all() {
			c.ended(m, m.Stop())
		}
	})
}
