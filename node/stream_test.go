package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/cluster/membership"
)

// opClient speaks the raw protocol of operation streams.
type opClient struct {
	t    *testing.T
	s    *rpc.Stream
	rest []byte
	stop context.CancelFunc
}

func openOps(t *testing.T, p *proc, class rpc.Class) *opClient {
	t.Helper()
	ctx, cancel := context.WithCancel(testContext(t))
	t.Cleanup(cancel)
	s, err := rpc.OpenBatch(ctx, p.conn, class)
	if err != nil {
		t.Fatal(err)
	}
	return &opClient{t: t, s: s, stop: cancel}
}

func (c *opClient) send(ops ...wire.Op) {
	c.t.Helper()
	var n int
	for i := range ops {
		n += ops[i].Size()
	}
	buf := rpc.GetBuffer(n)
	for i := range ops {
		buf = ops[i].Append(buf)
	}
	if err := c.s.Send(buf); err != nil {
		c.t.Fatal(err)
	}
}

func (c *opClient) next() (wire.Response, error) {
	for len(c.rest) == 0 {
		b, err := c.s.Recv()
		if err != nil {
			return wire.Response{}, err
		}
		c.rest = b
	}
	var resp wire.Response
	rest, err := wire.DecodeResponse(c.rest, &resp)
	c.rest = rest
	return resp, err
}

// responses collects n responses by request id; an id that is answered twice fails the test.
func (c *opClient) responses(n int) map[uint64]wire.Response {
	c.t.Helper()
	out := map[uint64]wire.Response{}
	for range n {
		resp, err := c.next()
		if err != nil {
			c.t.Fatal(err)
		}
		if old, dup := out[resp.Req]; dup {
			c.t.Fatalf("request %d answered twice: %v, %v", resp.Req, old.Code, resp.Code)
		}
		out[resp.Req] = resp
	}
	return out
}

// oneNode starts a cluster of one node with one shard and returns the shard's descriptor.
func oneNode(t *testing.T) (*proc, *base.Descriptor) {
	t.Helper()
	return oneNodeWith(t, nil)
}

func oneNodeWith(t *testing.T, tune func(*Config)) (*proc, *base.Descriptor) {
	t.Helper()
	p := newProc(t, "one")
	p.tune = tune
	p.start()
	initAll(t, p, []*proc{p}, 1)
	settled(t, p, 1)
	d, ok := p.n.member.Load().store.Descriptor(2)
	if !ok {
		t.Fatal("no shard 2")
	}
	return p, d
}

func op(d *base.Descriptor, code wire.OpCode, req uint64, key, value string) wire.Op {
	o := wire.Op{Code: code, Req: req, Shard: d.Shard, Version: d.Epoch.Version, Key: base.UserKey([]byte(key))}
	if code == wire.OpScan || code == wire.OpDeleteRange {
		o.Value = base.UserKey([]byte(value))
	} else if value != "" {
		o.Value = []byte(value)
	}
	return o
}

func TestFrameOfManyOperationsIsAnsweredOnce(t *testing.T) {
	inVirtualTime(t, testFrameOfManyOperationsIsAnsweredOnce)
}

func testFrameOfManyOperationsIsAnsweredOnce(t *testing.T) {
	p, d := oneNode(t)
	c := openOps(t, p, rpc.ClassClient)
	var ops []wire.Op
	for i := range 200 {
		ops = append(ops, op(d, wire.OpPut, uint64(i), fmt.Sprintf("key-%03d", i), strings.Repeat("v", i*20)))
	}
	c.send(ops...)
	for req, resp := range c.responses(200) {
		if resp.Code != wire.OK || resp.Arg == 0 {
			t.Fatalf("put %d: %v %s", req, resp.Code, resp.Payload)
		}
	}
	ops = ops[:0]
	for i := range 200 {
		ops = append(ops, op(d, wire.OpGet, uint64(i), fmt.Sprintf("key-%03d", i), ""))
		ops = append(ops, op(d, wire.OpScan, uint64(1000+i), fmt.Sprintf("key-%03d", i), "key-999"))
	}
	ops = append(ops, op(d, wire.OpGet, 5000, "absent", ""))
	c.send(ops...)
	got := c.responses(401)
	for i := range 200 {
		if resp := got[uint64(i)]; resp.Code != wire.OK || len(resp.Payload) != i*20 {
			t.Errorf("get %d: %v, %d bytes", i, resp.Code, len(resp.Payload))
		}
		resp := got[uint64(1000+i)]
		var row wire.Row
		if _, err := wire.DecodeRow(resp.Payload, &row); resp.Code != wire.OK || err != nil {
			t.Fatalf("scan %d: %v %v", i, resp.Code, err)
		}
		if want := fmt.Sprintf("\x02key-%03d", i); string(row.Key) != want {
			t.Errorf("scan %d starts at %q, want %q", i, row.Key, want)
		}
	}
	if got[5000].Code != wire.NotFound {
		t.Errorf("absent key: %v", got[5000].Code)
	}
	if err := c.s.CloseSend(); err != nil {
		t.Fatal(err)
	}
	if _, err := c.next(); !errors.Is(err, io.EOF) {
		t.Errorf("after the close: %v", err)
	}
}

func TestClientStreamMayNotTouchTheSystemSpace(t *testing.T) {
	inVirtualTime(t, testClientStreamMayNotTouchTheSystemSpace)
}

func testClientStreamMayNotTouchTheSystemSpace(t *testing.T) {
	p, d := oneNode(t)
	meta := *d
	meta.Shard = base.MetaShard
	system := func(code wire.OpCode, req uint64, key, value string) wire.Op {
		o := op(&meta, code, req, "", "")
		o.Key, o.Value = []byte(key), []byte(value)
		return o
	}
	step := wire.Sub{Code: wire.OpPut, Key: []byte("\x03c"), Value: []byte("x")}
	ops := []wire.Op{
		system(wire.OpGet, 1, "\x03c", ""),
		system(wire.OpPut, 2, "\x03c", "x"),
		system(wire.OpDelete, 3, "\x03c", ""),
		system(wire.OpScan, 4, "\x03", "\x04"),
		system(wire.OpScan, 5, "\x02", "\x04"),
		system(wire.OpDeleteRange, 6, "\x02zz", "\x03d"),
		system(wire.OpBatch, 7, "\x02a", string(step.Append(nil))),
		system(wire.OpGet, 8, "\x01s", ""),
		system(wire.OpGet, 9, "\x02", ""),
	}
	c := openOps(t, p, rpc.ClassClient)
	c.send(ops...)
	for req, resp := range c.responses(len(ops)) {
		if resp.Code != wire.Invalid || len(resp.Payload) == 0 {
			t.Errorf("operation %d: %v %s", req, resp.Code, resp.Payload)
		}
	}
	c = openOps(t, p, rpc.ClassNode)
	c.send(ops[0])
	if resp := c.responses(1)[1]; resp.Code != wire.OK {
		t.Errorf("node stream: %v %s", resp.Code, resp.Payload)
	}
}

func TestAnOperationOverALimitIsRefusedAndTheNextServed(t *testing.T) {
	inVirtualTime(t, testAnOperationOverALimitIsRefusedAndTheNextServed)
}

func testAnOperationOverALimitIsRefusedAndTheNextServed(t *testing.T) {
	p, d := oneNode(t)
	c := openOps(t, p, rpc.ClassClient)
	flags := op(d, wire.OpGet, 3, "a", "")
	flags.Flags = 0x40
	check := op(d, wire.OpCheckAbsent, 4, "a", "")
	c.send(
		op(d, wire.OpPut, 1, strings.Repeat("k", base.MaxKeySize+1), "v"),
		op(d, wire.OpPut, 2, "a", strings.Repeat("v", base.MaxValueSize+1)),
		flags, check,
		op(d, wire.OpCode(99), 5, "a", ""),
		op(d, wire.OpScan, 6, "b", "a"),
		op(d, wire.OpPut, 7, "a", "v"),
	)
	got := c.responses(7)
	for req := uint64(1); req <= 6; req++ {
		if resp := got[req]; resp.Code != wire.Invalid || len(resp.Payload) == 0 {
			t.Errorf("operation %d: %v %s", req, resp.Code, resp.Payload)
		}
	}
	if got[7].Code != wire.OK {
		t.Errorf("the valid one: %v %s", got[7].Code, got[7].Payload)
	}
}

func TestAnUnreadableFrameEndsOnlyItsStream(t *testing.T) {
	inVirtualTime(t, testAnUnreadableFrameEndsOnlyItsStream)
}

func testAnUnreadableFrameEndsOnlyItsStream(t *testing.T) {
	p, d := oneNode(t)
	good := op(d, wire.OpGet, 7, "a", "")
	raw := good.Append(nil)
	for name, frame := range map[string][]byte{
		"cut":         raw[:len(raw)-1],
		"cut header":  raw[:20],
		"few bytes":   raw[:3],
		"long length": append([]byte{0xff, 0xff, 0xff, 0xff}, raw[4:]...),
		"text":        []byte("GET / HTTP/1.1\r\nHost: example.com\r\n\r\n and some more to fill a header"),
	} {
		c := openOps(t, p, rpc.ClassClient)
		c.send(good)
		c.responses(1)
		if err := c.s.Send(append(rpc.GetBuffer(len(frame)), frame...)); err != nil {
			t.Fatal(err)
		}
		var err error
		for err == nil {
			_, err = c.next()
		}
		if status.Code(err) != codes.InvalidArgument {
			t.Errorf("%s: %v", name, err)
		}
	}
	c := openOps(t, p, rpc.ClassClient)
	c.send(good)
	c.responses(1)
}

func TestStreamPastItsLimitIsAnsweredBusy(t *testing.T) {
	inVirtualTime(t, testStreamPastItsLimitIsAnsweredBusy)
}

func testStreamPastItsLimitIsAnsweredBusy(t *testing.T) {
	p, d := oneNodeWith(t, func(c *Config) { c.Settings.StreamOps = 4 })
	c := openOps(t, p, rpc.ClassClient)
	var ops []wire.Op
	for i := range 64 {
		ops = append(ops, op(d, wire.OpPut, uint64(i), "k", "v"))
	}
	c.send(ops...) // one frame: none is answered before all are taken in
	busy := 0
	for _, resp := range c.responses(64) {
		switch resp.Code {
		case wire.Busy:
			busy++
		case wire.OK:
		default:
			t.Errorf("%v %s", resp.Code, resp.Payload)
		}
	}
	if busy != 60 {
		t.Errorf("%d refused, want 60", busy)
	}
	c.send(ops[0])
	if resp := c.responses(1)[0]; resp.Code != wire.OK {
		t.Errorf("after the answers: %v", resp.Code)
	}
}

func TestGarbageOnThePortsLeavesTheNodeServing(t *testing.T) {
	inVirtualTime(t, testGarbageOnThePortsLeavesTheNodeServing)
}

func testGarbageOnThePortsLeavesTheNodeServing(t *testing.T) {
	p := newProc(t, "p")
	p.http = "127.0.0.1:0"
	p.start()
	initAll(t, p, []*proc{p}, 2)
	seed := startSeed(t)
	rng := rand.New(rand.NewPCG(uint64(seed), 3))
	for _, addr := range []string{p.Addr(), p.n.HTTPAddr()} {
		for i := range 20 {
			junk := make([]byte, 1+rng.IntN(4096))
			for j := range junk {
				junk[j] = byte(rng.Uint32())
			}
			if i%3 == 0 {
				junk = append([]byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"), junk...)
			}
			conn := dialRaw(t, addr)
			if _, err := conn.Write(junk); err != nil {
				t.Log(err) // the node may close first
			}
			conn.Close()
		}
	}
	l := newLedger(seed)
	l.put(t, p, 5, 2)
	l.check(t, p)
	if _, err := p.admin().NodeStatus(testContext(t), &pb.NodeStatusRequest{}); err != nil {
		t.Error(err)
	}
}

func TestDrainAnswersWhatIsOpen(t *testing.T) { inVirtualTime(t, testDrainAnswersWhatIsOpen) }

func testDrainAnswersWhatIsOpen(t *testing.T) {
	p, d := oneNode(t)
	c := openOps(t, p, rpc.ClassClient)
	c.send(op(d, wire.OpPut, 1, "k", "v"))
	c.responses(1)
	stopped := make(chan error, 1)
	go func() { stopped <- p.Stop() }()
	if _, err := c.next(); status.Code(err) != codes.Unavailable {
		t.Errorf("stream of a stopped node: %v", err)
	}
	if err := <-stopped; err != nil {
		t.Error(err)
	}
}

// A client that sends nonsense and is slow to read holds itself up, not the node's memory; once it reads, everything is
// answered.
func TestUnreadRefusalsStopTheReader(t *testing.T) { inVirtualTime(t, testUnreadRefusalsStopTheReader) }

func testUnreadRefusalsStopTheReader(t *testing.T) {
	if testing.Short() {
		t.Skip("sends 300,000 operations, which is slow under the race detector; not with -short")
	}
	ps := startProcs(t, 1)
	initAll(t, ps[0], ps, 1)
	c := openOps(t, ps[0], rpc.ClassClient)
	const frames, perFrame = 300, 1000 // about 14 MB there and 25 MB back, beyond every window
	sent := make(chan error, 1)
	go func() {
		op := wire.Op{Code: wire.OpGet, Key: []byte{base.SpaceSystem, 'x'}, Shard: 1, Version: 1}
		for f := range frames {
			var buf []byte
			for i := range perFrame {
				op.Req = uint64(f*perFrame + i)
				buf = op.Append(buf)
			}
			if err := c.s.Send(buf); err != nil {
				sent <- err
				return
			}
		}
		sent <- nil
	}()
	for req := range uint64(frames * perFrame) {
		resp, err := c.next()
		if err != nil {
			t.Fatal(err)
		}
		if resp.Code != wire.Invalid || resp.Req != req {
			t.Fatalf("request %d: %v of %d", req, resp.Code, resp.Req)
		}
	}
	if err := <-sent; err != nil {
		t.Fatal(err)
	}
}

func TestStagesOfTracedRequestsAddUp(t *testing.T) { inVirtualTime(t, testStagesOfTracedRequestsAddUp) }

func testStagesOfTracedRequestsAddUp(t *testing.T) {
	dragging := &draggingClock{Clock: clock.Process()}
	p, d := oneNodeWith(t, func(c *Config) { c.Clock = dragging })
	dragging.slow.Store(true) // computing takes no virtual time, so every stage would take 0
	c := openOps(t, p, rpc.ClassClient)
	for i := range uint64(20) {
		c.send(op(d, wire.OpPut, 2*i, "k", fmt.Sprint(i)), op(d, wire.OpGet, 2*i+1, "k", ""))
		for range 2 {
			if resp, err := c.next(); err != nil || resp.Code != wire.OK && resp.Code != wire.NotFound {
				t.Fatalf("%s %s, %v", resp.Code, resp.Payload, err)
			}
		}
	}
	resp, err := p.admin().Latency(testContext(t), &pb.LatencyRequest{})
	if err != nil {
		t.Fatal(err)
	}
	got := map[string]*pb.StageLatency{}
	for _, s := range resp.Stages {
		got[s.Operation+" "+s.Stage] = s
		n := uint64(0)
		for _, b := range s.Buckets {
			n += b
		}
		if n != s.Count || len(s.Buckets) != len(resp.Bounds)+1 {
			t.Errorf("%s %s: %d samples, %d in %d buckets", s.Operation, s.Stage, s.Count, n, len(s.Buckets))
		}
	}
	var sum float64
	for _, stage := range []string{"queue", "propose", "commit", "apply", "answer"} {
		s := got["write "+stage]
		if s.GetCount() == 0 {
			t.Fatalf("no samples of %s in %v", stage, resp.Stages)
		}
		sum += s.GetSeconds()
	}
	total := got["write total"]
	if total.GetCount() == 0 || total.GetCount() > 20 || got["write sync"].GetCount() == 0 || got["read total"].GetCount() == 0 {
		t.Fatalf("stages %v", resp.Stages)
	}
	// A pass's time is from its beginning, so that stages may overlap by a pass; they leave no gap.
	if total.GetSeconds() == 0 || sum < total.GetSeconds()*0.999 {
		t.Errorf("stages take %f s of %f", sum, total.GetSeconds())
	}
}

// A client sends its writes once the node has greeted. A refusal after that would make them ambiguous.
func TestANodeThatCannotServeRefusesAStreamBeforeItGreets(t *testing.T) {
	inVirtualTime(t, testANodeThatCannotServeRefusesAStreamBeforeItGreets)
}

func testANodeThatCannotServeRefusesAStreamBeforeItGreets(t *testing.T) {
	p := newProc(t, "a").start()
	refused := func(why string) {
		t.Helper()
		_, err := rpc.OpenBatch(testContext(t), p.conn, rpc.ClassClient)
		if status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), why) {
			t.Errorf("%s: %v", why, err)
		}
	}
	refused(membership.WaitingText)
	initAll(t, p, []*proc{p}, 1)
	p.n.stopping.Store(true)
	refused("is stopping")
}
