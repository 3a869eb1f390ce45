package node

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

func (p *proc) keyspaceAdmin() pb.KeyspaceServiceClient { return pb.NewKeyspaceServiceClient(p.conn) }

// rowsBelow returns the rows whose user keys have a prefix.
func (p *proc) rowsBelow(prefix []byte) (rows []wire.Row) {
	p.t.Helper()
	start := base.UserKey(prefix)
	for row, err := range p.n.member.Load().router.Scan(testContext(p.t), start, base.PrefixEnd(start), router.ScanOptions{}) {
		if err != nil {
			p.t.Fatal(err)
		}
		rows = append(rows, wire.Row{Key: bytes.Clone(row.Key[1:]), Value: bytes.Clone(row.Value)})
	}
	return rows
}

func (p *proc) putRows(rows ...wire.Row) {
	p.t.Helper()
	for _, row := range rows {
		if _, err := p.kv().Put(testContext(p.t), &pb.PutRequest{Key: row.Key, Value: row.Value}); err != nil {
			p.t.Fatal(err)
		}
	}
}

func (p *proc) deleteRows(rows ...wire.Row) {
	p.t.Helper()
	for _, row := range rows {
		if _, err := p.kv().Delete(testContext(p.t), &pb.DeleteRequest{Key: row.Key}); err != nil {
			p.t.Fatal(err)
		}
	}
}

// renamed returns rows of testKeyspace with the prefix of another name, as a restore writes them.
func renamed(rows []wire.Row, name string) (out []wire.Row) {
	for _, row := range rows {
		out = append(out, wire.Row{Key: append(base.KeyspacePrefix(name), row.Key[len(base.KeyspacePrefix(testKeyspace)):]...), Value: row.Value})
	}
	return out
}

// keyspaceFindings returns the results of the health check of keyspaces, from all nodes.
func keyspaceFindings(ps ...*etcdProc) string {
	var text strings.Builder
	for _, p := range ps {
		resp, err := p.admin().Health(testContext(p.t), &pb.HealthRequest{Findings: true})
		if err != nil {
			p.t.Fatal(err)
		}
		for _, f := range resp.Findings {
			if f.Name == "keyspaces" {
				fmt.Fprintf(&text, "%t: %s\n", f.Ok, f.Detail)
			}
		}
	}
	return text.String()
}

func wantRefusal(t *testing.T, err error, code codes.Code, text string) {
	t.Helper()
	if status.Code(err) != code || !strings.Contains(err.Error(), text) {
		t.Errorf("got %v, want %s with %q", err, code, text)
	}
}

func TestChangesOfKeyspacesAreValidatedAndAudited(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := newProc(t, "p")
		log := p.audited(t)
		p.start()
		initAll(t, p, []*proc{p}, 1)
		settled(t, p, 1)
		a, ctx := p.keyspaceAdmin(), testContext(t)
		for _, req := range []*pb.CreateKeyspaceRequest{
			{}, {Name: "-"}, {Name: "a/b"}, {Name: "a", QuotaBytes: -1}, {Name: "a", HistoryAgeMs: 999}, {Name: "a", HistoryAgeMs: 1 << 62},
		} {
			if _, err := a.CreateKeyspace(ctx, req); status.Code(err) != codes.InvalidArgument {
				t.Errorf("create %v: %v", req, err)
			}
		}
		_, created := a.CreateKeyspace(ctx, &pb.CreateKeyspaceRequest{Name: "a"})
		_, err := a.SetKeyspaceLimits(ctx, &pb.SetKeyspaceLimitsRequest{Name: "a", QuotaBytes: new(int64(-1))})
		wantRefusal(t, err, codes.InvalidArgument, "quota")
		_, set := a.SetKeyspaceLimits(ctx, &pb.SetKeyspaceLimitsRequest{Name: "a", QuotaBytes: new(int64(1))})
		_, listed := a.ListKeyspaces(ctx, &pb.ListKeyspacesRequest{})
		_, activated := a.ActivateKeyspace(ctx, &pb.ActivateKeyspaceRequest{Name: "a"})
		_, deleted := a.DeleteKeyspace(ctx, &pb.DeleteKeyspaceRequest{Name: "a"})
		if err := errors.Join(created, set, listed, activated, deleted, p.term()); err != nil {
			t.Fatal(err)
		}
		text, lines := auditLines(t, log)
		for call, want := range map[string]int{
			"CreateKeyspace": 1, "SetKeyspaceLimits": 1, "ActivateKeyspace": 1, "DeleteKeyspace": 1, "ListKeyspaces": 0,
		} {
			if got := find(lines, map[string]any{"call": call, "outcome": "ok"}); len(got) != want {
				t.Errorf("%s has %d lines, want %d:\n%s", call, len(got), want, text)
			}
		}
	})
}

// Whichever creation wins, none may leave the keyspace inactive.
func TestConcurrentCreationsLeaveOneActiveKeyspace(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startEtcd(t, 3, nil)
		for i := range 5 {
			name := fmt.Sprint("k", i)
			var wg sync.WaitGroup
			for _, p := range ps {
				wg.Go(func() {
					if _, err := p.keyspaceAdmin().CreateKeyspace(testContext(t), &pb.CreateKeyspaceRequest{Name: name}); err != nil {
						t.Errorf("create %s at %s: %v", name, p.name, err)
					}
				})
			}
			wg.Wait()
			if rows := ps[0].rowsBelow(base.KeyspacePrefix(name)); len(rows) != 2 {
				t.Errorf("%s has %d rows, want its birth row and its head", name, len(rows))
			}
		}
		if got := keyspaceFindings(ps...); got != "true: 6 of 6 active and below their quota\n" {
			t.Errorf("health: %s", got)
		}
	})
}

func TestAKeyspaceCanBeDeletedOnAFullDisk(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, func(c *Config) { c.Settings.LowSpaceBytes, c.Settings.CriticalSpaceBytes = 1<<20, 1<<10 })[0]
		p.mustPut("a", "1", 0)
		p.Disk().SetFree(1 << 19)
		p.level(engine.SpaceLow, p.proc)
		if _, err := p.keyspaceAdmin().DeleteKeyspace(testContext(t), &pb.DeleteKeyspaceRequest{Name: testKeyspace}); err != nil {
			t.Fatal(err)
		}
		if rows := p.rowsBelow([]byte(base.KeyspaceRoot)); len(rows) > 0 {
			t.Errorf("%d rows are left", len(rows))
		}
		_, err := p.Range(testContext(t), &etcdpb.RangeRequest{Key: []byte("a")})
		wantRefusal(t, err, codes.NotFound, "does not exist")
	})
}

func TestAWatchOfADeletedKeyspaceDoesNotResumeInANewOne(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		p.dropKeyspace(testKeyspace)
		mustCreateKeyspace(p, testKeyspace)
		if revision := p.keyspaceInfo().Revision; revision != 1 {
			t.Errorf("after a keyspace that was never written, the next begins at revision %d", revision)
		}
		for range 2 {
			seen := p.mustPut("k", "old", 0)
			p.dropKeyspace(testKeyspace)
			mustCreateKeyspace(p, testKeyspace)
			first := p.mustPut("k", "new", 0)
			resp, err := p.openWatch(testContext(t), &etcdpb.WatchCreateRequest{Key: []byte("k"), StartRevision: seen + 1}).Recv()
			if err != nil || !resp.Canceled || resp.CompactRevision != first-1 {
				t.Fatalf("after revision %d, the new keyspace has revision %d, and the watch gets %v, %v", seen, first, resp, err)
			}
			p.wantIntact(map[string]string{"k": "new"})
		}
	})
}

// keyspaceMetrics returns the metrics of testKeyspace, by the end of their name and their reason.
func (p *proc) keyspaceMetrics() map[string]float64 {
	families, err := p.n.reg.Gather()
	if err != nil {
		p.t.Fatal(err)
	}
	values := map[string]float64{}
	for _, f := range families {
		for _, m := range f.Metric {
			if name, ok := strings.CutPrefix(f.GetName(), "shardd_keyspace_"); ok && len(m.Label) > 0 {
				for _, l := range m.Label[1:] {
					name += " " + l.GetValue()
				}
				values[name] = m.GetGauge().GetValue() + m.GetCounter().GetValue()
			}
		}
	}
	return values
}

func TestHealthAndMetricsShowAFullKeyspace(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		ctx, cancel := context.WithCancel(testContext(t))
		defer cancel()
		p.mustPut("a", "123", p.mustGrant(100))
		p.openWatch(ctx, &etcdpb.WatchCreateRequest{Key: []byte("a")})
		setQuota := func(bytes int64) {
			if _, err := p.keyspaceAdmin().SetKeyspaceLimits(ctx, &pb.SetKeyspaceLimitsRequest{Name: testKeyspace, QuotaBytes: &bytes}); err != nil {
				t.Fatal(err)
			}
		}
		setQuota(90)
		time.Sleep(time.Second) // the keyspace compacts and purges its history, in three groups
		if _, err := p.Put(ctx, &etcdpb.PutRequest{Key: []byte("b")}); !errors.Is(err, etcdpb.ErrNoSpace) {
			t.Errorf("a put at the quota: %v", err)
		}
		if got := keyspaceFindings(p); !strings.HasPrefix(got, "false: ") || !strings.Contains(got, "shardctl keyspace set test --quota") {
			t.Errorf("health: %s", got)
		}
		got := p.keyspaceMetrics()
		for name, want := range map[string]float64{
			"revision": 2, "bytes": 100, "quota_bytes": 90, "leases": 1, "watchers": 2, "groups_total": 6, "sequencer_changes_total": 1,
			"refused_requests_total no_space": 1, "refused_requests_total busy": 0,
		} {
			if value, ok := got[name]; !ok || value != want {
				t.Errorf("%s is %v, want %v; all: %v", name, value, want, got)
			}
		}
		setQuota(0)
		p.mustPut("b", "", 0)
		if got := keyspaceFindings(p); !strings.HasPrefix(got, "true: ") {
			t.Errorf("health without a quota: %s", got)
		}
		if _, err := p.keyspaceAdmin().DeleteKeyspace(ctx, &pb.DeleteKeyspaceRequest{Name: testKeyspace}); err != nil {
			t.Fatal(err)
		}
		if metrics, health := p.keyspaceMetrics(), keyspaceFindings(p); len(metrics) > 0 || health != "" {
			t.Errorf("after the deletion: metrics %v, health %q", metrics, health)
		}
	})
}
