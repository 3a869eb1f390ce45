package simulator

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"runtime"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/node"
)

const (
	fullRows, fullValueBytes           = 150, 40 << 10
	fullLow, fullCritical, fullReserve = 1 << 20, 256 << 10, 4 << 20
)

// fullNode is a cluster of one node, so that no other node can do its work.
type fullNode struct {
	*cluster
	node  *member
	dice  dice
	db    *client.DB
	noise *rand.ChaCha8
	want  map[string][]byte // nil for a deleted row
}

// TestAFullNodeIsFreedByTheManualsSteps fills a disk in each way, and takes each step of docs/howto/disk-space.md that is meant for it.
// The node must serve gets meanwhile, and accept puts afterwards.
func TestAFullNodeIsFreedByTheManualsSteps(t *testing.T) {
	if testing.Short() {
		t.Skip("simulates a whole cluster; not with -short")
	}
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	for name, steps := range map[string][]func(*fullNode){
		"rows fill it, and are deleted":          {(*fullNode).fillWithRows, (*fullNode).deleteRows},
		"rows fill it, and it is enlarged":       {(*fullNode).fillWithRows, (*fullNode).enlarge},
		"a program fills it, and leaves":         {(*fullNode).fillFromOutside, (*fullNode).enlarge},
		"a program fills it, and rows make room": {(*fullNode).fillFromOutside, (*fullNode).deleteRows, (*fullNode).stopAndStart},
		"both fill it, and the node loses power": {(*fullNode).fillWithRows, (*fullNode).fillFromOutside, (*fullNode).losePower, (*fullNode).deleteRows},
	} {
		t.Run(name, func(t *testing.T) {
			runReplayably(t, func(t *testing.T) {
				seed := seeds.One(t)
				f := startFullNode(t, seed)
				for _, step := range steps {
					step(f)
				}
				f.await("puts are accepted again", reclaimedWhenLowWithin, func(ctx context.Context) error { return f.put(ctx, "last") })
				f.checkRows()
				f.ended(f.node, f.node.Stop())
			})
		})
	}
}

func startFullNode(t *testing.T, seed int64) *fullNode {
	sc := &scenario{nodes: 1, maxNodes: 1, syncTime: time.Millisecond, settings: node.Settings{
		MemTableBytes: 256 << 10, CacheBytes: 4 << 20, ReserveBytes: fullReserve, LowSpaceBytes: fullLow, CriticalSpaceBytes: fullCritical,
		LogFloorBytes: 64 << 10, LogSpareBytes: 64 << 10,
	}}
	c := startCluster(t, seed, sc, &timeline{T: t}, slog.New(slog.DiscardHandler), newBackupStorage(t, seed))
	f := &fullNode{
		cluster: c, node: c.all()[0], dice: newDice(uint64(seed)), db: c.openClient("client"),
		noise: rand.NewChaCha8([32]byte{}), want: map[string][]byte{},
	}
	for _, row := range f.dice.Perm(fullRows) {
		f.await("a row is written", servedWithin, func(ctx context.Context) error { return f.put(ctx, fmt.Sprintf("%03d", row)) })
	}
	time.Sleep(time.Duration(f.dice.Uint64N(uint64(30 * time.Second)))) // the Raft log may or may not have become short
	return f
}

func (f *fullNode) put(ctx context.Context, key string) error {
	value := make([]byte, fullValueBytes)
	_, _ = f.noise.Read(value) // never fails
	_, err := f.db.All().Put(ctx, []byte(key), value)
	if err == nil {
		f.want[key] = value
	}
	return err
}

func (f *fullNode) checkRows() {
	for key, value := range f.want {
		row, err := f.db.All().Get(f.t.Context(), []byte(key))
		if value == nil && errors.Is(err, client.ErrNotFound) {
			continue
		}
		if err != nil || !bytes.Equal(row.Bytes, value) {
			f.t.Fatalf("row %s has the wrong value: %v", key, err)
		}
	}
}

// putUntilRefused writes new rows until the node says that its disk is full.
func (f *fullNode) putUntilRefused() {
	var err error
	for i := 0; err == nil && i < 10*fullRows; i++ {
		err = f.put(f.t.Context(), fmt.Sprintf("%03d/%d", f.dice.IntN(fullRows), len(f.want)))
	}
	if !errors.Is(err, client.ErrDiskFull) {
		f.t.Fatalf("a put on a full disk: %v", err)
	}
	f.checkRows()
}

func (f *fullNode) fillWithRows() {
	f.node.Disk().LimitSpace(dataDir, 2*fullLow+f.dice.Uint64N(fullLow))
	f.putUntilRefused()
}

// fillFromOutside takes the last byte, and for a while also what the node frees.
func (f *fullNode) fillFromOutside() {
	for range 1 + f.dice.IntN(3) {
		f.node.Disk().LimitSpace(dataDir, 0)
		time.Sleep(5 * time.Second)
		f.checkRows()
	}
}

func (f *fullNode) enlarge() { f.node.Disk().LimitSpace(dataDir, 2*fullLow) }

func (f *fullNode) deleteRows() {
	for key := range f.want {
		if key[2] != '0' {
			f.await("a row is deleted", servedWithin, func(ctx context.Context) error { return f.db.All().Delete(ctx, []byte(key)) })
			f.want[key] = nil
		}
	}
}

func (f *fullNode) stopAndStart() {
	f.ended(f.node, f.node.Stop())
	f.must("start", f.launch(f.node))
}

// losePower keeps what was not synced. The disk in memory never writes anything back by itself, so it would lose the reserve, and the
// other program would get its space.
func (f *fullNode) losePower() {
	f.ended(f.node, f.node.Crash(100, 0))
	f.node.Disk().LimitSpace(dataDir, 0)
	f.must("start", f.launch(f.node))
}
