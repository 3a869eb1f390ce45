package workload

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/history"
	"github.com/shardd/shardd/internal/ctxutil"
)

const (
	listSlots      = 16  // lists in use at a time; two of them share a shard with each other and with the plain load
	firstListShard = 24  // of Splits(64)
	listLife       = 256 // elements that are given out before all lists are replaced, so that they stay short
	hotLists       = 6   // that the clients of one beat choose from
	listBeat       = 530 * time.Millisecond
	followerCycle  = 15 * time.Second // only its last third has follower reads, because they keep intents out
	listInfix      = "/list/"         // is in the key of each list
)

// appendLists appends unique elements to lists in every way that there is to write, reads them in every way, and records
// the history of one round for history.CheckLists.
type appendLists struct {
	round    int
	elements atomic.Int64 // the last one given out
	prefixes []string     // that come before those of the slots, in turn; may be nil

	mu struct {
		sync.Mutex
		txns []history.Txn
	}
}

func (a *appendLists) workload() clientSet {
	return clientSet{
		name:    "lists",
		beat:    listBeat,
		clients: []func(*txnClient){a.write, a.write, a.write, a.write, a.read},
		work:    []string{"lists: update", "lists: batch", "lists: swap", "lists: get", "lists: view", "lists: snapshot"},
	}
}

// RunSkews is Run for many transactions that read three lists and append to one, beside plain writers and readers. The keys of the lists
// begin with the prefixes.
func (l *Transactions) RunSkews(prefixes ...string) (finish func()) {
	ctx, clients := newClientGroup(l.t.Context(), l.t)
	a := &appendLists{prefixes: prefixes}
	l.lists = a
	for id := range 4 {
		c := &txnClient{load: l, id: id, db: l.db, rnd: rand.New(rand.NewPCG(l.seed, uint64(id)))}
		clients.Go(func() {
			for ; ctxutil.Sleep(ctx, c.upTo(100*time.Millisecond)); c.turn++ {
				keys := a.pick(c, 3)
				switch n := c.rnd.IntN(20); {
				case n == 0:
					a.read(c)
				case n < 8:
					a.swap(c, keys[0])
				default:
					a.update(c, keys, keys[:1])
				}
				a.get(c, keys[1:])
			}
		})
	}
	return func() {
		clients.stop()
		l.judge(0)
	}
}

func slotPrefix(slot int) []byte {
	return fmt.Appendf(nil, "%02d%s%d/", firstListShard+slot/2, listInfix, slot%2)
}

func listBoundaries() (keys [][]byte) {
	for slot := 0; slot < listSlots; slot += 2 {
		keys = append(keys, slotPrefix(slot)[:2], slotPrefix(slot+1))
	}
	return keys
}

func (a *appendLists) keysOf(generation int64) (keys [][]byte) {
	for slot := range listSlots {
		prefix := slotPrefix(slot)
		if a.prefixes != nil {
			prefix = append([]byte(a.prefixes[slot%len(a.prefixes)]), prefix...)
		}
		keys = append(keys, fmt.Appendf(prefix, "%d/%d", a.round, generation))
	}
	return keys
}

func (a *appendLists) allKeys() (keys [][]byte) {
	for generation := range a.elements.Load()/listLife + 1 {
		keys = append(keys, a.keysOf(generation)...)
	}
	return keys
}

// pick returns n of the lists in use. The hot ones change with each beat.
func (a *appendLists) pick(c *txnClient, n int) [][]byte {
	keys := a.keysOf(a.elements.Load() / listLife)
	swap := func(i, j int) { keys[i], keys[j] = keys[j], keys[i] }
	rand.New(rand.NewPCG(c.load.seed, uint64(c.load.now()/listBeat))).Shuffle(len(keys), swap)
	c.rnd.Shuffle(hotLists, swap)
	return keys[:n]
}

func beginTxn(c *txnClient, how string) history.Txn {
	return history.Txn{Name: fmt.Sprintf("%s of client %d", how, c.id), Call: c.load.now(), Appends: map[string]int64{}}
}

// record adds a transaction to the history. Unless it has a time of return, that is now.
func (a *appendLists) record(c *txnClient, t history.Txn, o history.Outcome) {
	if t.Outcome = o; t.Return == 0 {
		t.Return = c.load.now()
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.mu.txns = append(a.mu.txns, t)
}

// extend notes the append of a new element to a list that t has read, and returns the value to write.
func (a *appendLists) extend(t *history.Txn, key []byte) []byte {
	e := a.elements.Add(1)
	t.Appends[string(key)] = e
	value, _ := json.Marshal(append(slices.Clip(t.Reads[string(key)]), e)) // numbers never fail
	return value
}

func decodeLists(keys [][]byte, values []client.Value) (history.Lists, error) {
	lists := history.Lists{}
	for i, v := range values {
		var list []int64
		if v.Exists() {
			if err := json.Unmarshal(v.Bytes, &list); err != nil {
				return nil, fmt.Errorf("list %q is %q: %w", keys[i], v.Bytes, err)
			}
		}
		lists[string(keys[i])] = list
	}
	return lists, nil
}

func readLists(r reader, keys [][]byte) (history.Lists, error) {
	values, err := r.MultiGet(keys)
	if err != nil {
		return nil, err
	}
	return decodeLists(keys, values)
}

// write reads some lists and appends to the first of them. Those that it only reads could show a write skew.
func (a *appendLists) write(c *txnClient) {
	keys := a.pick(c, 2+c.rnd.IntN(3))
	written := keys[:1+c.rnd.IntN(len(keys))]
	switch c.turn % 4 {
	case 0:
		a.batch(c, keys, written)
	case 2:
		a.swap(c, keys[0])
	default:
		a.update(c, keys, written)
	}
	a.get(c, keys[:1]) // a batch is acknowledged before its rows are written
}

// update gives each run of its function elements of its own, so that a run that was thrown away is known if it shows.
func (a *appendLists) update(c *txnClient, keys, written [][]byte) {
	t, decline := beginTxn(c, "update"), c.rnd.IntN(20) == 0
	result := c.update("lists: update", func(tx *client.Txn) (err error) {
		if len(t.Appends) > 0 {
			a.record(c, t, history.Aborted)
			t = beginTxn(c, "repeated update")
		}
		if t.Reads, err = readLists(tx, keys); err != nil {
			return err
		}
		for _, key := range written {
			err = errors.Join(err, tx.Put(key, a.extend(&t, key)))
		}
		if err == nil && decline {
			return errDeclined
		}
		return err
	})
	a.record(c, t, result)
}

// batch counts as a read of the lists that its conditions name.
func (a *appendLists) batch(c *txnClient, keys, written [][]byte) {
	values, lists := a.get(c, keys)
	if lists == nil {
		return
	}
	t, b := beginTxn(c, "batch"), client.NewBatch()
	t.Reads = lists
	for i, v := range values {
		switch {
		case c.rnd.IntN(2) == 0:
			b.IfVersion(keys[i], v.Version)
		case v.Exists():
			b.IfValue(keys[i], v.Bytes)
		default:
			b.IfAbsent(keys[i])
		}
	}
	for _, key := range written {
		b.Put(key, a.extend(&t, key))
	}
	a.record(c, t, c.write("lists: batch", func(ctx context.Context) error {
		_, err := c.db.All().Batch(ctx, b)
		return err
	}))
}

func (a *appendLists) swap(c *txnClient, key []byte) {
	values, lists := a.get(c, [][]byte{key})
	if lists == nil {
		return
	}
	t := beginTxn(c, "swap")
	t.Reads = lists
	value := a.extend(&t, key)
	a.record(c, t, c.write("lists: swap", func(ctx context.Context) error {
		_, err := c.db.All().CompareAndSwap(ctx, key, values[0].Version, value)
		return err
	}))
}

// get reads lists by plain Gets, each of which is a transaction of its own. It returns nil if one fails.
func (a *appendLists) get(c *txnClient, keys [][]byte) ([]client.Value, history.Lists) {
	values, lists := make([]client.Value, len(keys)), history.Lists{}
	for i, key := range keys {
		how, opts := "get", []client.ReadOption(nil)
		if c.load.now()%followerCycle >= followerCycle*2/3 && c.rnd.IntN(3) > 0 {
			how, opts = "get at a follower", append(opts, client.AtFollower())
		}
		t := beginTxn(c, how)
		if !c.read("lists: get", func(ctx context.Context) (err error) {
			if values[i], err = c.db.All().Get(ctx, key, opts...); err == nil || errors.Is(err, client.ErrNotFound) {
				t.Reads, err = decodeLists(keys[i:i+1], values[i:i+1])
			}
			return err
		}) {
			return nil, nil
		}
		a.record(c, t, history.Committed)
		lists[string(key)] = t.Reads[string(key)]
	}
	return values, lists
}

// read reads some of the lists, so that a snapshot meets batches with parts outside of it.
func (a *appendLists) read(c *txnClient) {
	keys, t := a.pick(c, 2+c.rnd.IntN(listSlots/2)), beginTxn(c, "view")
	read := func(r reader) (err error) {
		t.Reads, err = readLists(r, keys)
		return err
	}
	var ok bool
	if c.turn%2 == 0 {
		ok = c.view("lists: view", read)
	} else {
		ok = c.snapshot("lists: snapshot", func(r reader) error {
			t.Name, t.Return = fmt.Sprint("snapshot of client ", c.id), c.load.now() // its moment is not that of its reads
			return read(r)
		}, keys...)
	}
	if ok {
		a.record(c, t, history.Committed)
	}
}
