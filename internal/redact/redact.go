// Package redact removes users' keys and secrets from messages, texts and log lines before they leave the cluster. When in
// doubt, it removes too much. It keeps the names that operators chose: addresses, paths, labels, nodes and rules.
package redact

import (
	"fmt"
	"regexp"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/shardd/shardd/internal/pki"
)

// Mark stands where something was taken out.
const Mark = "(redacted)"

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
		s = s[:at[0]] + Mark
		for _, cause := range causes {
			if strings.Contains(rest, cause) {
				s += ": " + cause
			}
		}
	}
	return hexKey.ReplaceAllLiteralString(s, Mark)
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

// Message redacts an answer of AdminService in place. It takes every field of bytes for a routing key and every string for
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
