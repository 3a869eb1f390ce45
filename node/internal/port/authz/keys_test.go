package authz

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"hash/maphash"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/router"
)

func shopRights(t *testing.T) *access.Rights {
	t.Helper()
	d, err := access.Parse("f", []byte(`principals:
  - name: ops
    grants: [{admin: true}]
  - name: shop
    grants: [{on: {prefix: r/}, may: read}, {on: {prefix: w/}, may: write}, {on: {prefix: x/}, may: [read, write]}]
`))
	if err != nil {
		t.Fatal(err)
	}
	return d.Compile().Of("shop")
}

// Every request is checked in both forms in which it can come.
func TestOperationsNeedRightsOnAllTheirKeys(t *testing.T) {
	r := shopRights(t)
	k := func(s string) []byte { return []byte(s) }
	uk := func(s string) []byte { return base.UserKey([]byte(s)) }
	end := func(s string) []byte {
		if s == "" {
			return base.UserEnd()
		}
		return uk(s)
	}
	v := uint64(1)
	ranged := func(code wire.OpCode, from, to string, flags uint8) *wire.Op {
		return &wire.Op{Code: code, Key: uk(from), Value: end(to), Flags: flags}
	}
	put := func(key string) *pb.BatchStep {
		return &pb.BatchStep{Step: &pb.BatchStep_Put{Put: &pb.PutStep{Key: k(key)}}}
	}
	check := func(key string) *pb.BatchStep {
		return &pb.BatchStep{Step: &pb.BatchStep_Check{Check: &pb.CheckStep{Key: k(key)}}}
	}
	modify := func(s *pb.ModifyStep) *pb.BatchRequest {
		return &pb.BatchRequest{Steps: []*pb.BatchStep{{Step: &pb.BatchStep_Modify{Modify: s}}}}
	}
	batch := func(subs ...wire.Sub) *wire.Op {
		op := &wire.Op{Code: wire.OpBatch, Key: subs[0].Key}
		for _, s := range subs {
			op.Value = s.Append(op.Value)
		}
		return op
	}
	for _, c := range []struct {
		name string
		req  any
		op   *wire.Op
		want access.Verb // the right that is missing, 0: none
	}{
		{"get", &pb.GetRequest{Key: k("r/1")}, &wire.Op{Code: wire.OpGet, Key: uk("r/1")}, 0},
		{"get of what may be written", &pb.GetRequest{Key: k("w/1")}, &wire.Op{Code: wire.OpGet, Key: uk("w/1")}, access.Read},
		{"one key of several", &pb.MultiGetRequest{Keys: [][]byte{k("r/1"), k("a")}}, nil, access.Read},
		{"view of what may be written", &pb.OpenViewRequest{Narrow: true, Ranges: []*pb.ViewRange{{Start: k("w"), End: k("x")}}}, nil, access.Read},
		{"put", &pb.PutRequest{Key: k("w/1")}, &wire.Op{Code: wire.OpPut, Key: uk("w/1")}, 0},
		{"put of what may be read", &pb.PutRequest{Key: k("r/1")}, &wire.Op{Code: wire.OpPut, Key: uk("r/1")}, access.Write},
		{"condition reads", &pb.PutRequest{Key: k("w/1"), IfVersion: &v},
			&wire.Op{Code: wire.OpPut, Key: uk("w/1"), Flags: wire.FlagIfVersion}, access.Read},
		{"condition", &pb.DeleteRequest{Key: k("x/1"), IfVersion: &v},
			&wire.Op{Code: wire.OpDelete, Key: uk("x/1"), Flags: wire.FlagIfVersion}, 0},
		{"scan", &pb.ScanRequest{Start: k("r/"), End: k("r0")}, ranged(wire.OpScan, "r/", "r0", 0), 0},
		{"scan over the end", &pb.ScanRequest{Start: k("r/"), End: k("r1")}, ranged(wire.OpScan, "r/", "r1", 0), access.Read},
		{"scan to the end", &pb.ScanRequest{Start: k("r/")}, ranged(wire.OpScan, "r/", "", 0), access.Read},
		{"scan down", &pb.ScanRequest{Start: k("r"), End: k("r0"), Reverse: true},
			ranged(wire.OpScan, "r", "r0", wire.FlagReverse), access.Read},
		{"scan of everything", &pb.ScanRequest{}, ranged(wire.OpScan, "", "", 0), access.Read},
		{"delete range", &pb.DeleteRangeRequest{Start: k("w/"), End: k("w/5")}, ranged(wire.OpDeleteRange, "w/", "w/5", 0), 0},
		{"delete range over the end", &pb.DeleteRangeRequest{Start: k("w/"), End: k("x")},
			ranged(wire.OpDeleteRange, "w/", "x", 0), access.Write},
		{"batch", &pb.BatchRequest{Steps: []*pb.BatchStep{put("w/1"), put("x/1"), check("r/1")}}, batch(
			wire.Sub{Code: wire.OpPut, Key: uk("w/1")}, wire.Sub{Code: wire.OpPut, Key: uk("x/1")},
			wire.Sub{Code: wire.OpCheckAbsent, Key: uk("r/1")}), 0},
		{"batch with a check", &pb.BatchRequest{Steps: []*pb.BatchStep{put("w/1"), check("w/1")}}, batch(
			wire.Sub{Code: wire.OpPut, Key: uk("w/1")}, wire.Sub{Code: wire.OpCheckValue, Key: uk("w/1")}), access.Read},
		{"batch that deletes", &pb.BatchRequest{Steps: []*pb.BatchStep{{Step: &pb.BatchStep_DeleteRange{
			DeleteRange: &pb.DeleteRangeStep{Start: k("w/"), End: k("y")}}}}}, batch(
			wire.Sub{Code: wire.OpDeleteRange, Key: uk("w/"), Value: uk("y")}), access.Write},
		{"put with a TTL", modify(&pb.ModifyStep{Key: k("w/1"), Operation: &pb.ModifyStep_Put{}}),
			batch(wire.Sub{Code: wire.OpPutFor, Key: uk("w/1")}), 0},
		{"add reads", modify(&pb.ModifyStep{Key: k("w/1"), Operation: &pb.ModifyStep_Add{}}),
			batch(wire.Sub{Code: wire.OpAdd, Key: uk("w/1")}), access.Read},
		{"touch writes", modify(&pb.ModifyStep{Key: k("r/1"), Operation: &pb.ModifyStep_Touch{}}),
			batch(wire.Sub{Code: wire.OpTouch, Key: uk("r/1")}), access.Write},
		{"the step of a standby", &pb.GetRequest{Key: k("r/1")}, &wire.Op{Code: wire.OpGet, Key: []byte(wire.StepKey)}, 0},
		{"unknown request", &pb.InitRequest{}, &wire.Op{Code: wire.OpReadIndex, Key: uk("r/1")}, access.Write},
	} {
		if got := deniedIn(r, c.req).verb; got != c.want {
			t.Errorf("%s: denied %q, want %q", c.name, got, c.want)
		}
		if c.op == nil {
			continue
		}
		if got := deniedOp(r, c.op).verb; got != c.want {
			t.Errorf("%s on a stream: denied %q, want %q", c.name, got, c.want)
		}
	}
}

func TestResolvingAWriteNeedsOnlyTheRightToWrite(t *testing.T) {
	for _, c := range []struct {
		key, end string
		rows     uint32
		want     access.Verb
	}{{"w/1", "w/1\x00", 2, 0}, {"r/1", "r/1\x00", 2, access.Write}, {"w/1", "w/1\x00", 1, access.Read}, {"w/1", "w/2", 2, access.Read}} {
		s := wire.CheckRange(base.UserKey([]byte(c.key)), base.UserKey([]byte(c.end)), c.rows, 0)
		if got := deniedSub(shopRights(t), &s).verb; got != c.want {
			t.Errorf("%d rows in [%q, %q): denied %q, want %q", c.rows, c.key, c.end, got, c.want)
		}
	}
}

func TestShardsAreCutToWhatTheCallerMayKnow(t *testing.T) {
	r := shopRights(t)
	d := &base.Descriptor{Shard: 2, Start: base.UserKey([]byte("secret")), End: base.UserEnd(), NextReplicaID: 1}
	for _, c := range []struct {
		asked   string
		reverse bool
		want    string
	}{
		{"", false, "w/ x0"},
		{"x/5", false, "w/ x0"},
		{"t", false, "t x0"},
		{"z", true, "w/ z"},
	} {
		var asked []byte
		if c.asked != "" {
			asked = base.UserKey([]byte(c.asked))
		}
		got := narrow(r, d, asked, c.reverse)
		if s := fmt.Sprintf("%s %s", got.Start[1:], got.End[1:]); s != c.want || got.Validate() != nil {
			t.Errorf("%q: %q, want %q", c.asked, s, c.want)
		}
	}
	d.Start = base.UserKey([]byte("y"))
	if got := narrow(r, d, nil, false); got != nil {
		t.Errorf("a shard without any right: %v", got)
	}
}

// The range of a key of the maximum length ends at the end of its prefix; see wire.ShortBound.
func TestAGrantOnOneLongKeyCoversItsRange(t *testing.T) {
	key := strings.Repeat("k", base.MaxKeySize)
	d, err := access.Parse("f", []byte("principals: [{name: ops, grants: [{admin: true}]}, {name: shop, grants: [{on: {key: "+key+"}, may: read}]}]"))
	if err != nil {
		t.Fatal(err)
	}
	rights, end := d.Compile().Of("shop"), base.PrefixEnd([]byte(key))
	if deniedRange(rights, access.Read, []byte(key), end).verb != 0 {
		t.Error("a scan of the key is denied")
	}
	if deniedRange(rights, access.Write, []byte(key), end).verb == 0 || deniedRange(rights, access.Read, []byte(key), []byte("l")).verb == 0 {
		t.Error("more than the grant is allowed")
	}
}

func TestLocksHideWhatTheCallerMayNotRead(t *testing.T) {
	d, err := access.Parse("f", []byte("principals: [{name: ops, grants: [{admin: true}]}, {name: shop, grants: [{on: {prefix: r/}, may: read}]}]"))
	if err != nil {
		t.Fatal(err)
	}
	p := &authorization{who: caller.Identity{Principal: "shop"}, set: d.Compile(), rights: d.Compile().Of("shop")}
	v := viewer{p, maphash.MakeSeed()}
	resp := &pb.ListLocksResponse{Locks: []*pb.Lock{{Client: "secret:1", Keys: []*pb.LockedKeys{
		{Start: []byte("\x02r/1"), End: []byte("\x02secret")}, {Start: []byte("\x02secret")},
	}}}}
	if err := v.redact(pb.AdminService_ListLocks_FullMethodName, &pb.ListLocksRequest{}, resp); err != nil || strings.Contains(resp.String(), "secret") ||
		!strings.Contains(resp.String(), "r/1") {
		t.Errorf("%v, %v", resp, err)
	}
	if err := v.redact(pb.AdminService_ListLocks_FullMethodName, &pb.ListLocksRequest{Key: []byte("secret")}, resp); status.Code(err) != codes.PermissionDenied {
		t.Errorf("a request about a hidden key: %v", err)
	}
}

// forgeToken encodes a read token, as any client can.
func forgeToken(rd router.Read) []byte {
	s := rd.Condition()
	b := binary.BigEndian.AppendUint64(s.Append([]byte{1}), 0)
	return binary.BigEndian.AppendUint32(b, crc32.ChecksumIEEE(b))
}

func TestATokenNeedsTheRightToReadItsKeys(t *testing.T) {
	key := func(s string) []byte { return base.UserKey([]byte(s)) }
	for token, want := range map[string]access.Verb{
		string(forgeToken(router.Read{Key: key("r/1")})):                     0,
		string(forgeToken(router.Read{Key: key("w/1")})):                     access.Read,
		string(forgeToken(router.Read{Key: key("r/"), End: key("r0")})):      0,
		string(forgeToken(router.Read{Key: key("r/"), End: base.UserEnd()})): access.Read,
	} {
		tokens := [][]byte{[]byte(token)}
		for _, req := range []any{&pb.CommitRequest{ReadTokens: tokens}, &pb.ClaimRequest{ReadTokens: tokens}} {
			if got := deniedIn(shopRights(t), req).verb; got != want {
				t.Errorf("%T %v: denied %q, want %q", req, req, got, want)
			}
		}
	}
}

func TestAStateTokenNeedsTheRightToReadItsFirstPage(t *testing.T) {
	for prefix, want := range map[string]access.Verb{"r": 0, "w": access.Read} {
		token := []byte{3, 0, 1, 1, 1, 1, 0, 1, 1} // of a page with one row
		start, end := base.UserKey([]byte(prefix+"/")), base.UserKey([]byte(prefix+"0"))
		for _, key := range [][]byte{base.UserStart(), base.UserEnd(), nil, nil, start, end} {
			token = append(append(token, byte(len(key))), key...)
		}
		read, key := &pb.ReadOptions{StateToken: append(token, make([]byte, crc32.Size)...)}, []byte("r/1")
		for _, req := range []any{
			&pb.GetRequest{Key: key, Read: read}, &pb.MultiGetRequest{Keys: [][]byte{key}, Read: read},
			&pb.ScanRequest{Start: key, End: []byte("r/2"), Read: read},
		} {
			if got := deniedIn(shopRights(t), req).verb; got != want {
				t.Errorf("%T after a page of %s: denied %q, want %q", req, prefix, got, want)
			}
		}
	}
}

func TestLocksNeedTheRightsToTheirKeys(t *testing.T) {
	keys := func(key string) [][]byte { return [][]byte{[]byte(key)} }
	claim := func(key string) []byte { // as any client can forge it
		b := append(append([]byte{4}, bytes.Repeat([]byte{1}, 17)...), router.LockSteps(base.UserKey([]byte(key)))...)
		return binary.BigEndian.AppendUint32(b, crc32.ChecksumIEEE(b))
	}
	read := [][]byte{forgeToken(router.Read{Key: base.UserKey([]byte("w/1"))})}
	index := &pb.BatchStep{Step: &pb.BatchStep_IndexStamped{IndexStamped: &pb.IndexStampedStep{Key: []byte("r/1")}}}
	for req, want := range map[any]access.Verb{
		&pb.LockRequest{Keys: keys("r/1")}:                                                access.Write,
		&pb.LockRequest{Keys: keys("w/1")}:                                                access.Read,
		&pb.LockRequest{First: &pb.LockRange{Start: []byte("r/"), End: []byte("r0")}}:     access.Write,
		&pb.LockRequest{First: &pb.LockRange{Start: []byte("w/"), End: []byte("w0")}}:     access.Read,
		&pb.LockRequest{Protect: &pb.Protect{Keys: keys("r/1")}}:                          0,
		&pb.LockRequest{Protect: &pb.Protect{Keys: keys("w/1")}}:                          access.Read,
		&pb.LockRequest{Protect: &pb.Protect{Scan: &pb.ScanRequest{Start: []byte("r/")}}}: access.Read,
		&pb.LockRequest{Protect: &pb.Protect{ReadTokens: read}}:                           access.Read,
		&pb.LockRequest{ReadTokens: read}:                                                 access.Read,
		&pb.BeginRequest{ReadTokens: read}:                                                access.Read,
		&pb.LockRequest{Claim: claim("w/1")}:                                              0,
		&pb.LockRequest{Claim: claim("r/1")}:                                              access.Write,
		&pb.CommitRequest{Claim: claim("r/1")}:                                            access.Write,
		&pb.BatchRequest{Steps: []*pb.BatchStep{index}}:                                   access.Write,
	} {
		if got := deniedIn(shopRights(t), req).verb; got != want {
			t.Errorf("%T %v: denied %q, want %q", req, req, got, want)
		}
	}
}
