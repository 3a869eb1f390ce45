package node

import (
	"context"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/kv/serve"
	"github.com/shardd/shardd/shard"
)

// unaryCaller makes the calls of transactions: it reads at one node and commits at another.
type unaryCaller struct {
	*testing.T
	ps             []*proc
	reader, writer pb.KVServiceClient
}

func (c unaryCaller) get(key string) *pb.GetResponse {
	c.Helper()
	r, err := c.reader.Get(testContext(c.T), &pb.GetRequest{Key: []byte(key), Read: &pb.ReadOptions{Track: true}})
	if err != nil {
		c.Fatal(err)
	}
	return r
}

func (c unaryCaller) scan(req *pb.ScanRequest) *pb.ScanResponse {
	c.Helper()
	req.Read = &pb.ReadOptions{Track: true}
	r, err := c.reader.Scan(testContext(c.T), req)
	if err != nil {
		c.Fatal(err)
	}
	return r
}

func (c unaryCaller) commit(want codes.Code, tokens [][]byte, steps ...*pb.BatchStep) string {
	c.Helper()
	_, err := c.writer.Commit(testContext(c.T), &pb.CommitRequest{ReadTokens: tokens, Steps: steps})
	if status.Code(err) != want || err != nil && rpc.OutcomeIn(err) != rpc.NotDone {
		c.Fatalf("commit: %v, want %s", err, want)
	}
	return status.Convert(err).Message()
}

func TestUnaryTransactions(t *testing.T) {
	t.Parallel()
	run := func(name string, f func(c unaryCaller)) {
		runInVirtualTime(t, name, func(t *testing.T) {
			ps := startSettled(t, 3, 3)
			f(unaryCaller{t, ps, ps[0].kv(), ps[1].kv()})
		})
	}

	run("of two that have read the same, one commits", func(c unaryCaller) {
		tokens := [][]byte{c.get("a").ReadToken, c.get("z").ReadToken}
		c.commit(codes.OK, tokens, putStep("a", "1"))
		c.commit(codes.Aborted, tokens, putStep("z", "1"))
		c.commit(codes.Aborted, tokens)
		a, z := c.get("a"), c.get("z")
		if string(a.Value) != "1" || z.Version != 0 || len(z.Value) != 0 {
			c.Fatalf("a: %v, z: %v", a, z)
		}
		c.commit(codes.OK, [][]byte{a.ReadToken, a.ReadToken})
		check := &pb.BatchStep{Step: &pb.BatchStep_Check{Check: &pb.CheckStep{Key: []byte("z"), Condition: &pb.CheckStep_Present{Present: true}}}}
		if text := c.commit(codes.FailedPrecondition, [][]byte{a.ReadToken, z.ReadToken}, check); !strings.HasPrefix(text, "step 0 ") {
			c.Error(text)
		}
		c.commit(codes.InvalidArgument, [][]byte{nil}, putStep("z", "1"))
		// The stale read is alone in the last part of the check.
		c.commit(codes.Aborted, append(slices.Repeat([][]byte{a.ReadToken}, serve.FirstKeys), tokens[0]))
	})

	run("a scan depends on its range up to its last row", func(c unaryCaller) {
		c.commit(codes.OK, nil, putStep("k000/5", ""), putStep("k001/5", ""), putStep("k002/5", ""))
		tokens := [][]byte{c.scan(&pb.ScanRequest{Start: []byte("k"), Limit: 2}).ReadToken}
		c.commit(codes.OK, nil, putStep("k001/6", ""))
		c.commit(codes.OK, tokens, putStep("k001/4", ""))
		c.commit(codes.Aborted, tokens, putStep("b", ""))
		c.commit(codes.Aborted, tokens)
	})

	run("pages have every row once and fit with their tokens", func(c unaryCaller) {
		alone := startProcs(c.T, 1) // replicating megabytes would only cost time
		initAll(c.T, alone[0], alone, 3)
		c.reader, c.writer = alone[0].kv(), alone[0].kv()
		c.commit(codes.OK, nil, putStep("k002/5", ""))
		for _, key := range []string{"k000/5", "k001/4", "k001/5", "k001/6"} {
			c.commit(codes.OK, nil, putStep(key, strings.Repeat("v", base.MaxValueSize)))
		}
		for _, req := range []*pb.ScanRequest{{}, {Reverse: true}, {Limit: 1, KeysOnly: true}, {Limit: 1, KeysOnly: true, Reverse: true}} {
			req.Start, req.End = []byte("k000/5"), []byte("k002/5\x00")
			var keys []string
			var tokens [][]byte
			for len(req.Start) > 0 && len(req.End) > 0 {
				r := c.scan(req)
				for _, row := range r.Rows {
					keys = append(keys, string(row.Key))
				}
				if tokens = append(tokens, r.ReadToken); proto.Size(r) > 4<<20 {
					c.Errorf("a page of %d bytes", proto.Size(r))
				}
				if req.Reverse {
					req.End = r.Next
				} else {
					req.Start = r.Next
				}
			}
			if slices.Sort(keys); fmt.Sprint(keys) != "[k000/5 k001/4 k001/5 k001/6 k002/5]" {
				c.Errorf("%v: %v", req, keys)
			}
			c.commit(codes.OK, tokens, putStep("b", ""))
		}
		absent := strings.Repeat("m", base.MaxKeySize)
		r, err := c.reader.MultiGet(testContext(c.T), &pb.MultiGetRequest{
			Keys: append(slices.Repeat([][]byte{[]byte("k000/5")}, 3), slices.Repeat([][]byte{[]byte(absent)}, 300)...),
			Read: &pb.ReadOptions{Track: true}, Paged: true,
		})
		reads, _ := serve.DecodeReadTokens([][]byte{r.GetReadToken()})
		if err != nil || proto.Size(r) > 4<<20 || len(r.Rows) != 3 || len(reads) != int(r.Answered) {
			c.Fatalf("%d bytes, %d keys answered, %d tracked: %v", proto.Size(r), r.GetAnswered(), len(reads), err)
		}
		c.commit(codes.OK, [][]byte{r.ReadToken}, putStep(absent, ""))
		c.commit(codes.Aborted, [][]byte{r.ReadToken}, putStep("b", ""))
	})

	run("every node lists a claim until its commit", func(c unaryCaller) {
		steps := []*pb.BatchStep{putStep("c", ""), putStep("y", "")}
		ctx := testContext(c.T)
		claim, err := c.reader.Claim(ctx, &pb.ClaimRequest{Steps: steps, HoldMs: 5000})
		if err != nil {
			c.Fatal(err)
		}
		var seen []int
		count := func(p *proc) {
			r, _ := p.admin().ListLocks(ctx, &pb.ListLocksRequest{})
			seen = append(seen, len(slices.DeleteFunc(r.GetLocks(), func(l *pb.Lock) bool { return l.State != "claimed" })))
		}
		for _, p := range c.ps {
			count(p)
		}
		_, err = c.writer.Commit(ctx, &pb.CommitRequest{Steps: steps[:1], Claim: claim.Claim})
		if count(c.ps[0]); err != nil || !slices.Equal(seen, []int{2, 2, 2, 0}) {
			c.Errorf("claims seen: %v, commit: %v", seen, err)
		}
	})

	run("locks are listed without a quorum", func(c unaryCaller) {
		step := wire.Sub{Code: wire.OpDelete, Key: base.UserKey([]byte("d"))}
		participant := wire.Participant{RecoveryTimeout: time.Hour, Spans: []wire.Span{step.Span()}, Steps: step.Append(nil)}
		binary.BigEndian.PutUint64(participant.ID[:], wire.TimestampAt(time.Now().Add(time.Hour))) // above any seal floor, as after a clock was ahead
		var follower *proc
		eventually(c.T, "a follower has the lock", func(ctx context.Context) error {
			for _, follower = range c.ps {
				if slices.ContainsFunc(follower.n.member.Load().store.Contended(), func(s shard.ShardParticipants) bool {
					return !s.Leads && s.Participants.Find(participant.ID, 0) != nil
				}) {
					return nil
				}
			}
			op := wire.Op{Code: wire.OpPrepare, Flags: wire.FlagNoWait, Key: step.Key, Value: participant.Encode()}
			resp, err := c.ps[0].n.member.Load().router.Do(ctx, op)
			return fmt.Errorf("prepare: %s, %v", resp.Code, err)
		})
		for _, p := range c.ps {
			if p != follower {
				p.halt()
			}
		}
		eventually(c.T, "it lists the lock", func(ctx context.Context) error {
			r, err := follower.admin().ListLocks(ctx, &pb.ListLocksRequest{Key: []byte("d")})
			if err != nil || len(r.UnreachableNodes) != 2 || len(r.Locks) != 1 || r.Locks[0].Leader || r.Locks[0].AgeMs == 0 {
				return fmt.Errorf("%v, %v", r, err)
			}
			return nil
		})
	})
}
