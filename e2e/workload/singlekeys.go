package workload

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/history"
)

// singleKeys runs the writes that modify one key in place, which do harm if they happen twice. It also reads with a bound on
// staleness.
type singleKeys struct {
	counter, journal []byte

	mu      sync.Mutex
	begun   int64                   // additions that may have happened
	sums    map[int64]time.Duration // when each sum was returned
	written map[int64]uint64        // the version of each sum that was returned
	entries map[string]history.Outcome
}

// SingleKeys returns the keys that a round of Transactions modifies in place.
func SingleKeys(round int) [][]byte {
	return [][]byte{fmt.Append(nil, "c-single/counter/", round), fmt.Append(nil, "s-single/journal/", round)}
}

func singleKeyWorkload(round int, watches, staleReads bool) clientSet {
	keys := SingleKeys(round)
	s := &singleKeys{counter: keys[0], journal: keys[1], sums: map[int64]time.Duration{}, entries: map[string]history.Outcome{},
		written: map[int64]uint64{}}
	w := clientSet{
		name: "single keys", interval: 570 * time.Millisecond, clients: []func(*txnClient){s.add, s.add, s.append, s.audit},
		work: []string{"single keys: add", "single keys: append", "single keys: touch", "single keys: get"},
	}
	if watches {
		w.clients = append(w.clients, s.readAndWatch)
	}
	if staleReads {
		w.clients, w.work = append(w.clients, s.readStale), append(w.work, "single keys: stale get")
	}
	return w
}

// least returns the highest sum that was returned before a time.
func (s *singleKeys) least(before time.Duration) (least int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for sum, at := range s.sums {
		if at < before {
			least = max(least, sum)
		}
	}
	return least
}

func (s *singleKeys) countBegun(n int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.begun += n
}

func (s *singleKeys) add(c *txnClient) {
	least := s.least(c.load.now())
	s.countBegun(1)
	if c.write("single keys: add", func(ctx context.Context) error {
		sum, version, err := s.addOne(ctx, c)
		if err != nil {
			return err
		}
		s.mu.Lock()
		defer s.mu.Unlock()
		if _, twice := s.sums[sum]; twice || sum <= least || sum > s.begun {
			return fmt.Errorf("an addition returns %d, want a new sum from %d to %d", sum, least+1, s.begun)
		}
		s.sums[sum], s.written[sum] = c.load.now(), version
		return nil
	}) == history.Aborted {
		s.countBegun(-1)
	}
}

// addOne adds 1 to the counter, alone or in a transaction.
func (s *singleKeys) addOne(ctx context.Context, c *txnClient) (sum int64, version uint64, err error) {
	alone := c.turn%4 != 0
	if alone {
		sum, err = c.db.All().Add(ctx, s.counter, 1, client.ReturnVersion(&version))
	} else {
		err = c.db.Update(ctx, func(tx *client.Txn) error {
			if err := tx.Add(s.counter, 1, client.ReturnVersion(&version)); err != nil {
				return err
			}
			v, err := tx.Get(s.counter)
			sum, _ = strconv.ParseInt(string(v.Bytes), 10, 64)
			return err
		})
	}
	out, err := c.resolve(err)
	if out.Applied {
		if version = out.Version; alone {
			sum = out.Number
		}
	}
	return sum, version, err
}

// readAndWatch watches the counter from the version that it has read. Until its first mark, the watch must deliver each later sum.
func (s *singleKeys) readAndWatch(c *txnClient) {
	c.read("single keys: read and watch", func(ctx context.Context) error {
		v, err := c.db.All().Get(ctx, s.counter)
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			return err
		}
		sum, _ := strconv.ParseInt(string(v.Bytes), 10, 64) // an absent key counts as 0
		time.Sleep(c.upTo(200 * time.Millisecond))
		for ev, err := range c.db.Key(s.counter).Watch(ctx, client.FromVersion(v.Version)) {
			switch {
			case errors.Is(err, client.ErrWatchLost):
				return errDeclined
			case err != nil:
				return err
			case ev.Kind == client.EventMark:
				return s.checkDelivered(sum, ev.Cursor.Version(s.counter))
			case ev.Kind == client.EventStalled:
			case string(ev.Value) != strconv.FormatInt(sum+1, 10):
				return fmt.Errorf("a watch from version %d delivers %s %q after the sum %d", v.Version, ev.Kind, ev.Value, sum)
			default:
				sum++
			}
		}
		return nil
	})
}

// checkDelivered checks that a mark does not cover a sum above the last one that the watch has delivered.
func (s *singleKeys) checkDelivered(delivered int64, mark uint64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for sum, version := range s.written {
		if sum > delivered && version <= mark {
			return fmt.Errorf("a watch has the mark %d after the sum %d, and lacks the sum %d of version %d", mark, delivered, sum, version)
		}
	}
	return nil
}

func (s *singleKeys) append(c *txnClient) {
	if c.turn%4 == 3 { // it must leave the value as it is
		c.write("single keys: touch", func(ctx context.Context) error {
			_, err := c.db.All().Touch(ctx, s.journal, 24*time.Hour+2*c.load.ClockError)
			if errors.Is(err, client.ErrNotFound) {
				return errDeclined
			}
			return err
		})
		return
	}
	entry := strconv.Itoa(c.turn)
	record := func(o history.Outcome) {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.entries[entry] = o
	}
	record(history.Ambiguous)
	record(c.write("single keys: append", func(ctx context.Context) error {
		_, err := c.db.All().Append(ctx, s.journal, []byte(entry+" "))
		_, err = c.resolve(err)
		return err
	}))
}

func (s *singleKeys) readStale(c *txnClient) {
	bound := time.Millisecond << c.rnd.IntN(14)
	least := s.least(c.load.now() - bound)
	c.read("single keys: stale get", func(ctx context.Context) error {
		v, err := c.db.All().Get(ctx, s.counter, client.Stale(bound))
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			return err
		}
		if sum, _ := strconv.ParseInt(string(v.Bytes), 10, 64); sum < least { // an absent key counts as 0
			return fmt.Errorf("the counter is %d, but it was %d more than %s before the read", sum, least, bound)
		}
		return nil
	})
}

func (s *singleKeys) audit(c *txnClient) {
	var acked []string
	s.mu.Lock()
	for entry, outcome := range s.entries {
		if outcome == history.Committed {
			acked = append(acked, entry)
		}
	}
	s.mu.Unlock()
	c.read("single keys: get", func(ctx context.Context) error {
		v, err := c.db.All().Get(ctx, s.journal)
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			return err
		}
		return s.checkJournal(strings.Fields(string(v.Bytes)), acked)
	})
}

func (s *singleKeys) checkJournal(found, acked []string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for i, entry := range found {
		if outcome, ok := s.entries[entry]; !ok || outcome == history.Aborted || slices.Contains(found[:i], entry) {
			return fmt.Errorf("the entry %s was appended twice, or although it failed: %v", entry, found)
		}
	}
	for _, entry := range acked {
		if !slices.Contains(found, entry) {
			return fmt.Errorf("the acknowledged entry %s is lost: %v", entry, found)
		}
	}
	return nil
}
