package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/wire"
)

// The keys of this test are points in order: a a0 a1 b b0 ... z1. A cell is the keys from one point to the next.
const points = 26 * 3

func point(i int) string { return string(rune('a'+i/3)) + []string{"", "0", "1"}[i%3] }

// secret is in every key and value that no document lets the principal see. Shards begin at such keys too.
const secret = "SECRET"

var secretCells = []int{7*3 + 2, 16*3 + 2} // h1SECRET and q1SECRET lie there

func secretKey(cell int) string { return point(cell) + secret }

// cellRights is what a document allows, by cells and by points: the model that the product is compared with.
type cellRights struct {
	yaml         string
	cell, single map[access.Verb]*[points]bool
}

func randomRights(rng *rand.Rand) *cellRights {
	r := &cellRights{cell: map[access.Verb]*[points]bool{}, single: map[access.Verb]*[points]bool{}}
	for _, v := range []access.Verb{access.Read, access.Write} {
		r.cell[v], r.single[v] = new([points]bool), new([points]bool)
	}
	var grants []string
	for len(grants) < 1+rng.IntN(5) {
		verbs := [][]access.Verb{{access.Read}, {access.Write}, {access.Read, access.Write}}[rng.IntN(3)]
		from := rng.IntN(points)
		to, on := from+1+rng.IntN(min(20, points-from)), ""
		switch rng.IntN(4) {
		case 0:
			on = fmt.Sprintf("key: %q", point(from))
			for _, v := range verbs {
				r.single[v][from] = true
			}
			to = from
		case 1:
			from, to = from/3*3, from/3*3+3
			on = fmt.Sprintf("prefix: %q", point(from))
		default:
			on = fmt.Sprintf("from: %q, to: %q", point(from), point(to))
		}
		if slices.ContainsFunc(secretCells, func(c int) bool { return from <= c && c < to }) {
			continue
		}
		var names []string
		for _, v := range verbs {
			names = append(names, v.String())
			for c := from; c < to; c++ {
				r.cell[v][c] = true
			}
		}
		grants = append(grants, fmt.Sprintf("{on: {%s}, may: [%s]}", on, strings.Join(names, ", ")))
	}
	r.yaml = "  - name: shop\n    grants: [" + strings.Join(grants, ", ") + "]\n"
	return r
}

func (r *cellRights) key(v access.Verb, i int) bool { return r.cell[v][i] || r.single[v][i] }

func (r *cellRights) span(v access.Verb, i, j int) bool {
	return !slices.Contains(r.cell[v][i:j], false)
}

// keyOp is an operation on points: a key i, or the range from i to j. A batch has steps.
type keyOp struct {
	code      wire.OpCode
	i, j      int
	flags     uint8
	value     string
	steps     []keyOp
	several   []int // of a multi-get
	anyOfThem bool  // read at a follower
}

func (r *cellRights) randomOp(rng *rand.Rand, n int) keyOp {
	i := rng.IntN(points)
	for range 6 { // mostly where something is allowed
		if r.key(access.Read, i) || r.key(access.Write, i) {
			break
		}
		i = rng.IntN(points)
	}
	o := keyOp{i: i, j: min(points, i+1+rng.IntN(4)), value: fmt.Sprint("v", n), anyOfThem: rng.IntN(2) == 0}
	o.code = []wire.OpCode{wire.OpGet, wire.OpGet, wire.OpScan, wire.OpPut, wire.OpPut, wire.OpDelete, wire.OpDeleteRange, wire.OpBatch}[rng.IntN(8)]
	switch o.code {
	case wire.OpGet:
		if rng.IntN(2) == 0 {
			o.several = []int{i, min(points-1, i+rng.IntN(3))}
		}
	case wire.OpScan:
		o.flags = []uint8{0, wire.FlagReverse, wire.FlagKeysOnly}[rng.IntN(3)]
	case wire.OpPut, wire.OpDelete:
		o.flags = []uint8{0, 0, wire.FlagIfVersion}[rng.IntN(3)]
	case wire.OpBatch:
		for k := range 1 + rng.IntN(3) {
			at := min(points-1, i+k)
			o.steps = append(o.steps, keyOp{
				code: []wire.OpCode{wire.OpPut, wire.OpDelete, wire.OpDeleteRange, wire.OpCheckPresent, wire.OpCheckValue}[rng.IntN(5)],
				i:    at, j: min(points, at+1+rng.IntN(2)), value: o.value,
			})
		}
	}
	return o
}

func (r *cellRights) allows(o keyOp) bool {
	for _, i := range o.several {
		if !r.key(access.Read, i) {
			return false
		}
	}
	switch o.code {
	case wire.OpScan:
		return r.span(access.Read, o.i, o.j)
	case wire.OpPut, wire.OpDelete:
		return r.key(access.Write, o.i) && (o.flags&wire.FlagIfVersion == 0 || r.key(access.Read, o.i))
	case wire.OpDeleteRange:
		return r.span(access.Write, o.i, o.j)
	case wire.OpBatch:
		return !slices.ContainsFunc(o.steps, func(s keyOp) bool { return !r.allows(s) })
	}
	return r.key(access.Read, o.i) // a get, a check
}

// apply does to the rows what an operation that has succeeded did.
func (o keyOp) apply(rows map[string]string) {
	switch o.code {
	case wire.OpPut:
		rows[point(o.i)] = o.value
	case wire.OpDelete:
		delete(rows, point(o.i))
	case wire.OpDeleteRange:
		maps.DeleteFunc(rows, func(k, _ string) bool { return k >= point(o.i) && k < point(o.j) })
	case wire.OpBatch:
		for _, s := range o.steps {
			s.apply(rows)
		}
	}
}

// call makes the operation by a call.
func (o keyOp) call(ctx context.Context, kv pb.KVServiceClient) (proto.Message, error) {
	from, to := []byte(point(o.i)), []byte(point(o.j))
	read, version := &pb.ReadOptions{AtFollower: o.anyOfThem}, (*uint64)(nil)
	if o.flags&wire.FlagIfVersion != 0 {
		version = new(uint64)
	}
	switch o.code {
	case wire.OpGet:
		if o.several == nil {
			return kv.Get(ctx, &pb.GetRequest{Key: from, Read: read})
		}
		req := &pb.MultiGetRequest{Read: read}
		for _, i := range o.several {
			req.Keys = append(req.Keys, []byte(point(i)))
		}
		return kv.MultiGet(ctx, req)
	case wire.OpScan:
		return kv.Scan(ctx, &pb.ScanRequest{Start: from, End: to, Read: read, Reverse: o.flags&wire.FlagReverse != 0,
			KeysOnly: o.flags&wire.FlagKeysOnly != 0})
	case wire.OpPut:
		return kv.Put(ctx, &pb.PutRequest{Key: from, Value: []byte(o.value), IfVersion: version})
	case wire.OpDelete:
		return kv.Delete(ctx, &pb.DeleteRequest{Key: from, IfVersion: version})
	case wire.OpDeleteRange:
		return kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Start: from, End: to, Unbounded: true})
	}
	req := &pb.BatchRequest{}
	for _, s := range o.steps {
		key, end := []byte(point(s.i)), []byte(point(s.j))
		step := &pb.BatchStep{}
		switch s.code {
		case wire.OpPut:
			step.Step = &pb.BatchStep_Put{Put: &pb.PutStep{Key: key, Value: []byte(s.value)}}
		case wire.OpDelete:
			step.Step = &pb.BatchStep_Delete{Delete: &pb.DeleteStep{Key: key}}
		case wire.OpDeleteRange:
			step.Step = &pb.BatchStep_DeleteRange{DeleteRange: &pb.DeleteRangeStep{Start: key, End: end, Unbounded: true}}
		case wire.OpCheckPresent:
			step.Step = &pb.BatchStep_Check{Check: &pb.CheckStep{Key: key, Condition: &pb.CheckStep_Present{Present: true}}}
		case wire.OpCheckValue:
			step.Step = &pb.BatchStep_Check{Check: &pb.CheckStep{Key: key, Condition: &pb.CheckStep_Value{Value: []byte(s.value)}}}
		}
		req.Steps = append(req.Steps, step)
	}
	return kv.Batch(ctx, req)
}

// byClient makes the operation with the Go client, which knows shards by what the principal may know of them. Batches are
// left to the other ways.
func (o keyOp) byClient(ctx context.Context, db *client.DB) error {
	key, all := []byte(point(o.i)), db.All()
	span, err := db.Range(key, []byte(point(o.j)))
	if err != nil {
		return err
	}
	switch o.code {
	case wire.OpGet:
		_, err = all.Get(ctx, key)
	case wire.OpScan:
		for _, err = range span.Scan(ctx) {
			if err != nil {
				break
			}
		}
	case wire.OpPut:
		if o.flags&wire.FlagIfVersion != 0 {
			_, err = all.CompareAndSwap(ctx, key, 0, []byte(o.value))
		} else {
			_, err = all.Put(ctx, key, []byte(o.value))
		}
	case wire.OpDelete:
		if o.flags&wire.FlagIfVersion != 0 {
			err = all.CompareAndDelete(ctx, key, 0)
		} else {
			err = all.Delete(ctx, key)
		}
	case wire.OpDeleteRange:
		err = span.DeleteAll(ctx)
	}
	return err
}

// onStream returns the operation for a stream, for a shard as it is or was.
func (o keyOp) onStream(at *pb.ShardInfo) wire.Op {
	op := wire.Op{Code: o.code, Shard: base.ShardID(at.ShardId), Version: at.Version, Req: 1, Flags: o.flags, Key: base.UserKey([]byte(point(o.i)))}
	if o.anyOfThem && op.Code.IsRead() {
		op.Flags |= wire.FlagFollower
	}
	switch o.code {
	case wire.OpScan, wire.OpDeleteRange:
		op.Value = base.UserKey([]byte(point(o.j)))
	case wire.OpPut:
		op.Value = []byte(o.value)
	case wire.OpBatch:
		for i, s := range o.steps {
			sub := wire.Sub{Code: s.code, Key: base.UserKey([]byte(point(s.i)))}
			switch s.code {
			case wire.OpPut, wire.OpCheckValue:
				sub.Value = []byte(s.value)
			case wire.OpDeleteRange:
				sub.Value = base.UserKey([]byte(point(s.j)))
			}
			if i == 0 {
				op.Key = sub.Key
			}
			op.Value = sub.Append(op.Value)
		}
	}
	return op
}

// keysTest is one principal in a cluster.
type keysTest struct {
	*testing.T
	ps     []*proc    // as the admin
	as     []*visitor // as the principal, at each node
	ops    []*opClient
	db     *client.DB
	rows   map[string]string
	shards []*pb.ShardInfo // as they are and were
	n      int
}

// hides fails the test if a response has a secret.
func (k *keysTest) hides(what string, at *visitor, response string) {
	k.Helper()
	if strings.Contains(response, secret) {
		k.Errorf("%s at n%s tells a key that the caller may not read: %.500s", what, at.name, response)
	}
}

// operate makes random operations through every node, as calls and on streams, with present routes and old ones.
func (k *keysTest) operate(rng *rand.Rand, r *cellRights, count int) {
	ctx := testContext(k.T)
	for range count {
		k.n++
		o, at := r.randomOp(rng, k.n), rng.IntN(len(k.as))
		v, allowed := k.as[at], r.allows(o)
		what := fmt.Sprintf("%s %+v at n%s by %s", o.code, o, v.name, r.yaml)
		if o.several == nil && o.code != wire.OpBatch && rng.IntN(3) == 0 {
			err := o.byClient(ctx, k.db)
			if denied := errors.Is(err, client.ErrDenied); denied == allowed {
				k.Fatalf("client: denied %v: %s: %v", denied, what, err)
			}
			if allowed && err != nil && !errors.Is(err, client.ErrNotFound) && !errors.Is(err, client.ErrConflict) {
				k.Fatalf("client: %s: %v", what, err)
			}
			if err == nil {
				o.apply(k.rows)
			}
			k.hides(what, v, fmt.Sprint(err))
			continue
		}
		if o.several == nil && rng.IntN(2) == 0 {
			op, c := o.onStream(k.shards[rng.IntN(len(k.shards))]), k.ops[at]
			c.send(op)
			resp, err := c.next()
			if err != nil {
				k.Fatalf("%s: %v", what, err)
			}
			if denied := resp.Flags&wire.FlagDenied != 0; denied == allowed {
				k.Fatalf("stream: denied %v: %s: %s %q", denied, what, resp.Code, resp.Payload)
			}
			if resp.Code == wire.OK {
				o.apply(k.rows)
			}
			k.hides(what, v, string(resp.Payload))
			continue
		}
		resp, err := o.call(ctx, v.kv())
		if denied := status.Code(err) == codes.PermissionDenied; denied == allowed {
			k.Fatalf("call: denied %v: %s: %v", denied, what, err)
		}
		k.hides(what, v, fmt.Sprint(err))
		if err != nil {
			continue
		}
		o.apply(k.rows)
		k.hides(what, v, prototext.Format(resp))
		if page, ok := resp.(*pb.ScanResponse); ok {
			want := 0
			for key := range k.rows {
				if key >= point(o.i) && key < point(o.j) {
					want++
				}
			}
			if len(page.Rows) != want {
				k.Fatalf("%s: %d rows, want %d", what, len(page.Rows), want)
			}
		}
	}
	all, err := k.ps[0].kv().Scan(ctx, &pb.ScanRequest{})
	if err != nil {
		k.Fatal(err)
	}
	got := map[string]string{}
	for _, row := range all.Rows {
		if !strings.Contains(string(row.Key), secret) {
			got[string(row.Key)] = string(row.Value)
		}
	}
	if !maps.Equal(got, k.rows) {
		k.Fatalf("rows %v, want %v: an operation that was denied has done something", got, k.rows)
	}
}

// ask looks for secrets in everything that shows keys beside those that were asked for.
func (k *keysTest) ask() {
	ctx := testContext(k.T)
	for _, v := range k.as {
		responses := map[string]proto.Message{
			pb.AdminService_Top_FullMethodName: &pb.TopRequest{}, pb.AdminService_HotMap_FullMethodName: &pb.HotMapRequest{},
			pb.AdminService_Health_FullMethodName:        &pb.HealthRequest{Findings: true},
			pb.AdminService_ClusterStatus_FullMethodName: &pb.ClusterStatusRequest{},
			pb.AdminService_ListNodes_FullMethodName:     &pb.ListNodesRequest{},
		}
		for method, req := range responses {
			resp := map[string]proto.Message{
				pb.AdminService_Top_FullMethodName: &pb.TopResponse{}, pb.AdminService_HotMap_FullMethodName: &pb.HotMapResponse{},
				pb.AdminService_Health_FullMethodName:        &pb.HealthResponse{},
				pb.AdminService_ClusterStatus_FullMethodName: &pb.ClusterStatusResponse{},
				pb.AdminService_ListNodes_FullMethodName:     &pb.ListNodesResponse{},
			}[method]
			err := v.conn.Invoke(ctx, method, req, resp)
			k.hides(method, v, fmt.Sprint(err, prototext.Format(resp)))
		}
		for _, s := range k.shards {
			resp, err := v.admin().HotKeys(ctx, &pb.HotKeysRequest{ShardId: s.ShardId})
			k.hides("hot keys", v, fmt.Sprint(err, prototext.Format(resp)))
		}
		for i := range points {
			resp, err := pb.NewRouteServiceClient(v.conn).Lookup(ctx, &pb.LookupRequest{
				Key: base.UserKey([]byte(point(i))), Limit: 100, Reverse: i%2 == 0,
			})
			k.hides("look-up", v, fmt.Sprint(err, prototext.Format(resp)))
		}
		page, err := v.web.Get("https://" + v.n.HTTPAddr() + "/metrics")
		if err != nil {
			k.Fatal(err)
		}
		text, err := io.ReadAll(page.Body)
		page.Body.Close()
		if err != nil || page.StatusCode != http.StatusOK {
			k.Fatal(page.Status, err)
		}
		k.hides("/metrics", v, string(text))
	}
}

// A principal uses the keys of its grants and nothing else, and learns of no other, whichever way it asks: at leaders,
// followers and nodes without a replica, before and after splits and merges, with a route that is right or old.
func TestNoKeyOutsideTheGrantsIsUsedOrShown(t *testing.T) {
	inVirtualTime(t, testNoKeyOutsideTheGrantsIsUsedOrShown)
}

func testNoKeyOutsideTheGrantsIsUsedOrShown(t *testing.T) {
	if testing.Short() {
		t.Skip("makes thousands of calls over TLS, which is slow under the race detector; not with -short")
	}
	seed := startSeed(t)
	rng := rand.New(rand.NewPCG(uint64(seed), 1))
	ca := pkitest.New(t, base.ClusterID{})
	k := &keysTest{T: t, ps: securedProcs(t, ca, 4), rows: map[string]string{}}
	ctx := testContext(t)
	applyRights(t, k.ps[0], "  - {name: shop}\n")
	for _, c := range secretCells {
		if _, err := k.ps[0].kv().Put(ctx, &pb.PutRequest{Key: []byte(secretKey(c)), Value: []byte(secret)}); err != nil {
			t.Fatal(err)
		}
	}
	shop := ca.Client("shop")
	for _, p := range k.ps {
		v := &visitor{name: p.name, files: shop}
		v.connect(t, p)
		k.as = append(k.as, v)
	}
	var err error
	if k.db, err = openDB(ctx, t, addrs(k.ps), client.WithTLS(shop.CA, shop.Cert, shop.Key)); err != nil {
		t.Fatal(err)
	}
	defer k.db.Close()
	split := func(keys ...string) func() {
		return func() {
			spec := &pb.JobSpec{Kind: "split"}
			for _, key := range keys {
				spec.Keys = append(spec.Keys, base.UserKey([]byte(key)))
			}
			k.ps[0].job(spec)
		}
	}
	for _, phase := range []struct {
		name   string
		shards int
		change func()
	}{
		{"one shard", 1, func() {}},
		{"split at secret keys", 3, split(secretKey(secretCells[0]), secretKey(secretCells[1]))},
		{"split at the ends of grants", 5, split("c0", "m1")},
		{"merged", 4, func() { mergeFirst(t, k.ps[1]) }},
		{"merged over a secret key", 3, func() { mergeFirst(t, k.ps[2]) }},
	} {
		phase.change()
		k.know(phase.shards)
		k.ops = nil
		for _, v := range k.as {
			k.ops = append(k.ops, openOps(t, v.proc, rpc.ClassClient))
		}
		for range 2 {
			r := randomRights(rng)
			applyRights(t, k.ps[0], r.yaml)
			k.operate(rng, r, 150)
		}
		if phase.shards > 1 { // what must not be seen is there to see
			eventually(t, "an admin sees where shards begin", func(ctx context.Context) error {
				top, err := k.ps[0].admin().Top(ctx, &pb.TopRequest{})
				if err == nil && !strings.Contains(prototext.Format(top), secret) {
					err = errPending
				}
				return err
			})
		}
		k.ask()
		if t.Failed() {
			t.Fatal("after: " + phase.name)
		}
	}
}

// know adds the shards as they are now to those of before, once the index has so many.
func (k *keysTest) know(count int) {
	eventually(k.T, "the index has the shards", func(ctx context.Context) error {
		now, err := userShards(ctx, k.ps[0])
		if err != nil || len(now) != count {
			return fmt.Errorf("%d shards, want %d: %w", len(now), count, err)
		}
		k.shards = append(now, k.shards...)
		return nil
	})
}
