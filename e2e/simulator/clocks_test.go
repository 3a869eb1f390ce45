package simulator

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/node"
)

// In a storm several clocks may be wrong at once, which excuses a row that expires early. In the seeds of clocks, only one is wrong at
// a time, ahead or behind, and its node leads every shard. Meanwhile another fault strikes. No row may expire early.

const (
	firstClocksSeed = 1001
	clocksSeedStep  = 10
)

func isClocks(seed int64) bool {
	return seed >= firstClocksSeed && seed%clocksSeedStep == firstClocksSeed%clocksSeedStep
}

func newClocksScenario(d dice) *scenario {
	s := &scenario{
		nodes: pick(d, 3, 3, 4), syncTime: time.Millisecond, latency: pick(d, 0, time.Millisecond, 20*time.Millisecond),
		clockError: pick(d, 20*time.Second, 2*time.Hour, 400*24*time.Hour), splits: [][]byte{[]byte("b")},
		settings: node.Settings{Workers: 1, ApplyWorkers: 1, CacheBytes: 1 << 20, MemTableBytes: 1 << 20, ReserveBytes: -1, NoLeases: d.oneIn(8)},
	}
	names := []string{"power loss", "power loss of all nodes", "kill", "partition", "one-way cut", "leader transfer"}
	s.faults = slices.DeleteFunc(allFaults(), func(f fault) bool { return !slices.Contains(names, f.name) })
	return s
}

// timedRows writes rows with a TTL, and checks that each exists until its end. It is not safe for concurrent use.
type timedRows struct {
	*cluster
	dice    dice
	db      *client.DB
	written int
	rows    []timedRow // whose writes were acknowledged, and that nobody has seen expire
	counts  map[string]int
}

type timedRow struct {
	key []byte
	end time.Time // the earliest time at which it may be gone
}

// write puts a row into one shard, or a row into each of two.
func (l *timedRows) write(ctx context.Context) {
	l.written++
	ttl, batch := l.dice.between(time.Second, 30*time.Second), client.NewBatch()
	var rows []timedRow
	for _, prefix := range pick(l.dice, "a", "b", "ab") {
		row := timedRow{fmt.Appendf(nil, "%c%d", prefix, l.written), time.Now().Add(ttl - clock.Precision)}
		batch.PutWith(row.key, nil, client.TTL(ttl))
		rows = append(rows, row)
	}
	_, err := l.db.All().Batch(ctx, batch)
	if err == nil {
		l.rows = append(l.rows, rows...)
		l.counts["clocks: put"]++
	}
}

// check looks for a row in one of the ways that can expire it, and forgets the row if it is gone.
func (l *timedRows) check(ctx context.Context, i int) {
	row := l.rows[i]
	var err error
	switch l.dice.IntN(3) {
	case 0:
		_, err = l.db.All().Get(ctx, row.key)
	case 1:
		_, err = l.db.All().Get(ctx, row.key, client.AtFollower())
	default:
		_, err = l.db.All().Batch(ctx, client.NewBatch().IfPresent(row.key))
	}
	if err == nil {
		l.counts["clocks: row is there"]++
	}
	if !errors.Is(err, client.ErrNotFound) && !errors.Is(err, client.ErrConflict) {
		return
	}
	if early := time.Until(row.end); early > 0 {
		l.timeline.Errorf("%s has expired %s early", row.key, early)
	}
	l.counts["clocks: row has expired"]++
	l.rows = slices.Delete(l.rows, i, i+1)
}

func (l *timedRows) step() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	l.write(ctx)
	for i := 0; i < 4 && len(l.rows) > 0; i++ {
		l.check(ctx, l.dice.IntN(len(l.rows)))
	}
}

// leadAllShards makes a node the leader of each shard of which it has a replica, as far as that succeeds at once.
func (s *storm) leadAllShards(m *member) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	for _, shard := range s.knownShards() {
		_, _ = s.cluster.admin.TransferLeader(ctx, shard.GetShardId(), m.id.Load())
	}
}

// simulateClocks runs a seed. It must be called in virtual time.
func simulateClocks(t *testing.T, seed int64, nodeLog *slog.Logger) result {
	began, d, tl := time.Now(), newDice(uint64(seed)), &timeline{T: t}
	s := newClocksScenario(d)
	tl.Logf("seed %d\n%s", seed, s)
	c := startCluster(t, seed, s, tl, nodeLog, backupStorage{})
	c.repair()
	load := &timedRows{cluster: c, dice: d.fork(), db: c.openClient("client1"), counts: map[string]int{}}
	stop := every(d.fork(), 300*time.Millisecond, load.step)

	storm, stormBegan, faults := &storm{cluster: c, rhythm: newRhythm(d.fork(), nil)}, time.Now(), map[string]int{}
	offset := pick[time.Duration](d, -1, 1) * s.clockError
	for _, f := range shuffled(d, s.faults) {
		time.Sleep(3 * time.Second)
		storm.begin()
		wrong := pick(d, c.all()...)
		offset = -offset
		tl.Logf("the clock of %s jumps to an error of %s", wrong, offset)
		wrong.Clock.SetOffset(offset)
		storm.leadAllShards(wrong)
		time.Sleep(2 * time.Second)

		in := &incident{cluster: c, storm: storm, dice: d.fork(), lasts: d.between(500*time.Millisecond, 6*time.Second)}
		if f.run(in) {
			faults[f.name]++
		}
		c.release(in.victims...)
		storm.leadAllShards(wrong)
		time.Sleep(2 * time.Second)
		tl.Logf("the clock of %s is right again", wrong)
		wrong.Clock.SetOffset(0)
	}
	r := result{StormTime: time.Since(stormBegan), Faults: faults, Operations: load.counts}
	stop()
	c.must("clocks", nil)
	if n := load.counts["clocks: row has expired"]; n < 20 {
		tl.Errorf("only %d rows have expired", n)
	}
	c.checkStores()
	r.ClusterTime = time.Since(began)
	return r
}
