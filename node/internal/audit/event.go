package audit

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/shardd/shardd/internal/base"
)

// Outcomes of a call. Another one is the gRPC code of its error.
const (
	OK     = "ok"
	Denied = "denied"
)

// Event is one line. Fields that are empty are left out.
type Event struct {
	Time    time.Time `json:"time"`
	Cluster string    `json:"cluster,omitempty"` // the log fills in these two
	Node    string    `json:"node,omitempty"`

	// Who is the person or program, or "node n1"; empty if the connection names nobody.
	Who string `json:"who,omitempty"`
	// Certificate is the serial number of the certificate that was shown, and Token the id of the token. The id opens nothing.
	Certificate string `json:"certificate,omitempty"`
	Token       string `json:"token_id,omitempty"`
	Host        string `json:"host,omitempty"`
	// Forwarded marks a call that came from another node, which cannot prove that it is one: it has the first line.
	Forwarded bool `json:"forwarded,omitempty"`

	Call    string         `json:"call,omitempty"`
	Request map[string]any `json:"request,omitempty"`
	Outcome string         `json:"outcome,omitempty"`
	// Reason says why; it holds no keys.
	Reason string         `json:"reason,omitempty"`
	Result map[string]any `json:"result,omitempty"`
	Millis float64        `json:"ms,omitempty"`

	// Count makes the line stand for so many further denials of this kind, from Since to Time.
	Count uint64     `json:"count,omitempty"`
	Since *time.Time `json:"since,omitempty"`
	// Lost is how many lines are missing about here, since they could not be written.
	Lost uint64 `json:"lost,omitempty"`

	// Verb and the keys are what a denied operation wanted. They go into Request, as the log shows keys.
	Verb     string `json:"-"`
	From, To []byte `json:"-"`
	// Details makes Request, if the event has a line of its own.
	Details func() map[string]any `json:"-"`
}

// maxText bounds each text of a line, which may come from a stranger.
const maxText = 256

func cut(s string) string {
	if len(s) <= maxText {
		return s
	}
	return strings.ToValidUTF8(s[:maxText], "") + "..."
}

func (e *Event) cut() {
	for _, s := range []*string{&e.Who, &e.Certificate, &e.Token, &e.Host, &e.Call, &e.Reason} {
		*s = cut(*s)
	}
}

// encode returns the line.
func (e *Event) encode() []byte {
	b, err := json.Marshal(e)
	if err != nil { // a value in one of the maps that JSON does not know
		e.Request, e.Result = map[string]any{"error": err.Error()}, nil
		b, _ = json.Marshal(e)
	}
	return append(b, '\n')
}

// KeyText returns what the log shows of a user key: its hash, or the key itself if the log shows keys. The hash is the
// start of an HMAC with the cluster's id as its key, so that it is the same on all nodes and can be computed for a key
// that somebody looks for.
func (l *Log) KeyText(key []byte) string {
	if l.cfg.PlainKeys {
		return plainKey(key)
	}
	cluster, _ := l.cfg.Identity()
	h := hmac.New(sha256.New, []byte(cluster))
	h.Write(key)
	return hex.EncodeToString(h.Sum(nil)[:8])
}

func plainKey(key []byte) string {
	s, end := string(key), ""
	if len(s) > maxText {
		s, end = s[:maxText], "..."
	}
	if utf8.ValidString(s) && !strings.HasPrefix(s, "0x") && !strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) }) {
		return s + end
	}
	return "0x" + hex.EncodeToString([]byte(s)) + end
}

// request returns what the line says of the request.
func (l *Log) request(e *Event) map[string]any {
	switch {
	case e.Verb == "" && e.Details != nil:
		return e.Details()
	case e.Verb == "":
		return e.Request
	}
	out := map[string]any{"may": e.Verb}
	if len(e.From) > 0 && string(e.To) == string(e.From)+"\x00" {
		out["key"] = l.KeyText(e.From)
		return out
	}
	if len(e.From) > 0 {
		out["from"] = l.KeyText(e.From)
	}
	if len(e.To) > 0 {
		out["to"] = l.KeyText(e.To)
	}
	return out
}

// Numbers and switches of a request are never secret. Texts and bytes may be, or hold keys, so that only these fields of them
// are shown.
var (
	textFields = map[protoreflect.Name]bool{
		"kind": true, "split_by": true, "action": true, "nodes": true, "pause": true, "resume": true, "name": true,
	}
	keyFields = map[protoreflect.Name]bool{
		"splits": true, "keys": true, "start": true, "end": true, "start_key": true, "end_key": true, "prefix": true, "to_prefix": true,
	}
)

// maxList bounds the elements of a list that are shown.
const maxList = 8

// Request returns what a line says of a request to change the cluster: ids as people write them, keys as the log shows keys,
// and no documents, tokens or values.
func (l *Log) Request(m proto.Message) map[string]any {
	out := map[string]any{}
	l.collect(m.ProtoReflect(), out)
	return out
}

func (l *Log) collect(m protoreflect.Message, out map[string]any) {
	m.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		if f.IsMap() {
			return true
		}
		if f.Kind() == protoreflect.MessageKind {
			// The users of an import have a revision of their own, and its witness has the checksum of a value.
			if f.IsList() || f.Name() == "users" || f.Name() == "witness" {
				return true
			}
			// An inner field must not replace an outer one, or a caller could choose the name that the line shows.
			inner := map[string]any{}
			l.collect(v.Message(), inner)
			for name, value := range inner {
				if out[name] == nil {
					out[name] = value
				}
			}
			return true
		}
		if !f.IsList() {
			if one := l.show(f, v); one != nil {
				out[string(f.Name())] = one
			}
			return true
		}
		var some []any
		for i := range min(v.List().Len(), maxList) {
			if one := l.show(f, v.List().Get(i)); one != nil {
				some = append(some, one)
			}
		}
		if more := v.List().Len() - maxList; more > 0 && some != nil {
			some = append(some, fmt.Sprintf("%d more", more))
		}
		if some != nil {
			out[string(f.Name())] = some
		}
		return true
	})
}

// show returns a value as it is shown, nil if it is not.
func (l *Log) show(f protoreflect.FieldDescriptor, v protoreflect.Value) any {
	name := f.Name()
	switch f.Kind() {
	case protoreflect.StringKind:
		if !textFields[name] {
			return nil
		}
		return cut(v.String())
	case protoreflect.BytesKind:
		if !keyFields[name] {
			return nil
		}
		key := v.Bytes()
		userKey := name == "splits" || strings.HasSuffix(string(name), "_key") || strings.HasSuffix(string(name), "prefix")
		if !userKey && len(key) > 0 { // a routing key, which begins with the key space
			key = key[1:]
		}
		if len(key) == 0 { // an end of the key space
			return nil
		}
		return l.KeyText(key)
	case protoreflect.Uint64Kind:
		switch id := v.Uint(); {
		case strings.HasSuffix(string(name), "shard_id"):
			return base.ShardID(id).String()
		case strings.HasSuffix(string(name), "job_id"):
			return fmt.Sprintf("j%d", id)
		case strings.HasSuffix(string(name), "_node"), strings.HasSuffix(string(name), "_nodes"), name == "node_id":
			return base.StoreID(id).String()
		}
	}
	return v.Interface()
}
