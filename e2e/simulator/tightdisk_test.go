package simulator

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/node"
)

// TestAClusterAgesOnTightDisks spreads rows over more blob files than the depth limit allows, on three disks that are 40, 60 and 85 %
// full. Then rows are deleted around a restart of each node. No store may fail or become critical, and the space must return.
func TestAClusterAgesOnTightDisks(t *testing.T) {
	if testing.Short() {
		t.Skip("simulates a whole cluster; not with -short")
	}
	const rows, valueBytes, flushes = 100, 40 << 10, 110
	const low, critical = 384 << 10, 128 << 10
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	runReplayably(t, func(t *testing.T) {
		seed := seeds.One(t)
		d := newDice(uint64(seed))
		sc := &scenario{nodes: 3, maxNodes: 3, syncTime: time.Millisecond, settings: node.Settings{
			MemTableBytes: 256 << 10, CacheBytes: 4 << 20, ReserveBytes: -1, LowSpaceBytes: low, CriticalSpaceBytes: critical,
			LogFloorBytes: 64 << 10, LogSpareBytes: 64 << 10,
		}}
		c := startCluster(t, seed, sc, &timeline{T: t}, slog.New(criticalDisks{t}), newBackupStorage(t, seed))
		c.repair()
		db, want, noise := c.openClient("client").All(), map[string][]byte{}, rand.NewChaCha8([32]byte{})
		put := func(key string, size int) {
			want[key] = make([]byte, size)
			_, _ = noise.Read(want[key]) // never fails
			c.await("a row is written", servedWithin, func(ctx context.Context) error {
				_, err := db.Put(ctx, []byte(key), want[key])
				return err
			})
		}
		reclaim := func() { // a pass also flushes
			for _, m := range c.all() {
				_, err := c.admin.StartReclaim(t.Context(), m.id.Load())
				c.must("reclaim", err)
			}
			time.Sleep(200 * time.Millisecond)
		}
		for _, row := range d.Perm(rows) {
			put(fmt.Sprintf("%03d", row), valueBytes)
		}
		time.Sleep(30 * time.Second) // the Raft logs become short
		reclaim()
		time.Sleep(5 * time.Second)
		for i, percent := range []uint64{40, 60, 85} {
			c.all()[i].Disk().LimitSpace(dataDir, rows*valueBytes*(100-percent)/percent)
		}
		for i := range flushes {
			put(fmt.Sprintf("010/%03d", flushes-i), 300)
			put(fmt.Sprintf("090/%03d", i), 300)
			reclaim()
		}
		for i, m := range c.all() {
			for row := i; row < rows; row += 6 {
				key := fmt.Sprintf("%03d", row)
				delete(want, key)
				c.await("a row is deleted", servedWithin, func(ctx context.Context) error { return db.Delete(ctx, []byte(key)) })
			}
			time.Sleep(20 * time.Second)
			c.ended(m, m.Stop())
			c.must("restart", c.launch(m))
			c.awaitMembers()
		}
		for _, m := range c.all() {
			c.await("the space of the rows returns on "+m.String(), reclaimedWithin, func(context.Context) error {
				return valuesFit(m, rows/2*valueBytes*3/2)
			})
		}
		put("last", valueBytes)
		for key, value := range want {
			if row, err := db.Get(t.Context(), []byte(key)); err != nil || !bytes.Equal(row.Bytes, value) {
				t.Fatalf("row %s has the wrong value: %v", key, err)
			}
		}
		for _, m := range c.all() {
			c.ended(m, m.Stop())
		}
	})
}

// valuesFit returns an error if the blob files of a node exceed limit bytes.
func valuesFit(m *member, limit int64) error {
	files, err := m.Disk().Files(dataDir)
	var values int64
	for name, size := range files {
		if strings.HasSuffix(name, ".blob") {
			values += size
		}
	}
	if values > limit {
		return fmt.Errorf("the blob files have %d bytes, want at most %d", values, limit)
	}
	return err
}

// criticalDisks is a log that fails the test when a node reports that its disk has become critical.
type criticalDisks struct{ t *testing.T }

func (h criticalDisks) Enabled(_ context.Context, l slog.Level) bool { return l >= slog.LevelWarn }
func (h criticalDisks) WithAttrs([]slog.Attr) slog.Handler           { return h }
func (h criticalDisks) WithGroup(string) slog.Handler                { return h }

func (h criticalDisks) Handle(_ context.Context, r slog.Record) error {
	for a := range r.Attrs {
		if a.Equal(slog.String("to", "critical")) {
			h.t.Errorf("%s to critical", r.Message)
		}
	}
	return nil
}
