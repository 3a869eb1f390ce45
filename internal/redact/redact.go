// Package redact removes users' keys and secrets from messages, texts and log lines before they leave the cluster. When in
// doubt, it removes too much. It keeps the names that operators chose: addresses, paths, labels, nodes and rules.
package redact

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"regexp"
	"slices"
	"strings"
	"sync"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/shardd/shardd/internal/pki"
)

// Placeholder stands where something was taken out.
const Placeholder = "(redacted)"

var (
	// keyStart matches where a key may begin whose end cannot be told: at a quote, an escape or a byte that is not ASCII, at
	// a list of bytes, and at the words that introduce an unquoted key. A closing quote is no end, because long texts are cut.
	keyStart = regexp.MustCompile(`["\\]|[^\n -~]|\[\d+ \d|(?i)\b(?:keys?|prefix|delimiter|splits at)\b`)
	// hexKey matches %x of a stored key, which begins with the byte of its space, and other long runs of hex digits.
	hexKey = regexp.MustCompile(`(?i)\b(?:0[x1-3][0-9a-f]{2,}|[0-9a-f]{16,})\b`)
)

// causes are kept from the part of a text that is cut off, since the cause of an error comes last.
var causes = []string{
	"connection refused", "connection reset", "no route to host", "no such host", "i/o timeout", "deadline exceeded",
	"context canceled", "handshake failed", "no space left", "too many open files", "input/output error", "checksum mismatch",
}

// inURL matches a URL, of which only scheme and host are sure to hold no password or token.
var inURL = regexp.MustCompile(`(\w+://)(?:\S*@)?([^\s/?#"]*)[^\s"]*`)

// Secrets returns a text without tokens and private keys, and with only the scheme and host of URLs.
func Secrets(s string) string { return inURL.ReplaceAllString(pki.Redact(s), "$1$2") }

// Text returns a text of a node, such as an error, without secrets and keys. It relies on how nodes print keys: quoted, as
// hex digits, or after the word "key" or "prefix".
func Text(s string) string {
	s = Secrets(s)
	if at := keyStart.FindStringIndex(s); at != nil {
		rest := s[at[0]:]
		s = s[:at[0]] + Placeholder
		for _, cause := range causes {
			if strings.Contains(rest, cause) {
				s += ": " + cause
			}
		}
	}
	return hexKey.ReplaceAllLiteralString(s, Placeholder)
}

// Keys replaces keys by key-1, key-2 and so on, so that a reader still sees which are equal. A hash would let the reader
// check guesses. The zero value is ready; it is not safe for concurrent use.
type Keys struct{ numbers map[string]int }

// routingKey keeps the byte of the key space.
func (k *Keys) routingKey(key []byte) []byte {
	if len(key) <= 1 {
		return key
	}
	if k.numbers == nil {
		k.numbers = make(map[string]int)
	}
	if k.numbers[string(key)] == 0 {
		n := len(k.numbers) + 1
		k.numbers[string(key)] = n
	}
	return fmt.Appendf([]byte{key[0]}, "key-%d", k.numbers[string(key)])
}

// keyless are the string fields that hold no keys, and that Text would spoil.
var keyless = map[protoreflect.FullName]bool{
	"shardd.v1.NodeInfo.name": true, "shardd.v1.NodeStatusResponse.name": true,
	"cluster_id": true, "address": true, "http_address": true, "version": true, "labels": true, "settings": true,
}

// Message redacts a response of AdminService in place. It takes every field of bytes for a routing key and every string for
// a text, so a field that is added later is covered too.
func (k *Keys) Message(m proto.Message) {
	r := m.ProtoReflect()
	r.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case f.IsList():
			for i := range v.List().Len() {
				v.List().Set(i, k.value(f, v.List().Get(i)))
			}
		case f.IsMap():
			v.Map().Range(func(key protoreflect.MapKey, e protoreflect.Value) bool {
				v.Map().Set(key, k.value(f, e))
				return true
			})
		default:
			r.Set(f, k.value(f, v))
		}
		return true
	})
}

func (k *Keys) value(f protoreflect.FieldDescriptor, v protoreflect.Value) protoreflect.Value {
	switch x := v.Interface().(type) {
	case []byte:
		return protoreflect.ValueOfBytes(k.routingKey(x))
	case string:
		if keyless[f.FullName()] || keyless[protoreflect.FullName(f.Name())] {
			return protoreflect.ValueOfString(Secrets(x))
		}
		return protoreflect.ValueOfString(Text(x))
	case protoreflect.Message:
		k.Message(x.Interface())
	}
	return v
}

// logHalf is half of the bytes of lines that a Log holds at most.
const logHalf = 128 << 10

// Log keeps the latest lines of a logger in memory. It redacts them when they are read, which is rare, so that logging stays
// cheap. The zero value is ready and safe for concurrent use.
type Log struct {
	mu           sync.Mutex
	older, newer []byte
}

// Tee returns a logger that writes to log, and keeps in l what log takes from the level info upwards.
func (l *Log) Tee(log *slog.Logger) *slog.Logger {
	for _, level := range []slog.Level{slog.LevelInfo, slog.LevelWarn, slog.LevelError} {
		if log.Enabled(context.Background(), level) {
			own := slog.NewJSONHandler(l, &slog.HandlerOptions{Level: level, ReplaceAttr: asText})
			return slog.New(slog.NewMultiHandler(log.Handler(), own))
		}
	}
	return log
}

// asText prints values as fmt does. JSON would write bytes as base64, which Text does not know for a key.
func asText(_ []string, a slog.Attr) slog.Attr {
	if a.Value.Kind() == slog.KindAny {
		a.Value = slog.StringValue(fmt.Sprint(a.Value.Any()))
	}
	return a
}

// Write takes one line from the handler. It drops a line that would push out most others.
func (l *Log) Write(line []byte) (int, error) {
	if len(line) > logHalf/4 {
		return len(line), nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.newer)+len(line) > logHalf {
		l.older, l.newer = l.newer, l.older[:0]
	}
	l.newer = append(l.newer, line...)
	return len(line), nil
}

// textAttrs are the attributes whose text is shown, after Text. Of all others only numbers and booleans are.
var textAttrs = strings.Fields(`level msg addr address by decommissioned descriptor detail err error file follower from into job
	joined kind lane leader mode node op operator peer priority reason remedy removed replica right shard stage state step store to
	version what why`)

// Lines returns the lines, redacted, as JSON objects, oldest first.
func (l *Log) Lines() []byte {
	l.mu.Lock()
	all := slices.Concat(l.older, l.newer)
	l.mu.Unlock()
	var out bytes.Buffer
	dec, enc := json.NewDecoder(bytes.NewReader(all)), json.NewEncoder(&out)
	dec.UseNumber()
	enc.SetEscapeHTML(false)
	for {
		var line map[string]any
		if dec.Decode(&line) != nil {
			return out.Bytes()
		}
		for name, v := range line {
			switch v := v.(type) {
			case json.Number, bool:
			case string:
				if slices.Contains(textAttrs, name) {
					line[name] = Text(v)
				} else if name != slog.TimeKey {
					line[name] = Placeholder
				}
			default:
				line[name] = Placeholder
			}
		}
		_ = enc.Encode(line) // it was JSON before
	}
}
