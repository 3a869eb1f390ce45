package node

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/node/internal/traffic"
)

// awaitEvent waits until a node lists an event that contains a text. It returns the summaries and details of all events.
func (p *proc) awaitEvent(want string) (lines []string) {
	p.t.Helper()
	eventually(p.t, "the event "+want, func(ctx context.Context) error {
		list, err := p.admin().ListEvents(ctx, &pb.ListEventsRequest{})
		lines = nil
		for _, e := range list.GetEvents() {
			lines = append(lines, e.Summary+"; "+e.Detail)
		}
		if err == nil && !strings.Contains(strings.Join(lines, "\n"), want) {
			err = fmt.Errorf("the events are %q", lines)
		}
		return err
	})
	return lines
}

func TestEventsOutlastTheMetaLeaderAndAppearOnce(t *testing.T) {
	inVirtualTime(t, testEventsOutlastTheMetaLeaderAndAppearOnce)
}

func testEventsOutlastTheMetaLeaderAndAppearOnce(t *testing.T) {
	ps := startSettled(t, 3, 1)
	ps[0].awaitEvent("The event log begins with 3 nodes")
	fourth := joinProc(t, "p3", ps...)
	fourth.awaitEvent("n4 joined")
	fourth.job(&pb.JobSpec{Kind: "split", ShardId: 2, Keys: [][]byte{base.UserKey([]byte("m"))}})
	before := fourth.awaitEvent("Split s2; requested by")

	leader := driving(t, ps...)
	id := leader.store()
	leader.kill(0, 1)
	fourth.awaitEvent(fmt.Sprintf("took over from %s as the meta leader", id))
	fourth.awaitEvent(fmt.Sprintf("%s is down", id))
	after := leader.start().awaitEvent(fmt.Sprintf("%s is up again after a restart", id))
	for _, line := range before {
		if !slices.Contains(after, line) {
			t.Errorf("%q is no longer among %q", line, after)
		}
	}
	if len(slices.Compact(slices.Sorted(slices.Values(after)))) != len(after) {
		t.Errorf("an event appears twice: %q", after)
	}
}

func TestAnIdleClusterWritesNoHistory(t *testing.T) {
	inVirtualTime(t, testAnIdleClusterWritesNoHistory)
}

func testAnIdleClusterWritesNoHistory(t *testing.T) {
	p := growProcs(t, 1, 1)[0]
	p.awaitEvent("The event log begins")
	time.Sleep(2 * traffic.Interval)
	before, _ := p.member().store.Status(base.MetaShard)
	time.Sleep(6 * traffic.Interval)
	if after, _ := p.member().store.Status(base.MetaShard); after.Applied != before.Applied {
		t.Errorf("the meta shard went from index %d to %d", before.Applied, after.Applied)
	}
}

func TestBackupsAndRestoresAreInTheConsole(t *testing.T) {
	inVirtualTime(t, testBackupsAndRestoresAreInTheConsole)
}

func testBackupsAndRestoresAreInTheConsole(t *testing.T) {
	p, dir := newProc(t, "p0"), t.TempDir()
	p.http, p.tune = "127.0.0.1:0", func(cfg *Config) { cfg.Settings.Backup.Dir = dir }
	initAll(t, p.start(), []*proc{p}, 1)
	newLedger(1).put(t, p, 1, 1)
	local := &visitor{plain: true}
	local.connect(t, p)
	local.consoleSays("backups", "", 200, `"last_good_unix_ms":0,"schedules":[],"jobs":[]`)
	schedule := &pb.BackupSchedule{Name: "nightly", Cron: "@daily", Keep: 1, Spec: &pb.BackupSpec{Url: "prod"}}
	if _, err := pb.NewBackupServiceClient(p.conn).SetBackupSchedule(testContext(t), &pb.SetBackupScheduleRequest{Schedule: schedule}); err != nil {
		t.Fatal(err)
	}
	if text := local.consoleSays("backups", "", 200, `"state":"done"`); !strings.Contains(text, `"name":"nightly"`) || !strings.Contains(text, `"rows":1,`) {
		t.Error(text)
	}
	local.consoleSays("eventlog?topic=backups", "", 200, `"detail":"prod, schedule nightly"`)
	local.consoleSays("eventlog?topic=rumours", "", 400, "nodes, shards, backups, cluster")

	stream, err := pb.NewRestoreServiceClient(p.conn).Restore(testContext(t), &pb.RestoreRequest{Url: "prod", Prefix: []byte("k"), ToPrefix: []byte("r")})
	for err == nil {
		_, err = stream.Recv()
	}
	p.awaitEvent("Restored 1 row from backup")
}

func TestTheConsoleCountsEachClientRequestOnce(t *testing.T) {
	inVirtualTime(t, testTheConsoleCountsEachClientRequestOnce)
}

func testTheConsoleCountsEachClientRequestOnce(t *testing.T) {
	ps := startEtcd(t, 3, func(cfg *Config) { cfg.HTTP = "127.0.0.1:0" })
	ctx, web := testContext(t), webClient(t, nil)
	check := func(_ any, err error) {
		if t.Helper(); err != nil {
			t.Fatal(err)
		}
	}
	// Two of the nodes pass their requests on to the leader.
	for _, p := range ps {
		check(p.kv().Put(ctx, &pb.PutRequest{Key: []byte("k")}))
		check(p.kv().Get(ctx, &pb.GetRequest{Key: []byte("k")}))
		check(p.Put(ctx, &etcdpb.PutRequest{Key: []byte("k")}))
		check(p.Range(ctx, &etcdpb.RangeRequest{Key: []byte("k")}))
		for _, method := range []string{http.MethodPut, http.MethodGet} {
			req, err := http.NewRequestWithContext(ctx, method, "http://"+p.n.HTTPAddr()+"/v1/kv/k", nil)
			check(req, err)
			resp, err := web.Do(req)
			check(resp, err)
			check(nil, resp.Body.Close())
		}
	}
	time.Sleep(traffic.Interval)
	var reads, writes uint64
	for _, p := range ps {
		h, err := p.admin().RequestHistory(ctx, &pb.RequestHistoryRequest{})
		check(h, err)
		for _, i := range h.Intervals {
			reads, writes = reads+i.Reads.GetRequests(), writes+i.Writes.GetRequests()
		}
	}
	if reads != 9 || writes != 9 {
		t.Errorf("%d reads and %d writes, want 9 of each", reads, writes)
	}
}

func TestTheChartsCoverAllNodesOrSaySo(t *testing.T) {
	inVirtualTime(t, testTheChartsCoverAllNodesOrSaySo)
}

func testTheChartsCoverAllNodesOrSaySo(t *testing.T) {
	ps := []*proc{newProc(t, "p0"), newProc(t, "p1"), newProc(t, "p2")}
	ps[0].http = "127.0.0.1:0"
	for _, p := range ps {
		p.start()
	}
	initAll(t, ps[0], ps, 1)
	settled(t, ps[0], 1)
	ctx := testContext(t)
	db, err := openDB(ctx, t, addrs(ps))
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	const n = 20
	for range n {
		if _, err := db.All().Put(ctx, []byte("k"), nil); err != nil {
			t.Fatal(err)
		}
		if _, err := db.All().Get(ctx, []byte("k")); err != nil {
			t.Fatal(err)
		}
	}
	time.Sleep(traffic.Interval)
	local := &visitor{plain: true}
	local.connect(t, ps[0])
	text := local.consoleSays("requests", "", 200, `"missing":[]`)
	var view struct {
		Reads, Writes struct {
			PerSecond []float64  `json:"per_second"`
			P99       []*float64 `json:"p99_ms"`
		}
	}
	if err := json.Unmarshal([]byte(text), &view); err != nil {
		t.Fatal(err)
	}
	var reads, writes float64
	for i := range view.Reads.PerSecond {
		reads, writes = reads+view.Reads.PerSecond[i], writes+view.Writes.PerSecond[i]
	}
	// An attempt that is sent to the wrong node counts too.
	reads, writes = math.Round(reads*traffic.Interval.Seconds()), math.Round(writes*traffic.Interval.Seconds())
	timed := func(ms *float64) bool { return ms != nil }
	if min(reads, writes) < n || max(reads, writes) >= 2*n || !slices.ContainsFunc(view.Reads.P99, timed) || !slices.ContainsFunc(view.Writes.P99, timed) {
		t.Errorf("%v reads and %v writes, want about %d of each with their latency: %s", reads, writes, n, text)
	}
	local.consoleSays("key?key=k", "", 200, `"role":"voter"}],"shard_id":2}`)

	id := uint64(ps[2].store())
	ps[2].halt()
	local.consoleSays("requests", "", 200, fmt.Sprintf(`true],"missing":[{"node_id":%d,"reason":"down"}]`, id))
	ps[2].start()
	local.consoleSays("requests", "", 200, fmt.Sprintf(`false],"missing":[{"node_id":%d,"reason":"restarted or suspended"}]`, id))
}
