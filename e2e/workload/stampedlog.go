package workload

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/history"
)

// stampedLog is a log with stamped keys, which readers follow by scanning after their last key. Nothing is ever deleted from it. So what
// each reader has seen must be a prefix of the final log, whose order must be that of real time and that of a counter in another shard.
type stampedLog struct {
	round int

	mu struct {
		sync.Mutex
		puts []logPut         // that were acknowledged
		seen map[int][]string // the keys, by reader
	}
}

type logPut struct {
	key, value     string
	call, response time.Duration
}

// countedPut begins the value of a row that was put together with that value of the counter.
const countedPut = "counter "

func (g *stampedLog) prefix() []byte     { return fmt.Appendf(nil, "log/%d/", g.round) }
func (g *stampedLog) counterKey() []byte { return fmt.Appendf(nil, "00/log/%d", g.round) }

func (g *stampedLog) workload() clientSet {
	g.mu.seen = map[int][]string{}
	return clientSet{
		name:     "index", // it shares that pace
		interval: 590 * time.Millisecond,
		clients:  []func(*txnClient){g.put, g.put, g.put, g.follow, g.follow},
		work:     []string{"log: put", "log: batch", "log: update", "log: follow"},
	}
}

// LastLogKey returns a recent stamped key at which a shard may be split, or nil.
func (l *Transactions) LastLogKey() []byte {
	g := l.log.Load()
	if g == nil {
		return nil
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if len(g.mu.puts) == 0 {
		return nil
	}
	return []byte(g.mu.puts[len(g.mu.puts)-1].key)
}

// put makes a commit over two shards, and at once a plain one, which must not overtake it. Another client sends that, because one
// client's versions rise anyway.
func (g *stampedLog) put(c *txnClient) {
	value := fmt.Sprintf("client %d, turn %d", c.id, c.turn)
	if c.turn%2 == 0 {
		g.record(c, "log: batch", func(ctx context.Context, key *[]byte) (string, error) {
			b := client.NewBatch().Put(fmt.Append(g.counterKey(), "/", c.id), nil).PutStamped(g.prefix(), []byte(value), client.ReturnKey(key))
			_, err := c.db.All().Batch(ctx, b)
			return value, err
		})
	} else {
		g.record(c, "log: update", func(ctx context.Context, key *[]byte) (counted string, err error) {
			err = c.db.Update(ctx, func(tx *client.Txn) error {
				n, err := balancesOf(tx, g.counterKey())
				if err != nil {
					return err
				}
				counted = fmt.Sprint(countedPut, n[0]+1)
				return errors.Join(setBalanceOf(tx, g.counterKey(), n[0]+1), tx.PutStamped(g.prefix(), []byte(counted), client.ReturnKey(key)))
			})
			return counted, err
		})
	}
	value += ", alone"
	other := *c
	other.db = c.load.bare
	if c.db == other.db {
		other.db = c.load.db
	}
	g.record(&other, "log: put", func(ctx context.Context, key *[]byte) (_ string, err error) {
		*key, err = other.db.All().PutStamped(ctx, g.prefix(), []byte(value))
		return value, err
	})
}

// record runs a write of one stamped key, which returns its value.
func (g *stampedLog) record(c *txnClient, op string, write func(ctx context.Context, key *[]byte) (string, error)) {
	p := logPut{call: c.load.now()}
	outcome := c.write(op, func(ctx context.Context) (err error) {
		var key []byte
		p.value, err = write(ctx, &key)
		out, err := c.resolve(err)
		if out.Applied {
			key = out.StampedKeys()[0]
		}
		p.key, p.response = string(key), c.load.now()
		return err
	})
	if outcome == history.Committed {
		g.mu.Lock()
		defer g.mu.Unlock()
		g.mu.puts = append(g.mu.puts, p)
	}
}

// follow reads the rows after the client's last key, each time in another way.
func (g *stampedLog) follow(c *txnClient) {
	g.mu.Lock()
	seen := g.mu.seen[c.id]
	g.mu.Unlock()
	start := g.prefix()
	if len(seen) > 0 {
		start = []byte(seen[len(seen)-1] + "\x00")
	}
	rest, err := c.db.Range(start, append(g.prefix(), 0xff))
	if err != nil {
		c.load.t.Errorf("log: %v", err)
		return
	}
	take := func(rows iter.Seq2[client.Row, error]) error {
		for row, err := range rows {
			if err != nil {
				return err
			}
			seen = append(seen, string(row.Key))
		}
		return nil
	}
	const op = "log: follow"
	switch way := c.turn % 8; {
	case way == 0:
		c.snapshot(op, func(r reader) error { return take(r.Scan(rest)) }, g.prefix())
	case way < 3:
		c.readOnce(op, string(g.prefix()), func(tx *client.Txn) error { return take(tx.Scan(rest)) })
	case way < 5 && !c.load.NoFollowerReads:
		c.read(op, func(ctx context.Context) error { return take(rest.Scan(ctx, client.AtFollower())) })
	case way == 5 && !c.load.NoFollowerReads:
		c.read(op, func(ctx context.Context) error { return take(rest.Scan(ctx, client.Stale(time.Second))) })
	default:
		c.read(op, func(ctx context.Context) error { return take(rest.Scan(ctx)) })
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.mu.seen[c.id] = seen
}

// judge compares the final log with what the clients have seen. They have all stopped.
func (g *stampedLog) judge(ctx context.Context, db *client.DB) error {
	var keys []string
	values, written, counted := map[string]string{}, map[string]bool{}, 0
	for row, err := range db.Prefix(g.prefix()).Scan(ctx) {
		if err != nil {
			return err
		}
		value := string(row.Value)
		if number, ok := strings.CutPrefix(value, countedPut); ok {
			if counted++; number != strconv.Itoa(counted) {
				return fmt.Errorf("log: %s has %q, want number %d", row.Key, value, counted)
			}
		}
		if written[value] || !bytes.HasPrefix(row.Key, fmt.Appendf(g.prefix(), "%020d", row.Version)) {
			return fmt.Errorf("log: %s repeats %q, or lacks its version %d", row.Key, value, row.Version)
		}
		keys, values[string(row.Key)], written[value] = append(keys, string(row.Key)), value, true
	}
	for reader, seen := range g.mu.seen {
		for i, key := range seen {
			if i == len(keys) {
				return fmt.Errorf("log: reader %d has seen %s, which is gone", reader, key)
			} else if key != keys[i] {
				return fmt.Errorf("log: reader %d has seen %s in the place of %s", reader, key, keys[i])
			}
		}
	}
	slices.SortFunc(g.mu.puts, func(a, b logPut) int { return strings.Compare(a.key, b.key) })
	var latest logPut // of those with lower keys, the one that was called last
	for _, p := range g.mu.puts {
		switch {
		case values[p.key] != p.value:
			return fmt.Errorf("log: %q was acknowledged with %q, but has %q", p.key, p.value, values[p.key])
		case p.response < latest.call:
			return fmt.Errorf("log: %s was acknowledged at %s, but the lower key %s was put at %s", p.key, p.response, latest.key, latest.call)
		case p.call > latest.call:
			latest = p
		}
	}
	return nil
}
