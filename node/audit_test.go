package node

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/pkitest"
)

// audited gives a node an audit log, and returns its path.
func (p *proc) audited(t *testing.T) string {
	path := filepath.Join(t.TempDir(), "audit.log")
	tune := p.tune
	p.tune = func(c *Config) {
		if tune != nil {
			tune(c)
		}
		c.Audit = Audit{Log: path}
	}
	return path
}

// auditLines returns the lines of a log, as a text and as objects.
func auditLines(t *testing.T, path string) (text string, lines []map[string]any) {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for line := range bytes.Lines(b) {
		m := map[string]any{}
		if err := json.Unmarshal(line, &m); err != nil {
			t.Fatalf("%q: %v", line, err)
		}
		lines = append(lines, m)
	}
	return string(b), lines
}

// find returns the lines that have all of these fields.
func find(lines []map[string]any, want map[string]any) (out []map[string]any) {
next:
	for _, m := range lines {
		for k, v := range want {
			if fmt.Sprint(m[k]) != fmt.Sprint(v) {
				continue next
			}
		}
		out = append(out, m)
	}
	return out
}

// Changes and denials have a line at the node that was asked, with who, what, where and the outcome, and nothing that is secret.
// A job says who asked for it, wherever its record is.
func TestTheAuditLogSaysWhoDidWhat(t *testing.T) { inVirtualTime(t, testTheAuditLogSaysWhoDidWhat) }

func testTheAuditLogSaysWhoDidWhat(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	var ps []*proc
	var paths []string
	for id := base.StoreID(1); id <= 3; id++ {
		p := newProc(t, fmt.Sprint(id)).withTLS(ca, id, "")
		p.http = "127.0.0.1:0"
		paths = append(paths, p.audited(t))
		ps = append(ps, p.start())
	}
	initAll(t, ps[0], ps, 1)
	st := settled(t, ps[0], 1)
	ctx := testContext(t)
	at := int(st.MetaLeader) % 3 // one that forwards to the leader
	started, err := ps[at].admin().StartJob(ctx, &pb.StartJobRequest{Spec: &pb.JobSpec{Kind: "split", Keys: [][]byte{base.UserKey([]byte("secret-key"))}}})
	if err != nil {
		t.Fatal(err)
	}
	job := fmt.Sprintf("j%d", started.Job.JobId)
	got, err := ps[at].admin().GetJob(ctx, &pb.GetJobRequest{JobId: started.Job.JobId})
	if err != nil || got.Job.Spec.AskedBy != "ops" {
		t.Errorf("the job was asked for by %q: %v", got.GetJob().GetSpec().GetAskedBy(), err)
	}
	eventually(t, "why", func(ctx context.Context) error {
		why, err := ps[at].admin().Why(ctx, &pb.WhyRequest{Subject: &pb.WhyRequest_OperatorId{OperatorId: started.Job.JobId}})
		if err == nil && !strings.HasSuffix(why.Summary, "; asked for by ops") {
			t.Errorf("why: %q", why.Summary)
		}
		return err
	})

	shop := ca.Client("shop")
	cc := ps[at].connect(dialAs(t, shop)...)
	if _, err := pb.NewAdminServiceClient(cc).CancelJob(ctx, &pb.CancelJobRequest{JobId: 1}); status.Code(err) != codes.PermissionDenied {
		t.Errorf("cancel: %v", err)
	}
	doc, err := ps[at].admin().GetAccess(ctx, &pb.GetAccessRequest{})
	if err != nil {
		t.Fatal(err)
	}
	yaml := doc.Yaml + "  - name: shop\n    grants: [{on: {prefix: secret-prefix/}, may: read}]\n"
	if _, err := ps[at].admin().ApplyAccess(ctx, &pb.ApplyAccessRequest{Yaml: yaml}); err != nil {
		t.Fatal(err)
	}
	if _, err := pb.NewKVServiceClient(cc).Put(ctx, &pb.PutRequest{Key: []byte("secret-key"), Value: []byte("secret-value")}); status.Code(err) != codes.PermissionDenied ||
		!strings.HasPrefix(status.Convert(err).Message(), "shop may not write") {
		t.Errorf("put: %v", err)
	}
	db, err := openDB(ctx, t, []string{ps[at].Addr()}, client.WithTLS(shop.CA, shop.Cert, shop.Key))
	if err != nil {
		t.Fatal(err)
	}
	for _, key := range []string{"secret-prefix/1", "secret-key"} {
		for range 100 {
			if _, err := db.All().Put(ctx, []byte(key), []byte("secret-value")); !errors.Is(err, client.ErrDenied) {
				t.Errorf("put %s by the client: %v", key, err)
			}
		}
	}
	db.Close()
	plain := dialRaw(t, ps[at].Addr())
	if _, err := fmt.Fprint(plain, "PRI * HTTP/2.0\r\n\r\n"); err != nil {
		t.Fatal(err)
	}
	_, _ = plain.Read(make([]byte, 1)) // it is told why, or only closed
	plain.Close()
	for _, p := range ps {
		if err := p.term(); err != nil {
			t.Error(err)
		}
	}

	text, lines := auditLines(t, paths[at])
	cluster, node := ca.Cluster.String(), fmt.Sprintf("n%d", at+1)
	applied := map[string]any{"version": 2, "changes": []string{"+ principal shop", "+ shop may read"}}
	for name, want := range map[string]map[string]any{
		"start":      {"call": "start", "outcome": "ok"},
		"stop":       {"call": "stop", "outcome": "ok", "cluster": cluster, "node": node},
		"job":        {"call": "StartJob", "who": "ops", "host": "127.0.0.1", "outcome": "ok", "result": map[string]any{"job_id": job}},
		"access":     {"call": "ApplyAccess", "who": "ops", "outcome": "ok", "result": applied},
		"cancel":     {"call": "CancelJob", "who": "shop", "outcome": "denied", "cluster": cluster, "node": node},
		"connection": {"call": "connect", "host": "127.0.0.1", "outcome": "denied"},
	} {
		found := find(lines, want)
		if len(found) != 1 || want["who"] != nil && found[0]["certificate"] == nil {
			t.Errorf("%s: %v", name, found)
		}
	}
	all := lines
	for i, path := range paths {
		other, lines := auditLines(t, path)
		if i != at && len(find(lines, map[string]any{"call": "StartJob"})) > 0 {
			t.Errorf("node %d has recorded a call that another one forwarded", i+1)
		}
		if i != at {
			text, all = text+other, append(all, lines...)
		}
	}
	// The client asks one node where a key is, unless it knows, and then puts at the shard's leader.
	for call, count := range map[string]float64{"Put": 100, "Lookup": 100} {
		sum := 0.0
		loop := find(all, map[string]any{"call": call, "who": "shop", "outcome": "denied"})
		for _, m := range loop {
			if n, ok := m["count"].(float64); ok {
				sum += n
			} else if sum++; m["request"].(map[string]any)["key"] == nil {
				t.Errorf("no key: %v", m)
			}
		}
		if len(loop) > 2*len(ps) || sum < count { // each node that was asked writes the first one and a sum
			t.Errorf("%v denials make these lines: %v", sum, loop)
		}
	}
	if strings.Contains(text, "secret") {
		t.Errorf("a key or a value stands in the log:\n%s", text)
	}
	if t.Failed() {
		t.Log(text)
	}
}

// Without TLS nobody is named, and the host is: in the log, and in the job whichever node has its record.
func TestWithoutTLSRecordsNameTheHost(t *testing.T) {
	inVirtualTime(t, testWithoutTLSRecordsNameTheHost)
}

func testWithoutTLSRecordsNameTheHost(t *testing.T) {
	ps := startAudited(t, 2)
	initAll(t, ps[0], ps, 1)
	settled(t, ps[0], 1)
	ctx := testContext(t)
	for _, p := range ps {
		r, err := p.admin().StartJob(ctx, &pb.StartJobRequest{Spec: &pb.JobSpec{Kind: "verify"}})
		if err != nil || r.Job.Spec.AskedBy != "127.0.0.1" {
			t.Errorf("%v %v", r, err)
		}
	}
	late := newProc(t, "late")
	late.join = []string{ps[0].Addr()}
	late.start()
	eventually(t, "a node joins", func(ctx context.Context) error {
		if st, err := late.admin().NodeStatus(ctx, &pb.NodeStatusRequest{}); err != nil || st.Waiting != "" {
			return fmt.Errorf("%v %w", st, errPending)
		}
		return nil
	})
	joins := 0
	for _, p := range ps {
		path := p.config().Audit.Log
		if err := p.term(); err != nil {
			t.Error(err)
		}
		text, lines := auditLines(t, path)
		if got := find(lines, map[string]any{"call": "StartJob", "host": "127.0.0.1", "forwarded": nil}); len(got) != 1 || got[0]["who"] != nil {
			t.Errorf("%s", text)
		}
		joins += len(find(lines, map[string]any{"call": "Join", "outcome": "ok", "result": map[string]any{"node_id": "n3"}, "forwarded": nil}))
	}
	if joins != 1 {
		t.Errorf("the join of a node has %d lines, want 1", joins)
	}
}

func startAudited(t *testing.T, n int) (out []*proc) {
	for i := range n {
		p := newProc(t, fmt.Sprint(i))
		p.audited(t)
		out = append(out, p.start())
	}
	return out
}
