package history

import (
	"cmp"
	"slices"
	"sort"
)

// dependency is why one transaction comes before another.
type dependency string

const (
	writeWrite dependency = "ww" // the other has appended the next element
	writeRead  dependency = "wr" // the other has read its element
	readWrite  dependency = "rw" // it has not seen the other's element
	realTime   dependency = "rt" // it has returned before the other was called
)

type edge struct {
	from, to int
	kind     dependency
	key      string
}

// graph has a node for each transaction, and behind those a node for each moment at which one was acknowledged.
type graph struct {
	txns int
	out  [][]edge
}

func newGraph(txns int) *graph { return &graph{txns: txns, out: make([][]edge, txns)} }

func (g *graph) add(e edge) {
	if e.from != e.to {
		g.out[e.from] = append(g.out[e.from], e)
	}
}

// addRealTime puts each acknowledged transaction before all that were called after its return. The paths lead through a
// chain of moments, because direct edges would be quadratic in number.
func (g *graph) addRealTime(txns []Txn) {
	var acked []int
	for i := range txns {
		if txns[i].Outcome == Committed {
			acked = append(acked, i)
		}
	}
	slices.SortFunc(acked, func(a, b int) int { return cmp.Compare(txns[a].Return, txns[b].Return) })
	g.out = append(g.out, make([][]edge, len(acked))...)
	for n, i := range acked {
		g.add(edge{from: i, to: g.txns + n, kind: realTime})
		if n > 0 {
			g.add(edge{from: g.txns + n - 1, to: g.txns + n, kind: realTime})
		}
	}
	for i := range txns {
		if n := sort.Search(len(acked), func(n int) bool { return txns[acked[n]].Return >= txns[i].Call }); n > 0 {
			g.add(edge{from: g.txns + n - 1, to: i, kind: realTime})
		}
	}
}

// shortCycle returns a cycle of transactions, or nil if there is none. To find the shortest of all takes quadratic time, so
// it tries a few members of one cycle.
func (g *graph) shortCycle() []edge {
	const attempts = 8
	start, ok := g.onCycle()
	if !ok {
		return nil
	}
	best := g.shortestThrough(start)
	for _, e := range best[1:min(len(best), attempts)] {
		if cycle := g.shortestThrough(e.from); len(cycle) < len(best) {
			best = cycle
		}
	}
	return best
}

// onCycle finds a transaction that lies on a cycle, by a depth-first search.
func (g *graph) onCycle() (txn int, ok bool) {
	followed, onPath := make([]int, len(g.out)), make([]bool, len(g.out))
	for root := range g.txns {
		for path := []int{root}; len(path) > 0; {
			at := path[len(path)-1]
			if onPath[at] = followed[at] < len(g.out[at]); !onPath[at] {
				path = path[:len(path)-1]
				continue
			}
			to := g.out[at][followed[at]].to
			if onPath[to] {
				return slices.Min(path[slices.Index(path, to):]), true // moments alone form no cycle
			}
			followed[at]++
			path = append(path, to)
		}
	}
	return 0, false
}

// shortestThrough searches breadth first from a transaction on a cycle. A path through moments counts as one edge.
func (g *graph) shortestThrough(start int) (cycle []edge) {
	via := make([]edge, len(g.out))
	reached := func(node int) bool { return via[node].kind != "" }
	for queue := []int{start}; !reached(start); queue = queue[1:] {
		for edges := slices.Clone(g.out[queue[0]]); len(edges) > 0; edges = edges[1:] {
			e := edges[0]
			if reached(e.to) {
				continue
			}
			e.from = queue[0]
			if via[e.to] = e; e.to < g.txns {
				queue = append(queue, e.to)
			} else {
				edges = append(edges, g.out[e.to]...)
			}
		}
	}
	for at := start; at != start || cycle == nil; at = via[at].from {
		cycle = append(cycle, via[at])
	}
	slices.Reverse(cycle)
	return cycle
}
