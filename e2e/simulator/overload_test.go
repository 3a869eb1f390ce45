package simulator

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/shardd/shardd/client"
)

const (
	// floodKey is beside busyKey.
	floodKey = "0-flood"
	// A flood has floodWrites of floodBytes each, one after each floodPause. That is more than a node with a slow disk accepts.
	floodWrites = 60
	floodBytes  = 12 << 10
	floodPause  = 15 * time.Millisecond
)

// flood writes to one shard in an open loop, with both priorities and with short and long deadlines. Each write also adds its own
// byte to a row, which therefore shows whether a rejected write has happened, or an acknowledged one has not. After each
// acknowledged write, a scan with the same priority must see it.
func (in *incident) flood() {
	db, log := in.storm.registers.DBs[0].All(), fmt.Appendf(nil, "%s/%d", floodKey, in.dice.Uint64())
	outcomes := make([]error, floodWrites)
	var writes sync.WaitGroup
	for i := range outcomes {
		ctx, cancel := context.WithTimeout(context.Background(), pick(in.dice, 100*time.Millisecond, time.Second, 5*time.Second))
		if in.dice.oneIn(3) {
			ctx = client.LowPriority(ctx)
		}
		writes.Go(func() {
			defer cancel()
			_, outcomes[i] = db.Batch(ctx, client.NewBatch().Put([]byte(floodKey), make([]byte, floodBytes)).Append(log, []byte{byte(i)}))
			if outcomes[i] != nil {
				return
			}
			for row, err := range in.storm.registers.DBs[0].Prefix([]byte(floodKey)).Scan(ctx) {
				if err == nil && bytes.Equal(row.Key, log) && !bytes.Contains(row.Value, []byte{byte(i)}) {
					in.timeline.Errorf("a scan after write %d of a flood does not show that write", i)
				}
			}
		})
		time.Sleep(floodPause)
	}
	writes.Wait()

	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	row, err := db.Get(ctx, log)
	if err != nil && !errors.Is(err, client.ErrNotFound) {
		return // other faults keep the shard down
	}
	rejected := 0
	for i, err := range outcomes {
		n := bytes.Count(row.Bytes, []byte{byte(i)})
		if n > 1 || err == nil && n == 0 || err != nil && !errors.Is(err, client.ErrAmbiguous) && n > 0 {
			in.timeline.Errorf("write %d of a flood has happened %d times, and its error was: %v", i, n, err)
		}
		if errors.Is(err, client.ErrOverloaded) {
			rejected++
		}
	}
	in.timeline.Logf("%d of the %d writes of a flood were rejected as overload", rejected, floodWrites)
}
