package httpapi

import (
	"bytes"
	"encoding/base64"
	"encoding/json/jsontext"
	"errors"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"unicode/utf8"

	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// maxBatchJSON has room for the largest batch in base64.
const maxBatchJSON = 2 * base.MaxBatchSize

func (x *exchange) batch() error {
	req := &pb.BatchRequest{RequestId: x.requestID()}
	if x.params.err != nil {
		return x.params.err
	}
	body, err := x.readText("the batch", maxBatchJSON)
	if err != nil {
		return err
	}
	release, err := x.s.cfg.Decoding.AdmitJSON(x.ctx, body)
	if err != nil {
		return err
	}
	defer release()
	if req.Steps, err = parseBatch(body); err != nil {
		return err
	}
	resp, err := call[*pb.BatchResponse](x, pb.KVService_Batch_FullMethodName, req)
	if err != nil {
		return err
	}
	counter := false
	switch req.Steps[0].GetModify().GetOperation().(type) {
	case *pb.ModifyStep_Add, *pb.ModifyStep_Max, *pb.ModifyStep_Min:
		counter = len(req.Steps) == 1
	}
	return x.sendBatch(resp, counter)
}

// stepFields lists the fields that each operation needs, and those that it may also have. The operations have the names that they
// have in `shardctl txn`.
var stepFields = map[string]struct{ required, optional []string }{
	"if-absent":      {[]string{"key"}, nil},
	"if-present":     {[]string{"key"}, nil},
	"if-version":     {[]string{"key", "version"}, nil},
	"if-value":       {[]string{"key", "value"}, nil},
	"put":            {[]string{"key", "value"}, []string{"ttl"}},
	"put-stamped":    {[]string{"prefix", "value"}, []string{"ttl"}},
	"index-stamped":  {[]string{"key"}, []string{"ttl"}},
	"del":            {[]string{"key"}, nil},
	"del-prefix":     {[]string{"prefix"}, nil},
	"del-range":      {[]string{"start", "end"}, nil},
	"add":            {[]string{"key", "number"}, []string{"ttl"}},
	"max":            {[]string{"key", "number"}, []string{"ttl"}},
	"min":            {[]string{"key", "number"}, []string{"ttl"}},
	"append":         {[]string{"key", "value"}, []string{"ttl"}},
	"put-if-greater": {[]string{"key", "value"}, []string{"ttl"}},
	"touch":          {[]string{"key", "ttl"}, nil},
}

// byteFields may also be given as NAME_base64.
var byteFields = []string{"key", "value", "prefix", "start", "end"}

var errBatchShape = invalid(`the body must be one JSON object such as {"steps": [{"op": "put", "key": "a", "value": "1"}]}`)

// allowDuplicates leaves duplicate names to readFields, which also knows that NAME_base64 repeats NAME.
var allowDuplicates = jsontext.AllowDuplicateNames(true)

// parseBatch returns at least one step, or an error. It accepts nothing that it would have to ignore or change.
func parseBatch(body []byte) (steps []*pb.BatchStep, _ error) {
	if !jsontext.Value(body).IsValid(allowDuplicates) {
		return nil, syntaxError(body)
	}
	in := jsontext.NewDecoder(bytes.NewReader(body), allowDuplicates)
	if nextToken(in).Kind() != '{' || nextToken(in).String() != "steps" || nextToken(in).Kind() != '[' {
		return nil, errBatchShape
	}
	for size := 0; in.PeekKind() != ']'; {
		p, err := readFields(in)
		var step *pb.BatchStep
		if err == nil {
			step, err = stepOf(&p)
		}
		if err != nil {
			return nil, invalid("step %d: %s", len(steps), status.Convert(err).Message())
		}
		// The service checks the exact size, but only after it has copied the steps.
		if size += wire.SubHeaderSize + len(p.values["key"]) + len(p.values["value"]); size > base.MaxBatchSize {
			return nil, withStatus(http.StatusRequestEntityTooLarge, invalid("the batch has more than %d bytes", base.MaxBatchSize))
		}
		steps = append(steps, step)
	}
	if nextToken(in).Kind() != ']' || nextToken(in).Kind() != '}' {
		return nil, errBatchShape
	}
	if len(steps) == 0 {
		return nil, invalid("the batch has no steps")
	}
	return steps, nil
}

// syntaxError says why a body is not one valid JSON value. Half of a surrogate pair counts as invalid UTF-8.
func syntaxError(body []byte) error {
	if !utf8.Valid(body) || jsontext.Value(body).IsValid(allowDuplicates, jsontext.AllowInvalidUTF8(true)) {
		return invalid(`the body is not valid UTF-8 text: put binary data in "key_base64" or "value_base64"`)
	}
	_, err := jsontext.NewDecoder(bytes.NewReader(body), allowDuplicates).ReadValue()
	if syntax, ok := errors.AsType[*jsontext.SyntacticError](err); ok && !errors.Is(err, io.ErrUnexpectedEOF) {
		return invalid("the JSON is malformed near byte %d: %v", syntax.ByteOffset, syntax.Err)
	}
	return errBatchShape // the body is empty or truncated, or something follows its value
}

// nextToken returns the next token of a text that is known to be valid JSON, so it cannot fail.
func nextToken(in *jsontext.Decoder) jsontext.Token {
	token, _ := in.ReadToken()
	return token
}

// readFields reads the object of one step. It stores the decoded bytes of NAME_base64 under NAME.
func readFields(in *jsontext.Decoder) (params, error) {
	p := params{values: make(map[string]string, 4)}
	if nextToken(in).Kind() != '{' {
		return p, errBatchShape
	}
	for token := nextToken(in); token.Kind() != '}'; token = nextToken(in) {
		field := token.String()
		name, encoded := strings.CutSuffix(field, "_base64")
		if !slices.Contains(byteFields, name) && !slices.Contains([]string{"op", "version", "number", "ttl"}, field) {
			return p, invalid("unknown field %.64q", field)
		}
		if p.has(name) {
			return p, invalid("%s is given twice: give it once", name)
		}
		value := nextToken(in)
		// A version must be a string, because JavaScript would already have rounded a number.
		isNumber := name == "number" && value.Kind() == jsontext.KindNumber
		if value.Kind() != jsontext.KindString && !isNumber {
			return p, invalid("%s must be a JSON string", field)
		}
		text := value.String()
		if encoded {
			decoded, err := base64.StdEncoding.DecodeString(text)
			if err != nil {
				return p, invalid("%s is not standard base64: %v", field, err)
			}
			text = string(decoded)
		}
		if name == "op" { // as in `shardctl txn`
			text = strings.ToLower(text)
		}
		p.values[name] = text
	}
	return p, nil
}

// checkFields rejects a step that lacks a field of its operation, or has another one.
func checkFields(p *params) error {
	op := p.values["op"]
	fields, known := stepFields[op]
	if !known {
		return invalid("op is %.64q, but must be one of %s", op, strings.Join(slices.Sorted(maps.Keys(stepFields)), ", "))
	}
	for _, name := range fields.required {
		if !p.has(name) {
			return invalid("%s needs the field %s", op, name)
		}
	}
	for name := range p.values {
		if name != "op" && !slices.Contains(fields.required, name) && !slices.Contains(fields.optional, name) {
			return invalid("%s takes no field %s", op, name)
		}
	}
	return nil
}

func stepOf(p *params) (step *pb.BatchStep, _ error) {
	if err := checkFields(p); err != nil {
		return nil, err
	}
	key, value, ttl := []byte(p.values["key"]), []byte(p.values["value"]), p.ttl("ttl")
	switch op := p.values["op"]; op {
	case "if-absent":
		step = checkStep(&pb.CheckStep{Key: key, Condition: &pb.CheckStep_Absent{Absent: true}})
	case "if-present":
		step = checkStep(&pb.CheckStep{Key: key, Condition: &pb.CheckStep_Present{Present: true}})
	case "if-version":
		step = versionStep(key, p.version("version"))
	case "if-value":
		step = checkStep(&pb.CheckStep{Key: key, Condition: &pb.CheckStep_Value{Value: value}})
	case "put":
		if ttl == 0 { // a ModifyStep would keep the expiry
			step = &pb.BatchStep{Step: &pb.BatchStep_Put{Put: &pb.PutStep{Key: key, Value: value}}}
		} else {
			step = modifyStep(&pb.ModifyStep{Key: key, TtlMs: ttl, Operation: &pb.ModifyStep_Put{Put: value}})
		}
	case "put-stamped":
		step = &pb.BatchStep{Step: &pb.BatchStep_PutStamped{PutStamped: &pb.PutStampedStep{Prefix: []byte(p.values["prefix"]), Value: value, TtlMs: ttl}}}
	case "index-stamped":
		step = &pb.BatchStep{Step: &pb.BatchStep_IndexStamped{IndexStamped: &pb.IndexStampedStep{Key: key, TtlMs: ttl}}}
	case "del":
		step = deleteStep(key)
	case "del-prefix", "del-range":
		start, end := p.rangeToDelete()
		step = &pb.BatchStep{Step: &pb.BatchStep_DeleteRange{DeleteRange: &pb.DeleteRangeStep{Start: start, End: end, Unbounded: true}}}
	case "add", "max", "min":
		step = modifyStep(numberStep(op, key, p.integer("number"), ttl))
	case "append":
		step = modifyStep(&pb.ModifyStep{Key: key, TtlMs: ttl, Operation: &pb.ModifyStep_Append{Append: value}})
	case "put-if-greater":
		step = modifyStep(&pb.ModifyStep{Key: key, TtlMs: ttl, Operation: &pb.ModifyStep_PutIfGreater{PutIfGreater: value}})
	case "touch":
		step = modifyStep(&pb.ModifyStep{Key: key, TtlMs: ttl, Operation: &pb.ModifyStep_Touch{Touch: true}})
	}
	return step, p.err
}

func checkStep(c *pb.CheckStep) *pb.BatchStep {
	return &pb.BatchStep{Step: &pb.BatchStep_Check{Check: c}}
}

// versionStep checks the version of a key, where 0 means absent.
func versionStep(key []byte, version uint64) *pb.BatchStep {
	if version == 0 {
		return checkStep(&pb.CheckStep{Key: key, Condition: &pb.CheckStep_Absent{Absent: true}})
	}
	return checkStep(&pb.CheckStep{Key: key, Condition: &pb.CheckStep_Version{Version: version}})
}

func deleteStep(key []byte) *pb.BatchStep {
	return &pb.BatchStep{Step: &pb.BatchStep_Delete{Delete: &pb.DeleteStep{Key: key}}}
}

func modifyStep(m *pb.ModifyStep) *pb.BatchStep {
	return &pb.BatchStep{Step: &pb.BatchStep_Modify{Modify: m}}
}

// numberStep returns the step for the operation add, max or min.
func numberStep(op string, key []byte, n int64, ttl uint64) *pb.ModifyStep {
	m := &pb.ModifyStep{Key: key, TtlMs: ttl}
	switch op {
	case "add":
		m.Operation = &pb.ModifyStep_Add{Add: n}
	case "max":
		m.Operation = &pb.ModifyStep_Max{Max: n}
	case "min":
		m.Operation = &pb.ModifyStep_Min{Min: n}
	}
	return m
}
