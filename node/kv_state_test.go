package node

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/kv/serve"
)

// stateKeys lie in three shards, and the first three in one.
var stateKeys = []string{"k001/a", "k001/b", "k001/c", "k002/a", "k000/a"}

// writeState gives all stateKeys one value.
func (c unaryCaller) writeState(value string) {
	c.Helper()
	var steps []*pb.BatchStep
	for _, key := range stateKeys {
		steps = append(steps, putStep(key, value))
	}
	c.commit(codes.OK, nil, steps...)
}

func (c unaryCaller) begin(req *pb.BeginRequest) []byte {
	c.Helper()
	resp, err := c.writer.Begin(testContext(c.T), req)
	testutil.Must(c.T, err)
	return resp.StateToken
}

func (c unaryCaller) page(req *pb.ScanRequest) *pb.ScanResponse {
	c.Helper()
	return testutil.Result(c.reader.Scan(testContext(c.T), req))(c.T)
}

func (c unaryCaller) wantCode(what string, err error, want codes.Code) {
	c.Helper()
	if status.Code(err) != want {
		c.Errorf("%s: %v, want %s", what, err, want)
	}
}

func valuesIn(rows []*pb.Row) (values string) {
	for _, row := range rows {
		values += string(row.Value[:1])
	}
	return values
}

func TestScansDoNotWaitForSilentNodesWithoutTheirShards(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startSettled(t, 3, 3)
		c := unaryCaller{t, ps, ps[0].kv(), ps[1].kv()}
		c.writeState("1")
		spares := []*proc{joinBalanced(t, "spare1", ps...), joinBalanced(t, "spare2", ps...)}
		time.Sleep(time.Minute)
		c.page(&pb.ScanRequest{})
		for _, spare := range spares {
			for _, p := range ps {
				clusterOf(t).Net.ChangeLink(p.Host, spare.Host, func(l *memnet.Link) { l.Cut = true })
			}
		}
		for i := range 40 {
			began := time.Now()
			if page := c.page(&pb.ScanRequest{}); len(page.Rows) != len(stateKeys) || time.Since(began) > 200*time.Millisecond {
				t.Errorf("scan %d has %d rows after %s", i, len(page.Rows), time.Since(began))
			}
			time.Sleep(time.Second)
		}
		clusterOf(t).Net.Heal()
	})
}

func TestARestartWithASlowerClockWritesAboveTheStateOfAScan(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSettled(t, 1, 3)[0]
		c := unaryCaller{t, nil, p.kv(), p.kv()}
		c.writeState("1")
		time.Sleep(time.Minute) // until the last entry of that batch is logged
		p.Clock.SetOffset(time.Minute)
		c.commit(codes.OK, nil, putStep("k002/a", "1"))
		first := c.page(&pb.ScanRequest{Start: []byte("k001/"), Limit: 1})

		testutil.Must(t, p.term())
		p.Clock.SetOffset(0)
		p.start().ready()
		c = unaryCaller{t, nil, p.kv(), p.kv()}
		c.commit(codes.OK, nil, putStep("k001/a", "2"), putStep("k001/c", "2"))
		if c.get("k001/a").Version <= c.get("k002/a").Version {
			t.Fatal("the write is below the version of the scan")
		}
		rest, err := c.reader.Scan(testContext(t), &pb.ScanRequest{Start: first.Next, Read: &pb.ReadOptions{StateToken: first.StateToken}})
		if got := valuesIn(rest.GetRows()); strings.Contains(got, "2") {
			t.Errorf("after the value 1, a page has %s: %v", got, err)
		}
	})
}

func TestTheFirstPageInATokenOfThePreviousReleaseIsConfirmed(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSettled(t, 1, 3)[0]
		c := unaryCaller{t, nil, p.kv(), p.kv()}
		c.writeState("1")
		version := c.get("k001/a").Version
		for seen, want := range map[uint64]codes.Code{version: codes.OK, version - 1: codes.OutOfRange} {
			token := []byte{3, 0}
			for _, n := range []uint64{1, version, 0, 1, 0, 1, seen} { // a page with one row
				token = binary.AppendUvarint(token, n)
			}
			for _, key := range [][]byte{base.UserStart(), base.UserEnd(), nil, nil, base.UserKey([]byte("k001/")), base.UserKey([]byte("k001/b"))} {
				token = append(append(token, byte(len(key))), key...)
			}
			token = binary.BigEndian.AppendUint32(token, crc32.ChecksumIEEE(slices.Concat(p.n.member.Load().cluster[:], token)))
			_, err := c.reader.Scan(testContext(t), &pb.ScanRequest{Start: []byte("k001/b"), Read: &pb.ReadOptions{StateToken: token}})
			c.wantCode(fmt.Sprint("after a row at ", seen), err, want)
		}
	})
}

func TestUnaryReadsOfOneState(t *testing.T) {
	t.Parallel()
	run := func(name string, f func(c unaryCaller)) {
		runInVirtualTime(t, name, func(t *testing.T) {
			ps := startSettled(t, 3, 3)
			f(unaryCaller{t, ps, ps[0].kv(), ps[1].kv()})
		})
	}

	run("a state that began at the version of another outlives it", func(c unaryCaller) {
		ctx := c.Context()
		c.writeState("1")
		first := testutil.Result(c.writer.Begin(ctx, &pb.BeginRequest{}))(c.T)
		c.writeState("2")
		time.Sleep(10 * time.Second)
		second := testutil.Result(c.reader.Begin(ctx, &pb.BeginRequest{Version: first.Version}))(c.T)
		time.Sleep(time.Second)
		c.begin(&pb.BeginRequest{StateToken: first.StateToken, Release: true})
		for range 3 {
			c.writeState("3")
			time.Sleep(wire.ReaderKeeps / 2)
			rows := c.page(&pb.ScanRequest{Read: &pb.ReadOptions{StateToken: second.StateToken}}).Rows
			if got := valuesIn(rows); got != "11111" || second.Version != first.Version {
				c.Fatalf("the state has the values %s at version %d, want those of %d", got, second.Version, first.Version)
			}
		}
		future := c.begin(&pb.BeginRequest{Version: wire.TimestampAt(time.Now().Add(time.Hour))})
		_, err := c.reader.Get(testContext(c.T), &pb.GetRequest{Key: []byte(stateKeys[0]), Read: &pb.ReadOptions{StateToken: future}})
		c.wantCode("a version in the future", err, codes.InvalidArgument)
		_, err = c.reader.Begin(ctx, &pb.BeginRequest{StateToken: second.StateToken, Version: 1})
		c.wantCode("a token and a version", err, codes.InvalidArgument)
	})

	run("any node continues a scan", func(c unaryCaller) {
		for _, req := range []*pb.ScanRequest{
			{}, {Reverse: true}, {Start: []byte("k001/"), End: []byte("k0010")}, {Read: &pb.ReadOptions{AtFollower: true}},
			{Read: &pb.ReadOptions{Track: true}, Start: []byte("k000/b")},
			{Start: []byte("k001/")}, {End: []byte("k0010"), Reverse: true}, // the first page lies in one of their shards
		} {
			c.writeState("1")
			req.Limit, req.Read = 2, proto.CloneOf(req.Read)
			if req.Read == nil {
				req.Read = &pb.ReadOptions{}
			}
			values := ""
			for i := 0; ; i++ {
				page, err := c.ps[i%3].kv().Scan(testContext(c.T), req)
				testutil.Must(c.T, err)
				if values += valuesIn(page.Rows); len(page.Next) == 0 {
					break
				}
				if req.Read.StateToken = page.StateToken; req.Reverse {
					req.End = page.Next
				} else {
					req.Start = page.Next
				}
				c.writeState("2")
				time.Sleep(wire.ReaderKeeps * 3 / 4)
			}
			if len(values) < 3 || values != "11111"[:len(values)] {
				c.Errorf("%v: values %s", req, values)
			}
		}
	})

	run("first and last pages leave no open reader", func(c unaryCaller) {
		c.writeState("1")
		first := c.page(&pb.ScanRequest{Limit: 3})
		c.page(&pb.ScanRequest{Start: first.Next, Read: &pb.ReadOptions{StateToken: first.StateToken}})
		c.page(&pb.ScanRequest{Limit: 1})
		time.Sleep(time.Second)
		for _, p := range c.ps {
			if n := testutil.Sum(c.T, p.n.reg, "shardd_shard_readers"); n != 0 {
				c.Errorf("%s has %v readers", p.name, n)
			}
		}
	})

	run("the last page can be repeated", func(c unaryCaller) {
		c.writeState("1")
		first := c.page(&pb.ScanRequest{Limit: 3})
		last := &pb.ScanRequest{Start: first.Next, Read: &pb.ReadOptions{StateToken: first.StateToken}}
		for range 2 {
			c.writeState("2")
			time.Sleep(wire.ReaderKeeps * 3 / 4)
			if page, err := c.reader.Scan(testContext(c.T), last); valuesIn(page.GetRows()) != "11" || len(page.Next) > 0 {
				c.Fatalf("%v, %v", page, err)
			}
		}
	})

	run("a page of one shard costs no sync, and pages of several one a second", func(c unaryCaller) {
		c.writeState("1")
		c.commit(codes.OK, nil, putStep("k002/a", "2")) // the other shards stay below this version
		time.Sleep(time.Minute)
		cost := func(read func()) (n float64) {
			total := func() (sum float64) {
				for _, p := range c.ps {
					sum += testutil.Sum(c.T, p.n.reg, "shardd_engine_synced_batches_total") + testutil.Sum(c.T, p.n.reg, "shardd_shard_proposals_total")
				}
				return sum
			}
			n = total()
			for range 10 {
				read()
				time.Sleep(time.Second)
			}
			return total() - n
		}
		const heat = 1 + 2*3 // any load makes the driver store a column of the heat map every 15 s
		idle := cost(func() {})
		if n := cost(func() {
			for _, req := range []*pb.ScanRequest{
				{Start: []byte("k001/"), End: []byte("k0010")}, {Start: []byte("k001/"), End: []byte("k0010"), Reverse: true},
			} {
				req.Limit = 1
				if page := c.page(req); len(page.StateToken) == 0 {
					c.Errorf("%v: %v", req, page)
				}
			}
		}); n > idle+heat {
			c.Errorf("%v syncs and entries, but %v without scans", n, idle)
		}
		firstPages := func() {
			for range 10 {
				c.page(&pb.ScanRequest{Start: []byte("k001/"), Limit: 1})
			}
		}
		cost(firstPages)
		if n, ceilings := cost(firstPages), 11*float64(len(c.ps)); n > idle+heat+ceilings {
			c.Errorf("%v syncs and entries for the pages of several shards, but %v without scans", n, idle)
		}
	})

	run("reads after Begin go into Commit", func(c unaryCaller) {
		ctx := testContext(c.T)
		for _, changed := range []bool{false, true} {
			c.writeState("1")
			read := &pb.ReadOptions{Track: true, StateToken: c.begin(&pb.BeginRequest{CallerRenews: changed})}
			if changed {
				c.writeState("2")
			}
			one, err := c.reader.Get(ctx, &pb.GetRequest{Key: []byte("k000/a"), Read: read})
			testutil.Must(c.T, err)
			many, err := c.ps[2].kv().MultiGet(ctx, &pb.MultiGetRequest{Keys: [][]byte{[]byte("k002/a"), []byte("absent")}, Read: read})
			testutil.Must(c.T, err)
			page, err := c.writer.Scan(ctx, &pb.ScanRequest{Read: read})
			testutil.Must(c.T, err)
			if got := string(one.Value) + valuesIn(many.Rows) + valuesIn(page.Rows); got != "1111111" {
				c.Errorf("values %s", got)
			}
			want := map[bool]codes.Code{false: codes.OK, true: codes.Aborted}[changed]
			for _, token := range [][]byte{one.ReadToken, many.ReadToken, page.ReadToken} {
				c.commit(want, [][]byte{token}, &pb.BatchStep{Step: &pb.BatchStep_Delete{Delete: &pb.DeleteStep{Key: []byte("k002/a0")}}})
			}
		}
	})

	run("a token ends unless it is renewed", func(c unaryCaller) {
		c.writeState("1")
		left := c.begin(&pb.BeginRequest{})
		c.writeState("2")
		time.Sleep(wire.ReaderKeeps / 2)
		c.writeState("2")
		renewed := c.begin(&pb.BeginRequest{})
		for range 12 {
			c.writeState("3")
			time.Sleep(wire.ReaderKeeps / 8)
			c.begin(&pb.BeginRequest{StateToken: renewed})
		}
		get := func(token []byte) (*pb.GetResponse, error) {
			return c.reader.Get(testContext(c.T), &pb.GetRequest{Key: []byte("k000/a"), Read: &pb.ReadOptions{StateToken: token}})
		}
		_, err := get(left)
		c.wantCode("a token that was left alone", err, codes.OutOfRange)
		if row, err := get(renewed); string(row.GetValue()) != "2" {
			c.Errorf("with a renewed token: %v, %v", row, err)
		}
		c.begin(&pb.BeginRequest{StateToken: renewed, Release: true})
		time.Sleep(wire.ReaderKeeps / 2)
		_, err = get(renewed)
		c.wantCode("a released token", err, codes.OutOfRange)
	})

	run("the parts and pages of a MultiGet are one state", func(c unaryCaller) {
		write := func(value byte) {
			for _, key := range stateKeys {
				c.commit(codes.OK, nil, putStep(key, string(bytes.Repeat([]byte{value}, 1<<20))))
			}
		}
		write('1')
		req := &pb.MultiGetRequest{Paged: true}
		for _, key := range stateKeys {
			req.Keys = append(req.Keys, []byte(key))
		}
		first, err := c.reader.MultiGet(testContext(c.T), req)
		testutil.Must(c.T, err)
		write('2')
		req.Keys, req.Read = req.Keys[first.Answered:], &pb.ReadOptions{StateToken: first.StateToken}
		rest, err := c.writer.MultiGet(testContext(c.T), req)
		if got := valuesIn(first.Rows) + "|" + valuesIn(rest.GetRows()); got != "111|11" {
			c.Errorf("values %s: %v", got, err)
		}

		c.writeState("0")
		done := make(chan struct{})
		go func() {
			defer close(done)
			for i := range 200 {
				c.writeState(fmt.Sprint(i % 10))
			}
		}()
		req = &pb.MultiGetRequest{Keys: slices.Repeat([][]byte{[]byte("k001/a"), []byte("k002/a")}, serve.FirstKeys)}
		for range 200 {
			resp, err := c.reader.MultiGet(testContext(c.T), req)
			if err != nil || slices.ContainsFunc(resp.Rows, func(r *pb.Row) bool { return r.Version != resp.Rows[0].Version }) {
				c.Errorf("values %s: %v", valuesIn(resp.GetRows()), err)
				break
			}
		}
		<-done
	})

	run("mistakes are rejected", func(c unaryCaller) {
		ctx, token := testContext(c.T), c.begin(&pb.BeginRequest{Start: []byte("a"), End: []byte("b")})
		for what, read := range map[string]*pb.ReadOptions{
			"a damaged token": {StateToken: token[:len(token)-1]}, "a read token": {StateToken: c.get("a").ReadToken},
			"a token with latest": {StateToken: token, Latest: true}, "a token with staleness": {StateToken: token, MaxStalenessMs: 1},
		} {
			_, err := c.reader.Get(ctx, &pb.GetRequest{Key: []byte("a"), Read: read})
			c.wantCode(what, err, codes.InvalidArgument)
		}
		_, err := c.reader.Scan(ctx, &pb.ScanRequest{Start: []byte("a"), Read: &pb.ReadOptions{StateToken: token}})
		c.wantCode("keys outside the token", err, codes.InvalidArgument)

		for depth := range 3 {
			req := &pb.CommitRequest{Steps: []*pb.BatchStep{putStep("a", "1")}}
			unknown := protowire.AppendVarint(protowire.AppendTag(nil, 99, protowire.VarintType), 1)
			[]proto.Message{req, req.Steps[0], req.Steps[0].GetPut()}[depth].ProtoReflect().SetUnknown(unknown)
			_, err := c.writer.Commit(ctx, req)
			c.wantCode(fmt.Sprint("an unknown field at depth ", depth), err, codes.InvalidArgument)
		}
		if c.get("a").Version != 0 {
			c.Error("a rejected commit has written")
		}
	})
}

// stoppedBy returns the starts of the shards that lose their quorum with two nodes.
func stoppedBy(shards []*pb.ShardInfo, a, b uint64) (starts []string) {
	for _, sh := range shards {
		others := slices.DeleteFunc(slices.Clone(sh.Replicas), func(r *pb.ReplicaInfo) bool { return r.NodeId == a || r.NodeId == b })
		if 2*len(others) < len(sh.Replicas) {
			starts = append(starts, string(sh.Start[1:]))
		}
	}
	return starts
}

func TestATokenRefusesOnlyTheShardsThatWereSilent(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const shards = 10
		ps := startSettled(t, 5, shards)
		list := testutil.Result(ps[0].admin().ListShards(testContext(t), &pb.ListShardsRequest{}))(t).Shards
		list = slices.DeleteFunc(list, func(sh *pb.ShardInfo) bool { return sh.Start[0] != base.SpaceUser })
		silent := stoppedBy(list, 4, 5)
		healthy := slices.IndexFunc(splitKeys(shards), func(key []byte) bool {
			i, lost := slices.BinarySearch(silent, string(key))
			return !lost && i > 0 && i < len(silent)
		})
		if healthy < 0 {
			t.Fatalf("no healthy shard lies between %q", silent)
		}
		between := string(splitKeys(shards)[healthy])
		c := unaryCaller{t, ps, ps[0].kv(), ps[0].kv()}
		c.commit(codes.OK, nil, putStep(between, "1"))
		c.begin(&pb.BeginRequest{}) // the node now knows all shards
		ps[3].halt()
		ps[4].halt()
		eventually(t, "the healthy shard takes writes", func(ctx context.Context) error {
			_, err := c.writer.Put(ctx, &pb.PutRequest{Key: []byte(between + "/")})
			return err
		})

		read := &pb.ReadOptions{StateToken: c.begin(&pb.BeginRequest{})}
		c.commit(codes.OK, nil, putStep(between, "2"))
		ps[3].start().ready()
		ps[4].start().ready()
		got := testutil.Result(c.reader.Get(testContext(t), &pb.GetRequest{Key: []byte(between), Read: read}))(t)
		if string(got.Value) != "1" {
			t.Errorf("the healthy shard has the value %q", got.Value)
		}
		for _, start := range silent {
			c.commit(codes.OK, nil, putStep(start+"/", "2"))
			for _, p := range ps[:2] { // the second node has only the token
				_, err := p.kv().Get(testContext(t), &pb.GetRequest{Key: []byte(start + "/"), Read: read})
				c.wantCode("a get at "+start, err, codes.Unavailable)
			}
		}
	})
}

func TestAStateTokenShowsNoKeyOutsideTheGrants(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const shards = 10
		ca := pkitest.New(t, base.ClusterID{})
		var ps []*proc
		for id := base.StoreID(1); id <= 5; id++ {
			ps = append(ps, newProc(t, fmt.Sprint(id)).withTLS(ca, id, "").start())
		}
		initAll(t, ps[0], ps, shards)
		settled(t, ps[0], shards)
		list := testutil.Result(ps[0].admin().ListShards(testContext(t), &pb.ListShardsRequest{}))(t).Shards
		own := fmt.Sprintf("k%03d", shards-1)
		var down []*proc
		for a := 2; a <= 5; a++ {
			for b := a + 1; b <= 5; b++ {
				if starts := stoppedBy(list, uint64(a), uint64(b)); len(starts) > 0 && !slices.Contains(starts, own) && len(down) == 0 {
					down = []*proc{ps[a-1], ps[b-1]}
				}
			}
		}
		if down == nil {
			t.Fatalf("no two nodes stop only foreign shards: %v", list)
		}
		applyRights(t, ps[0], "  - {name: shop, grants: [{on: {prefix: "+own+"/}, may: [read, write]}]}\n")
		kv := pb.NewKVServiceClient(ps[0].connect(dialAs(t, ca.Client("shop"))...))
		c := unaryCaller{t, ps, kv, kv}
		c.commit(codes.OK, nil, putStep(own+"/a", "1"))
		c.begin(&pb.BeginRequest{}) // the node now knows all shards
		for _, p := range down {
			p.halt()
		}
		time.Sleep(5 * time.Second)

		token := c.begin(&pb.BeginRequest{})
		for _, key := range regexp.MustCompile(`k00\d.?`).FindAll(token, -1) {
			if string(key) != own+"/" && string(key) != own+"0" { // the bounds of its grant
				t.Errorf("the token has the key %q", key)
			}
		}
		c.commit(codes.OK, nil, putStep(own+"/a", "2"))
		read := &pb.ReadOptions{StateToken: token}
		if got := valuesIn(c.page(&pb.ScanRequest{Start: []byte(own + "/"), End: []byte(own + "0"), Read: read}).Rows); got != "1" {
			t.Errorf("the caller's own row has the value %q", got)
		}
	})
}

// The last shard has its only voter on a node that is down at Begin. The client may read that shard at the end.
func TestAGoClientWithFewGrantsRefusesOnlyALostShard(t *testing.T) {
	const healthy, both = "{on: {prefix: k001/}, may: read}", "{on: {prefix: k001/}, may: read}, {on: {prefix: k002/}, may: read}"
	for name, c := range map[string]struct {
		grants   string
		noLeases bool
	}{"granted later": {healthy, false}, "granted before": {both, false}, "without leases": {healthy, true}} {
		runInVirtualTime(t, name, func(t *testing.T) {
			ca := pkitest.New(t, base.ClusterID{})
			var ps []*proc
			for id := base.StoreID(1); id <= 3; id++ {
				p := newProc(t, fmt.Sprint(id))
				p.tune = func(cfg *Config) { cfg.Settings.NoLeases = c.noLeases }
				ps = append(ps, p.withTLS(ca, id, "").start())
			}
			initAll(t, ps[0], ps, 3)
			settled(t, ps[0], 3)
			testutil.Result(ps[0].admin().ApplyZones(testContext(t), &pb.ApplyZonesRequest{Yaml: "defaults: {replicas: 1}"}))(t)
			last := testutil.Result(userShards(testContext(t), ps[0]))(t)[2]
			for _, p := range ps[:2] {
				ps[0].job(&pb.JobSpec{Kind: "remove-replica", ShardId: last.ShardId, FromNode: uint64(p.store())})
			}
			applyRights(t, ps[0], "  - {name: shop, grants: ["+c.grants+"]}\n")
			admin, shop := unaryCaller{t, ps, ps[0].kv(), ps[0].kv()}, ca.Client("shop")
			admin.commit(codes.OK, nil, putStep("k001/a", "1"), putStep("k002/a", "1"))
			db := testutil.Result(openDB(testContext(t), t, addrs(ps), client.WithTLS(shop.CA, shop.Cert, shop.Key)))(t)
			defer db.Close()
			ps[2].halt()
			eventually(t, "the healthy shard takes writes", func(ctx context.Context) error {
				_, err := admin.writer.Put(ctx, &pb.PutRequest{Key: []byte("k001/b")})
				return err
			})

			tx := testutil.Result(db.Begin(testContext(t)))(t)
			defer tx.Rollback()
			testutil.Result(tx.Get([]byte("k001/a")))(t)
			ps[2].start().ready()
			applyRights(t, ps[0], "  - {name: shop, grants: ["+both+"]}\n")
			testutil.Result(db.All().Get(testContext(t), []byte("k002/a")))(t)
			if _, err := tx.Get([]byte("k002/a")); !errors.Is(err, client.ErrUnavailable) {
				t.Errorf("a read of the lost shard: %v", err)
			}
		})
	}
}
