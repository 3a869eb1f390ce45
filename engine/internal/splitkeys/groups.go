package splitkeys

import (
	"bytes"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/base"
)

// KeyGroup says which keys stay together. User keys that start with Prefix are in the same group if they are equal up to and
// including the Count-th Delimiter. Delimiters are counted from the start of the key, without overlaps. A key with fewer
// delimiters is in no group. If Prefix reaches beyond that delimiter, all keys with the prefix are one group.
type KeyGroup struct {
	Prefix    []byte // of user keys, without the key space; empty matches all keys
	Delimiter []byte // not empty
	Count     int    // at least 1
}

// maxSplitKey is the length of the longest split key, including the byte of the key space. Placement has the same limit, because
// its index of descriptors must hold the keys.
const maxSplitKey = 1 + base.MaxKeySize - 3

// prefixOf returns the common prefix of the group of a routing key, or false if g does not apply to the key.
func (g *KeyGroup) prefixOf(key []byte) ([]byte, bool) {
	user := key[1:]
	if !bytes.HasPrefix(user, g.Prefix) {
		return nil, false
	}
	end := 0
	for range g.Count {
		at := bytes.Index(user[end:], g.Delimiter)
		if at < 0 {
			return nil, false
		}
		end += at + len(g.Delimiter)
	}
	return key[:1+max(end, len(g.Prefix))], true
}

// groupOf returns the common prefix of the largest group of a routing key, or nil if the key is in no group. Keys that differ
// only beyond the length of the longest split key are a group too.
func groupOf(key []byte, groups []KeyGroup) []byte {
	var out []byte
	for i := range groups {
		if p, ok := groups[i].prefixOf(key); ok && (out == nil || len(p) < len(out)) {
			out = p
		}
	}
	if out == nil && len(key) > maxSplitKey || len(out) > maxSplitKey {
		out = key[:maxSplitKey]
	}
	return out
}

// GroupStart returns the start of the group of a routing key, or the key itself if it is in no group. ok is false if the key is
// not in a data family. The result may share memory with the key.
func GroupStart(key []byte, groups []KeyGroup) (start []byte, ok bool) {
	if !layout.IsDataKey(key) {
		return nil, false
	}
	if p := groupOf(key, groups); p != nil {
		return p, true
	}
	return key, true
}
