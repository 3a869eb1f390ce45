package figures

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/testutil"
)

// The lag of a feed of all keys, and how fast it catches up. Three nodes with default settings have their archive in a folder.
func TestFiguresOfChanges(t *testing.T) {
	begin(t)
	f := archiveFigures{T: t, dir: t.TempDir()}
	r := startPutCluster(t, sized(4, 16), func(n *harness.Node) {
		n.Args = append(n.Args, "--backup-dir", f.dir)
		if !fullSize() {
			n.Args = append(n.Args, "--archive-interval", "1s")
		}
	})
	f.startArchive(r, archiveURL)
	r.measureCapacity()
	turn, clients := sized(100*time.Millisecond, 16*time.Second), sized(4, 256)

	var lag time.Duration
	r.loaded(func() { lag = f.worstLag(r, turn) })
	f.want(lag <= 10*time.Second, "at half the capacity, the worst lag is %.1f s; the target is at most 10 s", lag.Seconds())
	r.saturated(clients, func() { lag = f.worstLag(r, turn) })
	f.want(lag <= 10*time.Second, "at full load, the worst lag is %.1f s; the target is at most 10 s", lag.Seconds())

	from, before := time.Now(), r.puts.Load()
	r.saturated(clients, func() { time.Sleep(turn) })
	to := time.Now()
	written := float64(r.puts.Load()-before) / to.Sub(from).Seconds()
	f.awaitPoint(r)
	read := f.catchUpRate(r, from, to)
	f.want(read >= 2*written, "a consumer catches up with %.0f changes a second, %.1f times the %.0f of full load; the target is at least 2",
		read, read/written, written)
	r.saturated(clients, func() { read = f.catchUpRate(r, from, to) })
	f.want(read >= 2*written, "while that load goes on, it reads %.0f a second, or %.1f times as many; the target is at least 2", read, read/written)
	f.wantNoImages(r)
}

// worstLag puts the time into a key for a while. It returns the longest time from the start of such a put to the mark that covers it.
func (f archiveFigures) worstLag(r *putCluster, turn time.Duration) (worst time.Duration) {
	const clockKey = "clock"
	ctx, stop := context.WithCancel(f.Context())
	var clock sync.WaitGroup
	defer clock.Wait()
	defer stop()
	began := time.Now()
	clock.Go(func() {
		for ctxutil.Sleep(ctx, 20*time.Millisecond) {
			if _, err := r.all.Put(f.Context(), []byte(clockKey), fmt.Append(nil, time.Now().UnixMicro())); err != nil {
				f.Error(err)
			}
		}
	})
	var oldest time.Time // of the puts since the last mark
	for change, err := range r.all.Changes(ctx, client.AfterTime(began)) {
		testutil.Must(f, err)
		switch {
		case string(change.Key) == clockKey && oldest.IsZero():
			if at := time.UnixMicro(testutil.Result(strconv.ParseInt(string(change.Value), 10, 64))(f)); at.After(began) {
				oldest = at
			}
		case change.Kind == client.EventMark && !oldest.IsZero():
			worst, oldest = max(worst, time.Since(oldest)), time.Time{}
			if change.Time.Sub(began) >= turn {
				return worst
			}
		}
	}
	return worst
}

// catchUpRate reads the changes between two past times, and returns how many have come in a second.
func (f archiveFigures) catchUpRate(r *putCluster, from, to time.Time) float64 {
	began, puts := time.Now(), 0
	for change, err := range r.all.Changes(f.Context(), client.AfterTime(from)) {
		testutil.Must(f, err)
		if change.Kind == client.EventPut {
			puts++
		}
		if change.Time.After(to) {
			break
		}
	}
	if puts == 0 {
		f.Error("the feed has no puts")
	}
	return float64(puts) / time.Since(began).Seconds()
}
