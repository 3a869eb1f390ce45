package etcd

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	pb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/etcdtest"
	"github.com/shardd/shardd/internal/test/pkitest"
)

func connect(t *testing.T, cfg Config, urls ...string) *Client {
	cfg.URLs, cfg.Timeout = urls, time.Minute
	c := must(NewClient(cfg))
	t.Cleanup(c.Close)
	return c
}

func fill(t *testing.T, c *Client, from, to int, value string) {
	w := c.NewWriter()
	for i := from; i < to; i++ {
		check(w.Put(t.Context(), fmt.Appendf(nil, "k%04d", i), []byte(value), time.Time{}))
	}
	check(w.Flush(t.Context()))
}

func TestAFileHasWhatItsEtcdServes(t *testing.T) {
	server, random := etcdtest.Start(t), rand.New(rand.NewPCG(1, 2))
	c := connect(t, Config{}, server.URL)
	for round := range 60 {
		put, del := random.IntN(3000), random.IntN(3000)
		fill(t, c, put, put+200, fmt.Sprint(round))
		req := &pb.DeleteRangeRequest{Key: fmt.Appendf(nil, "k%04d", del), RangeEnd: fmt.Appendf(nil, "k%04d", del+70)}
		check(c.call(t.Context(), pb.KV_DeleteRange_FullMethodName, req, new(pb.DeleteRangeResponse)))
	}
	server.Ctl("compact", "80")
	name := filepath.Join(t.TempDir(), "db")
	server.Ctl("snapshot", "save", name)
	file, live := must(OpenSnapshot(t.Context(), name, nil)), must(c.At(t.Context(), nil, 0))
	defer file.Close()
	got, want := rowsOf(t, file, nil), rowsOf(t, live, nil)
	if slices.Sort(got); len(want) < 1000 || !slices.Equal(got, want) || file.Revision() != live.Revision() {
		t.Errorf("%d rows at %d, want %d at %d", len(got), file.Revision(), len(want), live.Revision())
	}
}

func TestAScanKeepsItsRevisionUntilThatIsCompacted(t *testing.T) {
	server := etcdtest.Start(t)
	c := connect(t, Config{}, server.URL)
	fill(t, c, 0, 100, "old")
	source := must(c.At(t.Context(), []byte("k"), 0))
	fill(t, c, 50, 150, "new")
	if rows := rowsOf(t, source, []byte("k0009")); len(rows) != 90 || rows[89] != "k0099=old 0s" {
		t.Errorf("%q", rows)
	}
	err := source.Scan(t.Context(), nil, func(r Row) error {
		if string(r.Key) == "k0000" {
			server.Ctl("compact", fmt.Sprint(source.Revision()+1))
		}
		return nil
	})
	if !errors.Is(err, ErrCompacted) {
		t.Error(err)
	}
}

func TestAWriterAdaptsToLowLimitsAndLostLeases(t *testing.T) {
	server, ctx := etcdtest.Start(t, "--max-txn-ops=10", "--max-request-bytes=5000"), t.Context()
	c := connect(t, Config{}, server.URL)
	w, end := c.NewWriter(), time.Now().Add(time.Hour)
	check(errors.Join(w.Put(ctx, []byte("a"), nil, end), w.Flush(ctx)))
	before := must(c.At(ctx, nil, 0))
	server.Ctl("lease", "revoke", fmt.Sprintf("%x", w.leases[end.Unix()+1].ID))
	if rows := rowsOf(t, before, nil); !slices.Equal(rows, []string{"a= -1s"}) {
		t.Errorf("after the end of its lease: %q", rows)
	}
	for i := range 40 {
		check(w.Put(ctx, fmt.Append(nil, i), make([]byte, 600), end))
	}
	check(w.Put(ctx, []byte("large"), make([]byte, 900<<10), end))
	if err := w.Flush(ctx); err == nil || !strings.Contains(err.Error(), `"large"`) || string(w.Stored) != "39" {
		t.Errorf("stored up to %q, %v", w.Stored, err)
	}
	if rows := rowsOf(t, must(c.At(ctx, nil, 0)), nil); len(rows) != 40 {
		t.Errorf("%d rows", len(rows))
	}
}

func TestTheAdviceForARefusedPasswordNamesWhatIsOddAboutIt(t *testing.T) {
	for password, want := range map[string]string{"wrong": "Check the name", "secret ": "white space", "root\nsecret": "more than one line"} {
		c := &Client{cfg: Config{User: "root", Password: password}}
		if e, ok := errors.AsType[*cli.Error](c.explain(pb.ErrAuthFailed)); !ok || !strings.Contains(e.Next, want) {
			t.Errorf("%q: got %#v, want the advice %q", password, e, want)
		}
	}
}

func TestCertificatesAndPasswords(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	member, me := ca.Node(1, "127.0.0.1"), ca.Client("me")
	server := etcdtest.Start(t, "--cert-file", member.Cert, "--key-file", member.Key, "--trusted-ca-file", ca.File, "--client-cert-auth")
	server.CtlFlags = []string{"--cacert", ca.File, "--cert", me.Cert, "--key", me.Key}
	server.Ctl("user", "add", "root:secret")
	server.Ctl("auth", "enable")
	good := Config{CA: ca.File, Cert: me.Cert, Key: me.Key, User: "root", Password: "secret"}
	for i, tc := range []struct {
		change func(*Config)
		code   int
	}{
		{func(c *Config) { c.Password = "wrong" }, cli.ExitDenied},
		{func(c *Config) { c.User = "" }, cli.ExitDenied},
		{func(c *Config) { c.CA = "" }, cli.ExitUnreachable},
		{func(c *Config) { c.Cert = "" }, cli.ExitUnreachable},
	} {
		cfg := good
		tc.change(&cfg)
		if _, err := connect(t, cfg, server.URL).At(t.Context(), nil, 0); cli.ExitCode(err) != tc.code {
			t.Errorf("case %d: %v, want exit code %d", i, err, tc.code)
		}
	}
	// The first member speaks no TLS, so the second is asked.
	c := connect(t, good, strings.Replace(etcdtest.Start(t).URL, "http", "https", 1), server.URL)
	fill(t, c, 0, 3, "x")
	c.token.Store(new("expired.1"))
	if rows := rowsOf(t, must(c.At(t.Context(), nil, 0)), nil); len(rows) != 3 {
		t.Errorf("%q", rows)
	}
}
