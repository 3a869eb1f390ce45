// Package chaos has a test whose output depends on every source of chance that package replay removes.
package chaos

import (
	crand "crypto/rand"
	"crypto/sha256"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

var started = time.Now()

type object struct {
	id      int
	garbage []byte
}

func TestChaos(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		events := sha256.New()
		note := func(values ...any) {
			mu.Lock()
			defer mu.Unlock()
			runtime.Gosched()
			fmt.Fprintln(events, values...)
		}
		var made, cleaned atomic.Int64
		pool := sync.Pool{New: func() any { return made.Add(1) }}
		dir := t.TempDir()
		var wg sync.WaitGroup
		for id := range 300 {
			wg.Go(func() {
				for range 5 {
					time.Sleep(time.Millisecond)
					select {
					case <-time.After(time.Second):
						note(id, "first")
					case <-time.After(time.Second):
						note(id, "second")
					}
					pooled := pool.Get()
					note(id, pooled, rand.Int(), crand.Text(), cleaned.Load(), time.Since(started), orders(t, &cleaned))
					pool.Put(pooled)
				}
				if err := os.WriteFile(filepath.Join(dir, fmt.Sprint(id)), nil, 0o600); err != nil {
					t.Error(err)
				}
				note(id, "written")
			})
		}
		wg.Wait()
		runtime.GC()
		t.Logf("events %x, %d cleanups", events.Sum(nil), cleaned.Load())
	})
}

// orders returns the orders of some maps. It allocates enough to keep the garbage collector busy.
func orders(t *testing.T, cleaned *atomic.Int64) (ids []int) {
	const n = 20
	byPointer, byInterface, byString := map[*object]int{}, map[any]int{}, map[string]int{}
	for id := range n {
		o := &object{id, make([]byte, 8<<10)}
		runtime.AddCleanup(o, func(n int64) { cleaned.Add(n) }, 1)
		byPointer[o], byInterface[o], byString[fmt.Sprint(id)] = id, id, id
	}
	for _, id := range byString {
		ids = append(ids, id)
	}
	next, stop := iter.Pull(maps.Values(byInterface))
	defer stop()
	for id, ok := next(); ok; id, ok = next() {
		ids = append(ids, id)
	}
	for o, id := range byPointer {
		ids = append(ids, id)
		maps.DeleteFunc(byPointer, func(other *object, _ int) bool { return other.id/2 == o.id/2 })
	}
	if want := n + n + n/2; len(ids) != want {
		t.Errorf("the loops have visited %d keys, want %d", len(ids), want)
	}
	return ids
}
