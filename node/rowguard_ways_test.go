package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/kv/serve"
	"github.com/shardd/shardd/router"
)

// way is one way in which a client can read or write keys.
type way struct {
	name string   // of an RPC, an HTTP route, an operation or a step, or a description
	uses []string // further such names that it covers

	onRange      bool
	writes       bool
	stores       bool // it can add data
	stamps       bool // its key is only a prefix
	blind        bool // it neither returns nor changes keys
	sums         bool // it returns only the bytes of the rows, as text
	ignoresNames bool // it skips a keyspace even if its range names it
	fromArchive  bool // it also hides own keys that have the form of a keyspace's rows

	// run returns the keys that it has read.
	run func(ctx context.Context, c *guardedClient, lo, hi []byte) ([]string, error)
}

// scratchKey is what ways write to make a transaction commit, or a batch span shards.
const scratchKey = "scratch"

// guardedClient is one principal with a client for each protocol.
type guardedClient struct {
	*visitor
	db *client.DB
}

func newGuardedClient(t *testing.T, p *proc, ca *pkitest.CA, principal string) *guardedClient {
	f := ca.Client(principal)
	c := &guardedClient{visitor: &visitor{name: principal, files: f}}
	c.connect(t, p)
	var err error
	if c.db, err = openDB(testContext(t), t, []string{p.Addr()}, client.WithTLS(f.CA, f.Cert, f.Key)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.db.Close() })
	return c
}

func (c *guardedClient) keys(lo, hi []byte) *client.Range {
	if len(lo) == 0 && hi == nil {
		return c.db.All()
	}
	r, err := c.db.Range(lo, hi)
	if err != nil {
		c.t.Fatal(err)
	}
	return r
}

func keysIn(rows iter.Seq2[client.Row, error]) (keys []string, _ error) {
	for row, err := range rows {
		if err != nil {
			return nil, err
		}
		keys = append(keys, string(row.Key))
	}
	return keys, nil
}

func keysOfRows(rows []*pb.Row) (keys []string) {
	for _, row := range rows {
		keys = append(keys, string(row.Key))
	}
	return keys
}

func deleteRangeStep(lo, hi []byte) *pb.BatchStep {
	return &pb.BatchStep{Step: &pb.BatchStep_DeleteRange{DeleteRange: &pb.DeleteRangeStep{Start: lo, End: hi, Unbounded: true}}}
}

func putKeyStep(key []byte) *pb.BatchStep {
	return &pb.BatchStep{Step: &pb.BatchStep_Put{Put: &pb.PutStep{Key: key, Value: []byte("2")}}}
}

// served turns the result of a call on one key into that of a way.
func served[T any](key []byte) func(T, error) ([]string, error) {
	return func(_ T, err error) ([]string, error) {
		if err != nil {
			return nil, err
		}
		return []string{string(key)}, nil
	}
}

func errorOnly[T any](_ T, err error) ([]string, error) { return nil, err }

// ways is the table of all ways to keys.
func ways() []way {
	return slices.Concat(unaryWays(), callWays(), clientWays(), httpWays(), stepWays(), feedWays(), summaryWays())
}

// feedWays read the rows of the base, which must be those of guardedCluster.reset.
func feedWays() []way {
	return []way{
		{name: pb.WatchService_Changes_FullMethodName, onRange: true, fromArchive: true,
			run: func(ctx context.Context, c *guardedClient, lo, hi []byte) (got []string, _ error) {
				for change, err := range c.keys(lo, hi).Changes(ctx) {
					if err != nil || change.Kind == client.EventMark {
						return got, err
					}
					if change.Kind == client.EventRow {
						got = append(got, string(change.Key))
					}
				}
				return nil, io.ErrUnexpectedEOF
			}},
		{name: "GET /v1/changes", onRange: true, fromArchive: true, run: func(ctx context.Context, c *guardedClient, lo, hi []byte) ([]string, error) {
			keys, _, err := c.request(ctx, "GET", "/v1/changes?"+url.Values{"start": {string(lo)}, "end": {string(hi)}}.Encode(), "")
			return keys, err
		}},
	}
}

// callWays use the stream of CallService, whose calls have the handlers of unaryWays.
func callWays() []way {
	do := func(ctx context.Context, c *guardedClient, req, reply proto.Message) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		return openCalls(ctx, c.t, c.conn).do(req, reply)
	}
	return []way{
		{name: pb.CallService_Calls_FullMethodName, writes: true, stores: true,
			run: func(ctx context.Context, c *guardedClient, key, _ []byte) ([]string, error) {
				return nil, do(ctx, c, &pb.PutRequest{Key: key, Value: []byte("2")}, nil)
			}},
		{name: "scan on a stream of calls", onRange: true, run: func(ctx context.Context, c *guardedClient, lo, hi []byte) ([]string, error) {
			page := new(pb.ScanResponse)
			err := do(ctx, c, &pb.ScanRequest{Start: lo, End: hi}, page)
			return keysOfRows(page.Rows), err
		}},
	}
}

func unaryWays() []way {
	type keys = []string
	scan := func(reverse bool, read *pb.ReadOptions) func(context.Context, *guardedClient, []byte, []byte) (keys, error) {
		return func(ctx context.Context, c *guardedClient, lo, hi []byte) (got keys, _ error) {
			commit := &pb.CommitRequest{Steps: []*pb.BatchStep{putKeyStep([]byte(scratchKey))}}
			for req := (&pb.ScanRequest{Start: lo, End: hi, Limit: 2, Reverse: reverse, Read: read}); ; {
				page, err := c.kv().Scan(ctx, req)
				if err != nil {
					return nil, err
				}
				got, commit.ReadTokens = append(got, keysOfRows(page.Rows)...), append(commit.ReadTokens, page.ReadToken)
				switch {
				case len(page.Next) == 0 && read.GetTrack():
					_, err = c.kv().Commit(ctx, commit)
					return got, err
				case len(page.Next) == 0:
					return got, nil
				case reverse:
					req.End = page.Next
				default:
					req.Start = page.Next
				}
			}
		}
	}
	return []way{
		{name: pb.KVService_Get_FullMethodName, run: func(ctx context.Context, c *guardedClient, key, _ []byte) (keys, error) {
			return served[*pb.GetResponse](key)(c.kv().Get(ctx, &pb.GetRequest{Key: key}))
		}},
		{name: pb.KVService_MultiGet_FullMethodName, run: func(ctx context.Context, c *guardedClient, key, _ []byte) (keys, error) {
			resp, err := c.kv().MultiGet(ctx, &pb.MultiGetRequest{Keys: [][]byte{[]byte("absent"), key}})
			return keysOfRows(resp.GetRows()), err
		}},
		{name: pb.KVService_Put_FullMethodName, writes: true, stores: true, run: func(ctx context.Context, c *guardedClient, key, _ []byte) (keys, error) {
			return errorOnly(c.kv().Put(ctx, &pb.PutRequest{Key: key, Value: []byte("2")}))
		}},
		{name: pb.KVService_Delete_FullMethodName, writes: true, run: func(ctx context.Context, c *guardedClient, key, _ []byte) (keys, error) {
			return errorOnly(c.kv().Delete(ctx, &pb.DeleteRequest{Key: key}))
		}},
		{name: pb.KVService_Commit_FullMethodName, writes: true, stores: true, run: func(ctx context.Context, c *guardedClient, key, _ []byte) (keys, error) {
			return errorOnly(c.kv().Commit(ctx, &pb.CommitRequest{Steps: []*pb.BatchStep{putKeyStep([]byte(scratchKey)), putKeyStep(key)}}))
		}},
		{name: pb.KVService_Scan_FullMethodName, onRange: true, run: scan(false, nil)},
		{name: "unary scan in reverse at a follower", onRange: true, run: scan(true, &pb.ReadOptions{AtFollower: true})},
		{name: "unary transaction that scans", onRange: true, run: scan(false, &pb.ReadOptions{Track: true})},
		{name: pb.KVService_Begin_FullMethodName, uses: keys{"POST /v1/begin"}, onRange: true,
			run: func(ctx context.Context, c *guardedClient, lo, hi []byte) (keys, error) {
				state, err := c.kv().Begin(ctx, &pb.BeginRequest{})
				if err != nil {
					return nil, err
				}
				return scan(false, &pb.ReadOptions{StateToken: state.StateToken})(ctx, c, lo, hi)
			}},
		{name: pb.KVService_DeleteRange_FullMethodName, onRange: true, writes: true,
			run: func(ctx context.Context, c *guardedClient, lo, hi []byte) (keys, error) {
				return errorOnly(c.kv().DeleteRange(ctx, &pb.DeleteRangeRequest{Start: lo, End: hi, Unbounded: true}))
			}},
		{name: pb.KVService_Batch_FullMethodName, onRange: true, writes: true,
			run: func(ctx context.Context, c *guardedClient, lo, hi []byte) (keys, error) {
				steps := []*pb.BatchStep{deleteRangeStep(lo, hi)}
				return errorOnly(c.kv().Batch(ctx, &pb.BatchRequest{Steps: steps, RequestId: time.Now().String()}))
			}},
		{name: pb.KVService_Claim_FullMethodName, uses: keys{"operation claim"}, onRange: true, ignoresNames: true, blind: true,
			run: claimWay},
		{name: pb.KVService_Lock_FullMethodName, writes: true, blind: true, run: func(ctx context.Context, c *guardedClient, key, _ []byte) (keys, error) {
			return errorOnly(c.kv().Lock(ctx, &pb.LockRequest{Keys: [][]byte{key}, HoldMs: 1}))
		}},
	}
}

// claimWay claims a range, and fails if that makes the writers of testKeyspace wait.
func claimWay(ctx context.Context, c *guardedClient, lo, hi []byte) ([]string, error) {
	claim, err := c.kv().Claim(ctx, &pb.ClaimRequest{Steps: []*pb.BatchStep{deleteRangeStep(lo, hi)}, HoldMs: 5000})
	if err != nil {
		return nil, err
	}
	soon, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	m := c.n.member.Load()
	k, err := m.keyspaces.Catalog().Describe(soon, testKeyspace)
	if err == nil {
		_, err = m.router.Do(soon, wire.Op{Code: wire.OpPut, Key: base.UserKey(append(k.Prefix, "d2"...)), Value: []byte("1")})
	}
	_, ended := c.kv().Commit(ctx, &pb.CommitRequest{Claim: claim.Claim})
	return nil, errors.Join(err, ended)
}

func clientWays() []way {
	type keys = []string
	scan := func(opts ...client.ScanOption) func(context.Context, *guardedClient, []byte, []byte) (keys, error) {
		return func(ctx context.Context, c *guardedClient, lo, hi []byte) (keys, error) {
			return keysIn(c.keys(lo, hi).Scan(ctx, opts...))
		}
	}
	inSnapshot := func(read func(context.Context, *guardedClient, *client.Snapshot, []byte, []byte) (keys, error)) func(
		context.Context, *guardedClient, []byte, []byte) (keys, error) {
		return func(ctx context.Context, c *guardedClient, lo, hi []byte) (keys, error) {
			s, err := c.db.Snapshot(ctx, c.db.All())
			if err != nil {
				return nil, err
			}
			defer s.Close()
			return read(ctx, c, s, lo, hi)
		}
	}
	scanSnapshot := func(opts ...client.ScanOption) func(context.Context, *guardedClient, []byte, []byte) (keys, error) {
		return inSnapshot(func(ctx context.Context, c *guardedClient, s *client.Snapshot, lo, hi []byte) (keys, error) {
			return keysIn(s.Scan(ctx, c.keys(lo, hi), opts...))
		})
	}
	return []way{
		{name: "operation get", run: func(ctx context.Context, c *guardedClient, key, _ []byte) (keys, error) {
			return served[client.Value](key)(c.db.All().Get(ctx, key))
		}},
		{name: "operation put", writes: true, stores: true, run: func(ctx context.Context, c *guardedClient, key, _ []byte) (keys, error) {
			return errorOnly(c.db.All().Put(ctx, key, []byte("2")))
		}},
		{name: "operation delete", writes: true, run: func(ctx context.Context, c *guardedClient, key, _ []byte) (keys, error) {
			return nil, c.db.All().Delete(ctx, key)
		}},
		{name: "operation scan", onRange: true, run: scan()},
		{name: "scan in reverse", onRange: true, run: scan(client.Reverse(), client.KeysOnly())},
		{name: "scan of shards in parallel", onRange: true, run: scan(client.Parallel(4))},
		{name: "operation delete-range", onRange: true, writes: true, run: func(ctx context.Context, c *guardedClient, lo, hi []byte) (keys, error) {
			return nil, c.keys(lo, hi).DeleteAll(ctx)
		}},
		{name: "step delete-range", uses: keys{"operation transact"}, onRange: true, writes: true,
			run: func(ctx context.Context, c *guardedClient, lo, hi []byte) (keys, error) {
				return errorOnly(c.db.All().Batch(ctx, client.NewBatch().DeleteRange(lo, hi).Put([]byte(scratchKey), nil)))
			}},
		{name: "scan of the past", onRange: true, run: func(ctx context.Context, c *guardedClient, lo, hi []byte) (got keys, _ error) {
			err := c.keys(lo, hi).Read(ctx, func(tx *client.Txn) (err error) {
				got, err = keysIn(tx.Scan(c.keys(lo, hi)))
				return err
			})
			return got, err
		}},
		{name: "step check-range", onRange: true, run: func(ctx context.Context, c *guardedClient, lo, hi []byte) (got keys, _ error) {
			err := c.db.Update(ctx, func(tx *client.Txn) (err error) {
				got, err = keysIn(tx.Scan(c.keys(lo, hi), client.Reverse()))
				return errors.Join(err, tx.Put([]byte(scratchKey), nil))
			})
			return got, err
		}},
		{name: "read-only transaction", onRange: true, run: func(ctx context.Context, c *guardedClient, lo, hi []byte) (got keys, _ error) {
			err := c.db.View(ctx, func(tx *client.Txn) (err error) {
				got, err = keysIn(tx.Scan(c.keys(lo, hi)))
				return err
			})
			return got, err
		}},
		{name: pb.ViewService_GetInView_FullMethodName, uses: keys{pb.ViewService_OpenView_FullMethodName},
			run: inSnapshot(func(ctx context.Context, _ *guardedClient, s *client.Snapshot, key, _ []byte) (keys, error) {
				return served[client.Value](key)(s.Get(ctx, key))
			})},
		{name: pb.ViewService_ScanView_FullMethodName, onRange: true, run: scanSnapshot()},
		{name: "scan of a read snapshot in reverse", onRange: true, run: scanSnapshot(client.Reverse())},
		{name: pb.WatchService_Watch_FullMethodName, onRange: true, run: func(ctx context.Context, c *guardedClient, lo, hi []byte) (got keys, _ error) {
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			stream, err := pb.NewWatchServiceClient(c.conn).Watch(ctx, &pb.WatchRequest{Start: lo, End: hi})
			for resp := new(pb.WatchResponse); err == nil && resp.Mark == nil; {
				resp, err = stream.Recv()
				for _, e := range resp.GetEvents() {
					got = append(got, string(e.Key))
				}
			}
			return got, err
		}},
		{name: pb.SharedWatchService_Watches_FullMethodName, onRange: true, run: func(ctx context.Context, c *guardedClient, lo, hi []byte) (got keys, _ error) {
			for e, err := range c.keys(lo, hi).Watch(ctx) {
				if err != nil || e.Kind == client.EventMark {
					return got, err
				}
				got = append(got, string(e.Key))
			}
			return nil, io.ErrUnexpectedEOF
		}},
	}
}

// send sends one operation on a client's stream, to the shard of its key. Unlike the Go client, the stream does not announce that
// it understands pages that end early.
func (c *guardedClient) send(ctx context.Context, op wire.Op) (wire.Response, error) {
	route, err := c.n.member.Load().router.Locate(ctx, op.Key)
	if err != nil {
		return wire.Response{}, err
	}
	op.Shard, op.Version, op.Req = route.Desc.Shard, route.Desc.Epoch.Version, 1
	if op.Code == wire.OpScan {
		op.Value = []byte(min(string(op.Value), string(route.Desc.End)))
	}
	s, err := rpc.OpenBatch(ctx, withoutMetadata{c.conn}, rpc.ClassClient)
	if err != nil {
		return wire.Response{}, err
	}
	defer s.Close()
	if err := s.Send(op.Append(rpc.GetBuffer(op.Size()))); err != nil {
		return wire.Response{}, err
	}
	resp, err := (&opClient{s: s}).next()
	switch {
	case resp.Flags&wire.FlagDenied != 0 && resp.Code == wire.Invalid:
		err = status.Error(codes.PermissionDenied, string(resp.Payload))
	case err == nil && !resp.Code.IsResult():
		err = fmt.Errorf("%s: %s", resp.Code, resp.Payload)
	}
	return resp, err
}

// withoutMetadata is a connection whose streams send no metadata.
type withoutMetadata struct{ grpc.ClientConnInterface }

func (c withoutMetadata) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	return c.ClientConnInterface.NewStream(metadata.NewOutgoingContext(ctx, nil), desc, method, opts...)
}

// stepWays has a batch for each kind of step on one key.
func stepWays() (out []way) {
	for code := range 256 {
		step := wire.Sub{Code: wire.OpCode(code), Key: base.UserKey([]byte("key"))}
		if !step.IsCheck() && !step.IsWrite() || step.Code == wire.OpDeleteRange || step.Code == wire.OpCheckRange || step.Code.BetweenNodes() {
			continue
		}
		if step.Code == wire.OpTouch {
			step.Arg = uint64(time.Hour.Milliseconds())
		}
		if step.IsIndex() {
			step.Value, _ = new(wire.Suffixes).Placeholder([]byte("log/"))
		}
		if step.Validate() != nil {
			step.Value = wire.Number(1)
		}
		out = append(out, way{
			name: "step " + step.Code.String(), uses: []string{"operation batch"},
			writes: step.IsWrite(), stores: step.IsWrite() && step.Code != wire.OpDelete, stamps: step.IsStamped(), blind: true,
			run: func(ctx context.Context, c *guardedClient, key, _ []byte) ([]string, error) {
				if step.Key = base.UserKey(key); step.IsStamped() {
					step.Key, _ = new(wire.Suffixes).Placeholder(key)
				}
				resp, err := c.send(ctx, wire.Op{Code: wire.OpBatch, Key: step.Key, Value: step.Append(nil)})
				if err == nil && step.IsStamped() { // the test knows only the rows that it has named
					_, err = c.n.member.Load().router.Do(ctx, wire.Op{Code: wire.OpDelete, Key: wire.StampedKey(step.Key, resp.Arg)})
				}
				return nil, err
			},
		})
	}
	return out
}

func (c *guardedClient) sendHTTP(ctx context.Context, method, path, body string) (*http.Response, error) {
	scheme := "https://"
	if c.plain {
		scheme = "http://"
	}
	req, err := http.NewRequestWithContext(ctx, method, scheme+c.n.HTTPAddr()+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	return c.web.Do(req)
}

// request sends an HTTP request, and returns the keys in its response: of a page, or of a watch up to its first mark.
func (c *guardedClient) request(ctx context.Context, method, path, body string) (keys []string, next string, _ error) {
	resp, err := c.sendHTTP(ctx, method, path, body)
	if err != nil {
		return nil, "", err
	}
	defer resp.Body.Close()
	type row struct {
		Key       string
		KeyBase64 []byte `json:"key_base64"`
	}
	for lines := json.NewDecoder(resp.Body); ; {
		var line struct {
			row
			Kind, Next, Code, Error string
			Rows                    []row
		}
		err := lines.Decode(&line)
		switch {
		case resp.StatusCode == http.StatusForbidden && method == http.MethodHead:
			return nil, "", status.Error(codes.PermissionDenied, "only admins")
		case line.Code == "PERMISSION_DENIED":
			return nil, "", status.Error(codes.PermissionDenied, line.Error)
		case resp.StatusCode != http.StatusOK || line.Error != "":
			return nil, "", fmt.Errorf("%s: %s", resp.Status, line.Error)
		case err != nil || line.Kind == "mark": // the body has ended, or is a value
			return keys, next, nil
		case line.Kind == "row":
			line.Rows = []row{line.row}
		}
		for _, r := range line.Rows {
			keys = append(keys, r.Key+string(r.KeyBase64))
		}
		next = line.Next
	}
}

func httpWays() (out []way) {
	for _, w := range []struct {
		method, query, body string
		writes, stores      bool
	}{{"GET", "", "", false, false}, {"HEAD", "", "", false, false}, {"PUT", "", "2", true, true}, {"DELETE", "", "", true, false},
		{"POST", "?add=1", "", true, true}} {
		out = append(out, way{name: w.method + " /v1/kv/{key}", writes: w.writes, stores: w.stores,
			run: func(ctx context.Context, c *guardedClient, key, _ []byte) ([]string, error) {
				_, _, err := c.request(ctx, w.method, "/v1/kv/"+url.PathEscape(string(key))+w.query, w.body)
				return served[bool](key)(true, err)
			}})
	}
	onRange := func(method, path string) func(context.Context, *guardedClient, []byte, []byte) ([]string, error) {
		return func(ctx context.Context, c *guardedClient, lo, hi []byte) (all []string, _ error) {
			for query := (url.Values{"start": {string(lo)}, "end": {string(hi)}}); ; {
				keys, next, err := c.request(ctx, method, path+"?"+query.Encode(), "")
				if all = append(all, keys...); err != nil || next == "" {
					return all, err
				}
				query.Set("page", next)
			}
		}
	}
	return append(out,
		way{name: "GET /v1/kv", onRange: true, run: onRange("GET", "/v1/kv")},
		way{name: "DELETE /v1/kv", onRange: true, writes: true, run: onRange("DELETE", "/v1/kv")},
		// The two routes have one handler, and differ only in where the cursor is.
		way{name: "GET /v1/watch", uses: []string{"POST /v1/watch"}, onRange: true, run: onRange("GET", "/v1/watch")},
		way{name: "POST /v1/batch", writes: true, stores: true, run: func(ctx context.Context, c *guardedClient, key, _ []byte) ([]string, error) {
			_, _, err := c.request(ctx, "POST", "/v1/batch", fmt.Sprintf(`{"steps": [{"op": "put", "key": %q, "value": "2"}]}`, key))
			return nil, err
		}},
	)
}

// countingRowGuard counts the pages that it filters.
type countingRowGuard struct {
	serve.RowGuard
	n int
}

func (f *countingRowGuard) FilterPage(ctx context.Context, op *wire.Op, page wire.Response) wire.Response {
	f.n++
	return f.RowGuard.FilterPage(ctx, op, page)
}

// scan reads the first two keys through the row guard.
func (f *countingRowGuard) scan(t *testing.T, p *proc, reverse bool) (keys []string) {
	ctx := serve.WithRowGuard(testContext(t), f)
	for row, err := range p.member().router.Scan(ctx, base.UserStart(), base.UserEnd(), router.ScanOptions{Limit: 2, Reverse: reverse}) {
		if err != nil {
			t.Fatal(err)
		}
		keys = append(keys, string(row.Key[1:]))
	}
	return keys
}
