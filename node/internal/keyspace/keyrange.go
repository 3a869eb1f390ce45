package keyspace

import "bytes"

// keyRange is a set of keys as etcd names it: one key if end is empty, all keys from key on if end is a zero byte, and otherwise
// the keys from key up to but not including end.
type keyRange struct{ key, end []byte }

func (r keyRange) single() bool { return len(r.end) == 0 }
func (r keyRange) toEnd() bool  { return len(r.end) == 1 && r.end[0] == 0 }

func (r keyRange) contains(key []byte) bool {
	if r.single() {
		return bytes.Equal(key, r.key)
	}
	return bytes.Compare(key, r.key) >= 0 && (r.toEnd() || bytes.Compare(key, r.end) < 0)
}
