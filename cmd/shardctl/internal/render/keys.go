package render

import (
	"cmp"
	"encoding/base64"
	"fmt"
	"strconv"
	"unicode/utf8"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/wire"
)

// PlainJSON is the "plain" member of a JSON object whose other members contain quoted keys. It has the same keys unquoted, under
// the same names, or under NAME_base64 if they are not UTF-8.
type PlainJSON map[string]any

// With adds the user key in a routing key. It skips system keys and the two ends of the key space.
func (p PlainJSON) With(name string, key []byte) PlainJSON {
	if len(key) > 1 && key[0] == spaceUser {
		WithBytes(p, name, key[1:])
	}
	return p
}

// WithList adds routing keys as objects with "key" or "key_base64".
func (p PlainJSON) WithList(name string, keys [][]byte) PlainJSON {
	if len(keys) > 0 {
		p[name] = ListOf(keys, func(k []byte) PlainJSON { return PlainJSON{}.With("key", k) })
	}
	return p
}

func PlainRange(start, end []byte) PlainJSON {
	return PlainJSON{}.With("start", start).With("end", end)
}

// ListOf converts each value for JSON output. An empty list is not nil, since scripts expect [] and not null.
func ListOf[P, J any](values []P, toJSON func(P) J) []J {
	out := make([]J, 0, len(values))
	for _, v := range values {
		out = append(out, toJSON(v))
	}
	return out
}

// WithVersion begins a JSON object. Versions are strings: they do not fit the numbers of jq and JavaScript.
func WithVersion(v uint64) map[string]any {
	return map[string]any{"version": strconv.FormatUint(v, 10)}
}

func WithKey(m map[string]any, key []byte) map[string]any { return WithBytes(m, "key", key) }

func WithValue(m map[string]any, value []byte) map[string]any { return WithBytes(m, "value", value) }

// WithBytes adds bytes as a string, or as base64 under another name if they are not UTF-8.
func WithBytes(m map[string]any, name string, b []byte) map[string]any {
	if utf8.Valid(b) {
		m[name] = string(b)
	} else {
		m[name+"_base64"] = base64.StdEncoding.EncodeToString(b)
	}
	return m
}

// KeyWidth is where a key in a line of text is cut.
const KeyWidth = 48

// A routing key begins with a byte for its key space. Output omits that byte.
const spaceUser, SpaceSystem = 0x02, 0x03

func IsSystem(start []byte) bool { return len(start) > 0 && start[0] == SpaceSystem }

func UserKey(k []byte) string {
	if len(k) <= 1 {
		return ""
	}
	return cli.Quote(k[1:])
}

// KeyRange returns "a .. m" for a shard, with "first" and "last" for the ends of the key space.
func KeyRange(s *sharddv1.ShardInfo) string {
	if IsSystem(s.GetStart()) {
		return "system"
	}
	return fmt.Sprintf("%s .. %s", cmp.Or(UserKey(s.GetStart()), "first"), cmp.Or(UserKey(s.GetEnd()), "last"))
}

type RangeJSON struct {
	Start string    `json:"start"`
	End   string    `json:"end"`
	Plain PlainJSON `json:"plain,omitempty"`
}

// ToRangeJSON converts a range of user keys.
func ToRangeJSON(start, end []byte) RangeJSON {
	s := wire.UserSpan(start, end)
	return RangeJSON{Start: UserKey(s.Start), End: UserKey(s.End), Plain: PlainRange(s.Start, s.End)}
}

// UserRange is like KeyRange for a range of user keys.
func UserRange(start, end []byte) string {
	s := wire.UserSpan(start, end)
	return KeyRange(&sharddv1.ShardInfo{Start: s.Start, End: s.End})
}
