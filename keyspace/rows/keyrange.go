package rows

import "bytes"

// KeyRange is a set of keys as etcd names it: one key if end is empty, all keys from key on if end is a zero byte, and otherwise
// the keys from key up to but not including end.
type KeyRange struct{ Key, End []byte }

func (r KeyRange) Single() bool { return len(r.End) == 0 }
func (r KeyRange) ToEnd() bool  { return len(r.End) == 1 && r.End[0] == 0 }

func (r KeyRange) Contains(key []byte) bool {
	if r.Single() {
		return bytes.Equal(key, r.Key)
	}
	return bytes.Compare(key, r.Key) >= 0 && (r.ToEnd() || bytes.Compare(key, r.End) < 0)
}
