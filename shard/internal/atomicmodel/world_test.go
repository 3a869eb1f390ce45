package atomicmodel

import (
	"container/heap"
	"fmt"
	"iter"
	"math/rand/v2"
	"slices"
)

// Times are in ticks. A message takes one to four.
const (
	faultyTime  = 2000
	healingTime = 30_000
)

// specialSeeds is the first seed of the walks that have TTLs, a standby, or nodes that distrust clients.
const specialSeeds = 4_000_000

// world is one walk.
type world struct {
	rng     *rand.Rand
	removed rule
	profile profile
	calm    bool // the faults are over

	now       int
	events    events
	serial    int
	processes []*process
	running   int // processes

	shards []*shard // in key order
	nodes  [3]node
	oracle oracle

	expiries map[int]int // of rows with a TTL, by their values

	breach string
	seen   map[string]int // how often the walk has come to the cases that the model is for
	trace  []string       // nil: none is kept
}

// profile is what sets a walk apart. Each fault is absent from some walks and frequent in others, which reaches rare
// cases sooner than one mixture would.
type profile struct {
	keys, clients, queueLimit, skew int
	// Percentages: of messages, of the steps of processes, and of the turns of disturb.
	loss, late                                  int
	death, pause, slowReads                     int
	reshape, election, jump, expiry, impatience int
	// More percentages: of entries that stay in flight for long, and of the turns of disturb that set a clock back.
	slowLog, setback int

	// cheapCommits lets the clients ask for intents and group commits.
	cheapCommits bool
	// versions adds what reads at a version depend on: entries in flight, the timestamps of nodes, and restarts.
	versions bool
	// ceilings lets the nodes record ceilings. Without them, every raise of a floor is logged.
	ceilings bool
	// storeFloors adds the floors of whole nodes, and stamped keys. Other walks go without, since no read may rely on these floors.
	storeFloors bool
	// distrust makes nodes check the versions that clients have seen.
	distrust bool
	// steadyClocks gives each node a skew from the start. It goes with a jump of 0.
	steadyClocks bool

	habits []habit // of all clients; nil: each draws its own
}

func newWorld(seed int, removed rule) *world {
	w := &world{rng: rand.New(rand.NewPCG(uint64(seed), 0)), removed: removed, seen: map[string]int{}, expiries: map[int]int{}}
	w.profile = profile{
		keys: w.oneOf(2, 3, 4, maxKeys), clients: w.oneOf(2, 3, maxClients), queueLimit: w.oneOf(2, 100),
		skew: w.oneOf(sessionAhead, 4*sessionAge),
		loss: w.oneOf(0, 2, 10), late: w.oneOf(0, 3, 15), death: w.oneOf(0, 2, 10), pause: w.oneOf(0, 3, 20),
		reshape: w.oneOf(0, 15, 70), election: w.oneOf(0, 3, 20), jump: w.oneOf(0, 3, 20), expiry: w.oneOf(0, 2, 20),
		impatience: w.oneOf(0, 5, 50), slowReads: w.oneOf(0, 5, 30),
	}
	// Two cases need so many things at once that some walks are made for them.
	switch seed % 16 {
	case 0: // a late copy meets what merges and expiry have left of its record
		w.profile = profile{
			keys: 3, clients: maxClients, queueLimit: 100, skew: sessionAhead, late: 15, pause: 5, reshape: 50, jump: 30, expiry: 30,
			habits: []habit{(*client).put, (*client).putTwo},
		}
	case 8: // a batch and a later write come between the steps of a page
		w.profile = profile{
			keys: maxKeys, clients: maxClients, queueLimit: 100, pause: 20, slowReads: 50,
			habits: []habit{(*client).put, (*client).put, (*client).putTwo, (*client).scan},
		}
	}
	switch {
	case seed >= specialSeeds:
		[]func(){w.profile.forExpiry, w.profile.forStandby, w.profile.forDistrust}[seed%3]()
		w.profile.storeFloors = true
	case seed >= orderSeeds:
		w.profile.forOrder(seed)
	case seed >= commitSeeds:
		w.profile.forCommits(seed)
	case seed >= readerSeeds:
		w.profile.forReaders(seed)
	}
	if seed >= readerSeeds {
		w.profile.versions, w.profile.ceilings = true, w.chance(75)
	}
	for i := 0; i < len(w.nodes) && w.profile.steadyClocks; i++ {
		w.nodes[i].jump(w)
	}
	w.oracle = oracle{w: w, history: []rows{{}}, stopped: map[*leader]int{}, expiredAt: map[row]int{}}
	w.shards = []*shard{newShard(w, &state{keys: w.allKeys()})}
	for k := 1; k < w.profile.keys; k++ {
		if w.chance(60) {
			w.split(k)
		}
	}
	return w
}

func (w *world) has(r rule) bool         { return w.removed != r }
func (w *world) oneOf(values ...int) int { return values[w.rng.IntN(len(values))] }
func (w *world) upTo(n int) int          { return 1 + w.rng.IntN(n) }
func (w *world) chance(percent int) bool { return w.rng.IntN(100) < percent }
func (w *world) fault(percent int) bool  { return !w.calm && w.chance(percent) }
func (w *world) allKeys() keySet         { return span(0, w.profile.keys) }
func (w *world) anyKey() int             { return w.rng.IntN(w.profile.keys) }
func (w *world) anyNode() *node          { return &w.nodes[w.rng.IntN(len(w.nodes))] }

func (w *world) peerOf(n *node) *node {
	for {
		if peer := w.anyNode(); peer != n {
			return peer
		}
	}
}

func (w *world) anySpan() keySet {
	a, b := w.anyKey(), w.anyKey()
	return span(min(a, b), max(a, b)+1)
}

func (w *world) newID() int {
	w.serial++
	return w.serial
}

func (w *world) logf(format string, args ...any) {
	if w.trace != nil {
		w.trace = append(w.trace, fmt.Sprintf("%5d ", w.now)+fmt.Sprintf(format, args...))
	}
}

// breaks ends the walk with a breach.
func (w *world) breaks(format string, args ...any) {
	if w.breach == "" {
		w.breach = fmt.Sprintf(format, args...)
	}
}

// walk runs the clients through the faults and a while beyond, until all is at rest.
func (w *world) walk() {
	for slot := range w.profile.clients {
		w.spawn(&node{isClient: true}, func(p *process) { (&client{process: p, slot: slot}).run() })
	}
	w.every(10, w.disturb)
	w.every(20, func() { recoverOverdue(w) })
	w.after(faultyTime, func() {
		w.calm = true
		w.logf("the faults are over")
	})
	const tickers = 2
	for w.breach == "" && (w.running > 0 || len(w.events) > tickers || w.participantRecords() > 0) {
		e := heap.Pop(&w.events).(*event)
		if w.now = e.at; w.now > faultyTime+healingTime {
			w.breaks("no progress: %d processes and %d part records are left", w.running, w.participantRecords())
		}
		e.run()
	}
	w.oracle.checkEnd()
	for _, p := range w.processes {
		p.stop()
	}
}

func (w *world) participantRecords() (n int) {
	for _, s := range w.shards {
		n += len(s.state.participants)
	}
	return n
}

func (w *world) shardOf(key int) *shard {
	return w.shards[slices.IndexFunc(w.shards, func(s *shard) bool { return s.state.keys.has(key) })]
}

// disturb brings about the faults that belong to no message and no process.
func (w *world) disturb() {
	if k := w.anyKey(); k > 0 && w.fault(w.profile.reshape) {
		if s := w.shardOf(k); s.state.keys.first() == k {
			w.merge(s)
		} else {
			w.split(k)
		}
	}
	if w.fault(w.profile.election) {
		w.shardOf(w.anyKey()).elect()
	}
	if w.profile.versions && w.fault(w.profile.election/2) {
		if w.chance(50) {
			w.restart(w.anyNode())
		} else {
			w.restart(&w.nodes[0], &w.nodes[1], &w.nodes[2])
		}
	}
	if w.fault(w.profile.jump / 3) {
		w.anyNode().jump(w)
	}
	if w.profile.setback > 0 && w.fault(w.profile.setback) {
		w.anyNode().setBack(w)
	}
	if s := w.shardOf(w.anyKey()); w.fault(w.profile.expiry) && s.writable() { // as if it had too many records
		st := s.nextState()
		st.expire(st.sessions[w.rng.IntN(maxClients)].born)
		w.logf("%v raises its session floor to %d", st.keys, st.sessionFloor)
	}
}

func (w *world) split(key int) {
	s := w.shardOf(key)
	if !s.mayReshape() {
		return
	}
	s.leader.logFloor(t19Split)
	logFrom, allowed := s.state.cutLogAt(w, key)
	if !allowed {
		return
	}
	w.logf("%v splits at %d", s.state.keys, key)
	right := newShard(w, s.nextState().split(w, key))
	right.state.logFrom = logFrom
	w.shards = slices.Insert(w.shards, slices.Index(w.shards, s)+1, right)
	s.leader.advance()
}

// merge freezes a shard, and later merges it into its left neighbour or thaws it. A shard that is merged away stays
// frozen, and stale routes still lead to it.
func (w *world) merge(right *shard) {
	if !right.mayReshape() {
		return
	}
	right.leader.logFloor(t19Freeze)
	right.nextState().frozen = true
	right.leader.advance()
	w.after(w.upTo(20), func() {
		i := slices.Index(w.shards, right)
		left := w.shards[i-1]
		if !left.writable() || w.chance(15) {
			right.nextState().frozen = false
			return
		}
		w.logf("%v and %v merge", left.state.keys, right.state.keys)
		left.leader.flush()
		left.nextState().merge(w, right.state)
		w.shards = slices.Delete(w.shards, i, i+1)
		left.leader.advance()
	})
}

type event struct {
	at, serial int
	run        func()
}

// events is a heap, the next event first.
type events []*event

func (h events) Len() int      { return len(h) }
func (h events) Swap(i, j int) { h[i], h[j] = h[j], h[i] }
func (h *events) Push(e any)   { *h = append(*h, e.(*event)) }

func (h events) Less(i, j int) bool {
	return h[i].at < h[j].at || h[i].at == h[j].at && h[i].serial < h[j].serial
}

func (h *events) Pop() any {
	e := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return e
}

func (w *world) after(ticks int, run func()) {
	heap.Push(&w.events, &event{w.now + ticks, w.newID(), run})
}

func (w *world) every(ticks int, run func()) {
	w.after(ticks, func() {
		run()
		w.every(ticks, run)
	})
}

// process is a coroutine on a node. Only one runs at a time, so a walk depends on nothing but its seed.
type process struct {
	w        *world
	node     *node
	mortal   bool
	deadline int

	resume, stop func()
	yield        func(struct{}) bool
}

// killed is the panic that unwinds a process.
type killed struct{}

func (w *world) spawn(n *node, run func(*process)) {
	p := &process{w: w, node: n}
	next, stop := iter.Pull(func(yield func(struct{}) bool) {
		defer func() {
			w.running--
			if v := recover(); v != nil && v != (killed{}) {
				panic(v)
			}
		}()
		p.yield = yield
		run(p)
	})
	p.resume, p.stop = func() { next() }, stop
	w.processes = append(w.processes, p)
	w.running++
	w.after(0, p.resume)
}

// suspend returns when an event has called resume.
func (p *process) suspend() {
	if !p.yield(struct{}{}) {
		panic(killed{})
	}
}

func (p *process) sleep(ticks int) {
	p.w.after(ticks, p.resume)
	p.suspend()
}

// stumble stands between two steps. The process may die there, or sleep for long.
func (p *process) stumble() {
	if p.mortal && p.w.fault(p.w.profile.death) {
		p.w.seen["death"]++
		panic(killed{})
	}
	if p.w.fault(p.w.profile.pause) {
		p.sleep(p.w.upTo(p.w.oneOf(30, 30, 300)))
	}
}

func (p *process) setDeadline(ticks int) { p.deadline = p.w.now + ticks }

// timedOut is never true after the faults, so that time-outs cannot hide a lack of progress.
func (p *process) timedOut() bool { return !p.w.calm && p.w.now >= p.deadline }
