package changelog

// index finds histories by key. It is an interval tree stored in a sorted slice, where the root of each subtree is its middle
// element. It is immutable, so apply reads it without a lock.
type index []indexed

type indexed struct {
	*History
	reach string // the highest end in its subtree
}

// link fills in reach, and returns that of the root.
func (x index) link() string {
	if len(x) == 0 {
		return ""
	}
	mid := len(x) / 2
	x[mid].reach = max(x[mid].end, x[:mid].link(), x[mid+1:].link())
	return x[mid].reach
}

// each calls f for the histories that have a key of [start, end), or the key start if end is nil. It returns false as soon as
// f does.
func (x index) each(start, end []byte, f func(*History) bool) bool {
	mid := len(x) / 2
	if len(x) == 0 || x[mid].reach <= string(start) {
		return true
	}
	if !x[:mid].each(start, end, f) {
		return false
	}
	h := x[mid].History
	if h.start > string(start) && h.start >= string(end) {
		return true
	}
	return (h.end <= string(start) || f(h)) && x[mid+1:].each(start, end, f)
}
