package node

import (
	"bufio"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

const (
	// smallBudget is the memory for requests in these tests. A keyspace may hold 9 MiB of it.
	smallBudget = 12 << 20
	// The secrets together exceed that share.
	secretCount, secretBytes = 100, 100_000
)

var secretsFrom, secretsTo = []byte("secrets/"), []byte("secrets0")

func nthSecret(i int) []byte { return fmt.Appendf(nil, "secrets/%03d", i) }

// startWithSecrets is startEtcd for nodes with other limits. It writes the secrets so that their keys, their revisions and their
// values all have different orders. It returns a node that does not run the sequencer, if there is one.
func startWithSecrets(t *testing.T, nodes int, limit func(*memoryLimits)) *etcdProc {
	t.Helper()
	ps := startEtcd(t, nodes, nil)
	for _, p := range ps {
		if err := p.term(); err != nil {
			t.Fatal(err)
		}
		p.made = func(n *Node) { limit(&n.memory) }
		p.start().ready()
		p.countKeys()
	}
	for i := range secretCount {
		ps[0].mustPut(string(nthSecret(i*37%secretCount)), strings.Repeat(fmt.Sprintf("%04d", i*53%secretCount), secretBytes/4), 0)
	}
	if _, others := sequencerOf(ps); len(others) > 0 {
		return others[0]
	}
	return ps[0]
}

func littleMemory(m *memoryLimits) { m.keyspaceRequests = smallBudget }

func (p *etcdProc) scratchFiles() (count int) {
	files, _ := p.Disk().Files("data/staging") // the folder may not exist yet
	for name := range files {
		if strings.Contains(name, "scratch") {
			count++
		}
	}
	return count
}

// wantNothingHeld waits until the node has released the files and the memory of all responses.
func (p *etcdProc) wantNothingHeld() {
	p.t.Helper()
	eventually(p.t, "release the responses", func(context.Context) error {
		families, err := p.n.reg.Gather()
		for _, f := range families {
			if f.GetName() == "shardd_keyspace_reserved_bytes" && f.Metric[0].GetGauge().GetValue() != 0 {
				return fmt.Errorf("%v bytes are reserved", f.Metric[0].GetGauge().GetValue())
			}
		}
		if n := p.scratchFiles(); n > 0 {
			return fmt.Errorf("%d temporary files are left", n)
		}
		return err
	})
}

func txnRange(r *etcdpb.RangeRequest) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestRange{RequestRange: r}}
}

func txnPut(r *etcdpb.PutRequest) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: r}}
}

func txnDelete(r *etcdpb.DeleteRangeRequest) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}}
}

// listSecrets returns a range over the secrets with further options.
func listSecrets(options *etcdpb.RangeRequest) *etcdpb.RangeRequest {
	options.Key, options.RangeEnd = secretsFrom, secretsTo
	return options
}

// transcript sums up responses, so that those of two clusters can be compared.
type transcript struct {
	t     *testing.T
	lines []string
}

type etcdResponse interface {
	proto.Message
	GetHeader() *etcdpb.ResponseHeader
}

func (s *transcript) add(what string, resp etcdResponse, err error) {
	s.t.Helper()
	h := resp.GetHeader()
	if err != nil || h.GetClusterId() == 0 || h.GetMemberId() == 0 {
		s.t.Fatalf("%s: %v, with the header %v", what, err, h)
	}
	h.ClusterId, h.MemberId, h.RaftTerm = 0, 0, 0
	encoded, err := proto.Marshal(resp)
	if err != nil {
		s.t.Fatal(err)
	}
	s.lines = append(s.lines, fmt.Sprintf("%s: revision %d, %d bytes, %x", what, h.Revision, len(encoded), sha256.Sum256(encoded)))
}

// postJSON sends a request to the gateway, and returns the body of the response.
func (p *etcdProc) postJSON(path string, req proto.Message) *bufio.Reader {
	return bufio.NewReader(sendHTTP(p.t, webClient(p.t, nil), "http://"+p.etcdAddr+"/v3/"+path, strings.NewReader(protojson.Format(req))).Body)
}

func (s *transcript) addJSON(what string, body io.Reader, resp etcdResponse) {
	s.t.Helper()
	text, err := io.ReadAll(body)
	s.add(what, resp, errors.Join(err, protojson.Unmarshal(text, resp)))
}

func (s *transcript) addReads(p *etcdProc) {
	ctx := testContext(s.t)
	const descend = etcdpb.RangeRequest_DESCEND
	p.mustPut(string(nthSecret(7)), "changed", 0)
	for _, r := range []*etcdpb.RangeRequest{
		{}, {Limit: 10_000}, {Limit: secretCount}, {Limit: secretCount - 1}, {Revision: secretCount}, {MinModRevision: 3, Limit: 95},
		{SortOrder: descend},
		{SortOrder: descend, SortTarget: etcdpb.RangeRequest_MOD, Limit: 97},
		{SortTarget: etcdpb.RangeRequest_CREATE, Limit: 96},
		{SortOrder: etcdpb.RangeRequest_ASCEND, SortTarget: etcdpb.RangeRequest_VALUE},
		{SortOrder: descend, SortTarget: etcdpb.RangeRequest_VALUE, Limit: 2, KeysOnly: true},
	} {
		what := strings.Join(strings.Fields(r.String()), " ")
		resp, err := p.Range(ctx, listSecrets(r))
		s.add("range "+what, resp, err)
	}
	s.addJSON("range as JSON", p.postJSON("kv/range", listSecrets(&etcdpb.RangeRequest{Limit: 99})), &etcdpb.RangeResponse{})

	txn := &etcdpb.TxnRequest{
		Compare: []*etcdpb.Compare{{
			Key: secretsFrom, RangeEnd: secretsTo, Target: etcdpb.Compare_VALUE, Result: etcdpb.Compare_GREATER,
			TargetUnion: &etcdpb.Compare_Value{Value: []byte("0")},
		}},
		Success: []*etcdpb.RequestOp{txnRange(listSecrets(&etcdpb.RangeRequest{CountOnly: true})), txnRange(listSecrets(&etcdpb.RangeRequest{}))},
	}
	resp, err := p.Txn(ctx, txn)
	s.add(fmt.Sprint("a transaction that reads, and succeeds: ", resp.GetSucceeded()), resp, err)
	s.addJSON("the same as JSON", p.postJSON("kv/txn", txn), &etcdpb.TxnResponse{})

	// The small keys before the secrets let the parts of a stream grow.
	p.putMany(400, func(i int) string { return fmt.Sprint("a", i) }, "", 0)
	stream, err := p.RangeStream(ctx, &etcdpb.RangeRequest{Key: allKeys, RangeEnd: allKeys})
	whole := &etcdpb.RangeResponse{}
	for err == nil && whole.Header == nil {
		var part *etcdpb.RangeStreamResponse
		part, err = stream.Recv()
		proto.Merge(whole, part.GetRangeResponse())
	}
	s.add("a stream", whole, err)
}

func (s *transcript) addWrites(p *etcdProc) {
	ctx := testContext(s.t)
	all := txnRange(listSecrets(&etcdpb.RangeRequest{}))
	resp, err := p.Txn(ctx, &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{
		txnRange(&etcdpb.RangeRequest{Key: nthSecret(1)}),
		txnPut(&etcdpb.PutRequest{Key: nthSecret(1), Value: []byte("new"), PrevKv: true}),
		txnPut(&etcdpb.PutRequest{Key: nthSecret(2), IgnoreValue: true}),
		txnDelete(&etcdpb.DeleteRangeRequest{Key: nthSecret(10), RangeEnd: nthSecret(12), PrevKv: true}),
		{Request: &etcdpb.RequestOp_RequestTxn{RequestTxn: &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{
			txnPut(&etcdpb.PutRequest{Key: nthSecret(500), Value: []byte("last"), PrevKv: true}), all,
		}}}},
		txnRange(listSecrets(&etcdpb.RangeRequest{SortTarget: etcdpb.RangeRequest_KEY, SortOrder: etcdpb.RangeRequest_DESCEND, Limit: 3})),
		txnRange(&etcdpb.RangeRequest{Key: nthSecret(1), Revision: secretCount + 1}),
		txnDelete(&etcdpb.DeleteRangeRequest{Key: nthSecret(99), RangeEnd: allKeys, PrevKv: true}),
		txnRange(&etcdpb.RangeRequest{Key: nthSecret(98), RangeEnd: allKeys}),
	}})
	s.add("a transaction that writes", resp, err)
	resp, err = p.Txn(ctx, &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{txnDelete(&etcdpb.DeleteRangeRequest{Key: []byte("none")}), all}})
	s.add("a transaction that changes nothing", resp, err)

	watch := func(from int64, fragment bool) *etcdpb.WatchCreateRequest {
		return &etcdpb.WatchCreateRequest{Key: secretsFrom, RangeEnd: secretsTo, PrevKv: true, StartRevision: from, Fragment: fragment, WatchId: 7}
	}
	live := p.openWatch(ctx, watch(0, false))
	deleted, err := p.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: secretsFrom, RangeEnd: secretsTo, PrevKv: true})
	s.add("a deletion", deleted, err)
	revision := deleted.Header.Revision
	events, err := live.Recv()
	s.add(fmt.Sprint(len(events.GetEvents()), " events"), events, err)

	fragments, whole := p.openWatch(ctx, watch(revision, true)), &etcdpb.WatchResponse{}
	for more := true; more; more = events.GetFragment() {
		events, err = fragments.Recv()
		if size := proto.Size(events); size > 2<<20 {
			s.t.Errorf("a fragment has %d bytes", size)
		}
		proto.Merge(whole, events)
	}
	s.add("fragments", whole, err)

	lines := p.postJSON("watch", &etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: watch(revision, false)}})
	wantStreamed(s.t, lines, `"created":`)
	var line struct{ Result json.RawMessage }
	if text, err := lines.ReadBytes('\n'); err != nil || json.Unmarshal(text, &line) != nil {
		s.t.Fatalf("events as JSON: %.200s, %v", text, err)
	}
	s.addJSON("events as JSON", strings.NewReader(string(line.Result)), &etcdpb.WatchResponse{})

	p.mustPut(string(nthSecret(0)), "again", 0)
	events, err = live.Recv()
	s.add("the next event", events, err)
	wantStreamed(s.t, lines, "YWdhaW4=")
}

// The tests against etcd itself cover the responses that are built in memory.
func TestANodeWithLittleMemoryGivesTheSameLargeResponses(t *testing.T) {
	if testing.Short() {
		t.Skip("needs responses that do not fit in memory")
	}
	run := func(name string, nodes int, limit func(*memoryLimits)) (lines []string) {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				p, s := startWithSecrets(t, nodes, limit), &transcript{t: t}
				s.addReads(p)
				s.addWrites(p)
				p.wantNothingHeld()
				lines = s.lines
			})
		})
		return lines
	}
	want, got := run("much", 1, func(*memoryLimits) {}), run("little", 3, littleMemory)
	if len(got) != len(want) {
		t.Fatalf("%d and %d responses", len(got), len(want))
	}
	for i := range want {
		if got[i] != want[i] {
			t.Errorf("got  %s\nwant %s", got[i], want[i])
		}
	}
}

func TestKeysThatDoNotFitInMemoryAreListedSortedAndWatched(t *testing.T) {
	if testing.Short() {
		t.Skip("needs more keys than fit in memory")
	}
	inVirtualTime(t, func(t *testing.T) {
		const count = 3200
		p, ctx := startWithSecrets(t, 1, littleMemory), testContext(t)
		name := func(i int) string { return fmt.Sprintf("k%04d%s", i, strings.Repeat("x", 3000)) }
		p.putMany(count, name, "", 0)
		for order, position := range map[etcdpb.RangeRequest_SortOrder]func(int) int{
			etcdpb.RangeRequest_NONE: func(i int) int { return i }, etcdpb.RangeRequest_DESCEND: func(i int) int { return count - 1 - i },
		} {
			resp, err := p.Range(ctx, &etcdpb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), SortOrder: order, KeysOnly: true})
			if err != nil || len(resp.Kvs) != count || resp.Count != count || resp.More {
				t.Fatalf("order %s: %d keys, %v", order, len(resp.GetKvs()), err)
			}
			for i, kv := range resp.Kvs {
				if string(kv.Key) != name(position(i)) {
					t.Fatalf("order %s: key %d is %.5s", order, i, kv.Key)
				}
			}
		}
		// The sequencer holds the keys of a revision in memory.
		_, err := p.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), PrevKv: true})
		wantPortError(t, "a deletion of all keys", err, codes.ResourceExhausted, "9 MiB of memory at this node: read or delete the keys in smaller parts")
		deleted, err := p.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("k2000")})
		if err != nil || deleted.Deleted != 2000 {
			t.Fatalf("a deletion of a part: %v, %v", deleted, err)
		}
		events, err := p.openWatch(ctx, &etcdpb.WatchCreateRequest{Key: allKeys, RangeEnd: allKeys, StartRevision: deleted.Header.Revision}).Recv()
		if err != nil || len(events.Events) != 2000 {
			t.Errorf("%d events, %q, %v", len(events.GetEvents()), events.GetCancelReason(), err)
		}
		p.wantNothingHeld()
	})
}

func TestALargeResponseWaitsInAFileUntilItIsReadOrAbandoned(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startWithSecrets(t, 1, littleMemory)
		begin := func(ctx context.Context) (*portClient, grpc.ClientStream) {
			c := dialPort(t, p.etcdAddr, nil, smallWindow(), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30)))
			s, err := c.conn.NewStream(ctx, &grpc.StreamDesc{}, etcdpb.KV_Range_FullMethodName)
			if err == nil {
				err = s.SendMsg(listSecrets(&etcdpb.RangeRequest{}))
			}
			if err == nil {
				_, err = s.Header()
			}
			if err != nil {
				t.Fatal(err)
			}
			return c, s
		}
		canceled, cancel := context.WithCancel(t.Context())
		defer cancel()
		_, slow := begin(t.Context())
		closed, _ := begin(t.Context())
		begin(canceled)
		if n := p.scratchFiles(); n != 3 {
			t.Errorf("three responses wait in %d files", n)
		}
		cancel()
		closed.conn.Close()

		deleted, err := p.DeleteRange(testContext(t), &etcdpb.DeleteRangeRequest{Key: secretsFrom, RangeEnd: secretsTo})
		if err == nil {
			_, err = p.Compact(testContext(t), &etcdpb.CompactionRequest{Revision: deleted.Header.Revision, Physical: true})
		}
		time.Sleep(time.Minute)
		var resp etcdpb.RangeResponse
		if err = errors.Join(err, slow.RecvMsg(&resp)); err != nil || len(resp.Kvs) != secretCount {
			t.Errorf("a slow client has got %d keys after a compaction: %v", len(resp.Kvs), err)
		}
		p.wantNothingHeld()
	})
}

func TestWithoutDiskSpaceANodeServesWhatFitsInMemory(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx := startWithSecrets(t, 1, littleMemory), testContext(t)
		p.Disk().SetFree(1 << 40)
		_, _, _, critical := p.n.eng.Space()
		p.Disk().SetFree(critical + 1<<20)
		if resp, err := p.Range(ctx, listSecrets(&etcdpb.RangeRequest{Limit: 80})); len(resp.GetKvs()) != 80 {
			t.Errorf("a page within the keyspace's share: %v", err)
		}
		_, err := p.Range(ctx, listSecrets(&etcdpb.RangeRequest{}))
		wantPortError(t, "a larger list", err, codes.ResourceExhausted, "free some disk space")
		p.wantNothingHeld()
	})
}

func TestOnlyAPageWithALimitEndsAtTheLargestMessage(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startWithSecrets(t, 1, func(m *memoryLimits) { m.keyspaceRequests, m.keyspaceResponse = smallBudget, 5<<20 })
		ctx, page := testContext(t), listSecrets(&etcdpb.RangeRequest{Limit: 10_000})
		for read := 0; read < secretCount; {
			resp, err := p.Range(ctx, page)
			n := len(resp.GetKvs())
			if n == 0 || n == secretCount || resp.Count != int64(secretCount-read) || resp.More != (read+n < secretCount) ||
				string(resp.Kvs[0].Key) != string(nthSecret(read)) {
				t.Fatalf("after %d keys: %d of %d keys, more is %t, %v", read, n, resp.GetCount(), resp.GetMore(), err)
			}
			read, page.Key = read+n, append(resp.Kvs[n-1].Key, 0)
		}
		_, err := p.Range(ctx, listSecrets(&etcdpb.RangeRequest{}))
		wantPortError(t, "no limit", err, codes.ResourceExhausted, "in pages with a limit")
		_, err = p.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: secretsFrom, RangeEnd: secretsTo, PrevKv: true})
		wantPortError(t, "a deletion", err, codes.Unknown, "the write was committed as revision 102")
		if count, _ := p.countKeys(); count != 0 {
			t.Errorf("%d keys are left", count)
		}
		p.wantNothingHeld()
	})
}
