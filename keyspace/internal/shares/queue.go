// Package shares keeps track of what each caller uses of a keyspace's queues and of its quota, so that one caller cannot shut the others
// out. It identifies no caller and writes no row. Its types are not safe for concurrent use.
package shares

// Queue holds items whose owners take turns. The items of one owner keep their order. The zero value is an empty queue.
type Queue[T any] struct {
	lanes map[string]*lane[T]
	last  *lane[T] // the lanes form a ring, in which last.next has the next turn
	size  int
}

// lane holds the items of one owner. It is never empty.
type lane[T any] struct {
	owner string
	items []T
	next  *lane[T]
}

// Len returns the number of all items.
func (q *Queue[T]) Len() int { return q.size }

// Held returns the number of an owner's items.
func (q *Queue[T]) Held(owner string) int {
	if l := q.lanes[owner]; l != nil {
		return len(l.items)
	}
	return 0
}

// Push adds an item.
func (q *Queue[T]) Push(owner string, item T) {
	if q.lanes == nil {
		q.lanes = map[string]*lane[T]{}
	}
	l := q.lanes[owner]
	if l == nil {
		l = &lane[T]{owner: owner}
		l.next = l
		if q.last != nil {
			l.next, q.last.next = q.last.next, l
		}
		q.lanes[owner], q.last = l, l
	}
	l.items = append(l.items, item)
	q.size++
}

// Pop removes the first item of the owner whose turn it is.
func (q *Queue[T]) Pop() (item T, ok bool) {
	if q.size == 0 {
		return item, false
	}
	l := q.last.next
	item = l.items[0]
	clear(l.items[:1])
	l.items = l.items[1:]
	q.size--
	if len(l.items) > 0 {
		q.last = l
		return item, true
	}
	delete(q.lanes, l.owner)
	q.last.next = l.next
	if q.size == 0 {
		q.last = nil
	}
	return item, true
}

// Drain removes and returns all items.
func (q *Queue[T]) Drain() (items []T) {
	for item, ok := q.Pop(); ok; item, ok = q.Pop() {
		items = append(items, item)
	}
	return items
}
