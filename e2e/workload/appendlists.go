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
	listLifetime   = 256 // elements that are given out before all lists are replaced, so that they stay short
	hotLists       = 6   // that the clients of one interval choose from
	listInterval   = 530 * time.Millisecond
	listInfix      = "/list/" // is in the key of each list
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

func (a *appendLists) workload(versioned bool) clientSet {
	w := clientSet{
		name:     "lists",
		interval: listInterval,
		clients:  []func(*txnClient){a.write, a.write, a.write, a.write, a.read},
		work:     []string{"lists: update", "lists: batch", "lists: swap", "lists: get", "lists: view", "lists: snapshot"},
	}
	if versioned {
		w.clients = append(w.clients, a.readAtVersion)
		w.work = append(w.work, "lists: commit", "lists: read", "lists: begin at", "lists: commit of a reader")
	}
	return w
}

// RunSkews is Run for many transactions that read three lists and append to one, beside plain writers and readers. The keys of the lists
// begin with the prefixes.
func (l *Transactions) RunSkews(prefixes ...string) (finish func()) {
	ctx, clients := newClientGroup(l.t.Context(), l.t)
	a := &appendLists{prefixes: prefixes}
	l.lists = a
	if !l.NoWatches {
		clients.Go(func() { l.watchLists(ctx) })
	}
	if l.Stamped {
		l.log.Store(&stampedLog{})
		for i, step := range l.log.Load().workload().clients {
			c := &txnClient{load: l, id: 100 + i, db: l.db, rnd: rand.New(rand.NewPCG(l.seed, uint64(100+i)))}
			clients.Go(func() {
				for ; ctxutil.Sleep(ctx, c.upTo(400*time.Millisecond)); c.turn++ {
					step(c)
				}
			})
		}
	}
	for id := range 4 {
		c := &txnClient{load: l, id: id, db: l.db, rnd: rand.New(rand.NewPCG(l.seed, uint64(id)))}
		clients.Go(func() {
			for ; ctxutil.Sleep(ctx, c.upTo(100*time.Millisecond)); c.turn++ {
				keys := a.pick(c, 3)
				switch n := c.rnd.IntN(20); {
				case n == 0:
					a.read(c)
				case n < 5 && l.Versioned:
					a.readAtVersion(c)
				case n < 8 && l.Versioned:
					a.commit(c, keys, keys[:1])
				case n < 13:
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
	for generation := range a.elements.Load()/listLifetime + 1 {
		keys = append(keys, a.keysOf(generation)...)
	}
	return keys
}

// pick returns n of the lists in use. The hot ones change with each interval.
func (a *appendLists) pick(c *txnClient, n int) [][]byte {
	keys := a.keysOf(a.elements.Load() / listLifetime)
	swap := func(i, j int) { keys[i], keys[j] = keys[j], keys[i] }
	rand.New(rand.NewPCG(c.load.seed, uint64(c.load.now()/listInterval))).Shuffle(len(keys), swap)
	c.rnd.Shuffle(hotLists, swap)
	return keys[:n]
}

func beginTxn(c *txnClient, how string) history.Txn {
	return newTxn(fmt.Sprintf("%s of client %d", how, c.id), c.load.now())
}

func newTxn(name string, call time.Duration) history.Txn {
	return history.Txn{Name: name, Call: call, Reads: history.Lists{}, RowVersions: map[string]uint64{}, Appends: map[string]int64{}}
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

// noteLists adds the values of some lists to the reads of t. It fails if t has read one of them before, with another result.
func noteLists(t *history.Txn, keys [][]byte, values []client.Value) error {
	for i, v := range values {
		key := string(keys[i])
		if before, ok := t.RowVersions[key]; ok && before != v.Version {
			return fmt.Errorf("list %q has version %d, but had %d in: %s", key, v.Version, before, t)
		}
		var list []int64
		if v.Exists() {
			if err := json.Unmarshal(v.Bytes, &list); err != nil {
				return fmt.Errorf("list %q is %q: %w", key, v.Bytes, err)
			}
		}
		t.Reads[key], t.RowVersions[key] = list, v.Version
	}
	return nil
}

func readLists(t *history.Txn, r reader, keys [][]byte) error {
	values, err := r.MultiGet(keys)
	if err != nil {
		return err
	}
	return noteLists(t, keys, values)
}

// write reads some lists and appends to the first of them. Those that it only reads could show a write skew.
func (a *appendLists) write(c *txnClient) {
	keys := a.pick(c, 2+c.rnd.IntN(3))
	written := keys[:1+c.rnd.IntN(len(keys))]
	if c.rnd.IntN(2) == 0 {
		written = keys[:1] // its commit can use an intent
	}
	switch turn := c.turn % 5; {
	case turn == 0:
		a.batch(c, keys, written)
	case turn == 2:
		a.swap(c, keys[0])
	case turn == 4 && c.load.Versioned:
		a.commit(c, keys, written)
	default:
		a.update(c, keys, written)
	}
	a.get(c, keys[:1]) // a batch is acknowledged before its rows are written
}

// update gives each run of its function elements of its own, so that a run that was thrown away is known if it shows.
func (a *appendLists) update(c *txnClient, keys, written [][]byte) {
	t, decline, runs := beginTxn(c, "update"), c.rnd.IntN(20) == 0, 0
	result := c.update("lists: update", func(tx *client.Txn) error {
		if runs++; runs > 1 {
			a.record(c, t, history.Aborted)
			t = beginTxn(c, "repeated update")
		}
		if err := a.readInRun(c, &t, tx, keys, runs == 1); err != nil {
			return err
		}
		err := a.appendTo(&t, tx, written)
		if err == nil && decline {
			return errDeclined
		}
		return err
	})
	a.record(c, t, result)
}

// appendTo appends to some lists that t has read.
func (a *appendLists) appendTo(t *history.Txn, tx *client.Txn, keys [][]byte) (err error) {
	for _, key := range keys {
		err = errors.Join(err, tx.Put(key, a.extend(t, key)))
	}
	tx.ReturnVersion(&t.Version)
	return err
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
	if c.load.Versioned && c.rnd.IntN(4) == 0 {
		return a.multiGet(c, keys)
	}
	values, lists := make([]client.Value, len(keys)), history.Lists{}
	for i, key := range keys {
		how, opts := "get", []client.ReadOption(nil)
		if !c.load.NoFollowerReads && c.rnd.IntN(3) == 0 {
			how, opts = "get at a follower", append(opts, client.AtFollower())
		}
		t := beginTxn(c, how)
		if !c.read("lists: get", func(ctx context.Context) (err error) {
			if values[i], err = c.db.All().Get(ctx, key, opts...); err == nil || errors.Is(err, client.ErrNotFound) {
				err = noteLists(&t, keys[i:i+1], values[i:i+1])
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

// multiGet is get with one call. Each value must be as fresh as that of a get. The bank checks that they are of one state.
func (a *appendLists) multiGet(c *txnClient, keys [][]byte) (values []client.Value, _ history.Lists) {
	call, lists := c.load.now(), history.Lists{}
	if !c.read("lists: multi-get", func(ctx context.Context) (err error) {
		values, err = c.db.All().MultiGet(ctx, keys)
		for i := 0; i < len(keys) && err == nil; i++ {
			t := newTxn(fmt.Sprint("multi-get of client ", c.id), call)
			err = noteLists(&t, keys[i:i+1], values[i:i+1])
			a.record(c, t, history.Committed)
			lists[string(keys[i])] = t.Reads[string(keys[i])]
		}
		return err
	}) {
		return nil, nil
	}
	return values, lists
}

// read reads some of the lists, so that a snapshot meets batches with parts outside of it.
func (a *appendLists) read(c *txnClient) {
	keys, t := a.pick(c, 2+c.rnd.IntN(listSlots/2)), beginTxn(c, "view")
	var ok bool
	if runs := 0; c.turn%2 == 0 {
		ok = c.view("lists: view", func(tx *client.Txn) error {
			runs++
			t = newTxn(t.Name, t.Call) // a later run may read a state from before it began
			return a.readInRun(c, &t, tx, keys, runs == 1)
		})
	} else {
		ok = c.snapshot("lists: snapshot", func(r reader) error {
			t.Name, t.Return = fmt.Sprint("snapshot of client ", c.id), c.load.now() // its moment is not that of its reads
			return readLists(&t, r, keys)
		}, keys...)
	}
	if ok {
		a.record(c, t, history.Committed)
	}
}
