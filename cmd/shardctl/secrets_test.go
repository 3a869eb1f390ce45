package main

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/base64"
	"encoding/hex"
	"encoding/pem"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/pki/tokens"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

// vault knows the secrets of a test, and finds them in what is not to hold them.
type vault struct {
	t       *testing.T
	needles map[string]string // what a secret looks like somewhere, and whose it is
	dir     string
}

// token notes a token, and returns a file with it. Its last part is what makes it one; the others say for whom it is.
func (v *vault) token(name, text string) string {
	part := text[strings.LastIndex(text, ".")+1:]
	v.needles[part[:min(len(part), 40)]] = "token: " + name
	return v.file(name+".token", text)
}

func (v *vault) file(name, text string) string {
	return testutil.WriteFile(v.t, filepath.Join(v.dir, name), text)
}

// key notes the private key in a PEM file: its text, its bytes, and both ways to print them.
func (v *vault) key(file string) (text string, der []byte) {
	v.t.Helper()
	b, err := os.ReadFile(file)
	if err != nil {
		v.t.Fatal(err)
	}
	block, _ := pem.Decode(b)
	if block == nil {
		v.t.Fatalf("no PEM in %s", file)
	}
	for _, l := range strings.Split(string(b), "\n") {
		if len(l) >= 40 && !strings.HasPrefix(l, "-") {
			v.needles[l[len(l)-24:]] = "key: " + file
		}
	}
	// The number that is the secret stands within; what is around it is the same in all keys.
	secret := block.Bytes[len(block.Bytes)-32:] // Ed25519
	if k, err := x509.ParsePKCS8PrivateKey(block.Bytes); err == nil {
		if ec, ok := k.(interface{ Bytes() ([]byte, error) }); ok {
			if secret, err = ec.Bytes(); err != nil {
				v.t.Fatal(err)
			}
		}
	}
	for _, form := range []string{string(secret), hex.EncodeToString(secret), fmt.Sprint(secret), base64.StdEncoding.EncodeToString(secret)} {
		v.needles[form] = "key: " + file
	}
	return string(b), block.Bytes
}

func (v *vault) search(where string, text []byte) {
	for needle, whose := range v.needles {
		if at := bytes.Index(text, []byte(needle)); at >= 0 {
			v.t.Errorf("%s holds a secret (%s): %q", where, whose, text[max(0, at-150):min(len(text), at+100)])
		}
	}
}

// locked is a buffer for a log.
type locked struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (l *locked) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(b)
}

// Whatever is done right or wrong with keys and tokens, they are in their files only.
func TestNoSecretGetsIntoLogsErrorsMetricsOrData(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		ca := pkitest.New(t, base.ClusterID{})
		v := &vault{t: t, needles: map[string]string{}, dir: t.TempDir()}
		own, ops, shop := ca.Node(1, "127.0.0.1"), ca.Client("ops"), ca.Client("shop")
		opsKey, opsDER := v.key(ops.Key)
		v.key(own.Key)
		v.key(shop.Key)
		caKey, err := ca.Pair.KeyPEM()
		if err != nil {
			t.Fatal(err)
		}
		v.key(v.file("ca.key", string(caKey)))
		signer, stranger := newTestSigner(t), newTestSigner(t)
		signerPEM, err := signer.PEM()
		if err != nil {
			t.Fatal(err)
		}
		signerFile := v.file("token.key", string(signerPEM))
		signerText, _ := v.key(signerFile)
		made := func(s *tokens.Signer, cluster base.ClusterID, from time.Time) string {
			token, err := s.Token(pki.Identity{Cluster: cluster, Principal: "shop"}, from, time.Hour)
			if err != nil {
				t.Fatal(err)
			}
			return token
		}
		now := time.Now()
		good := made(signer, ca.Cluster, now)
		tokens := map[string]string{
			"good": good, "expired": made(signer, ca.Cluster, now.Add(-3*time.Hour)),
			"of another cluster": made(signer, base.ClusterID{7}, now), "of a stranger": made(stranger, ca.Cluster, now),
			"changed": good[:len(good)-8] + "AAAAAAAA", "cut": good[:len(good)-20], "twice": good + "\n" + good, "with Bearer": "Bearer " + good,
			"long": made(signer, ca.Cluster, now) + strings.Repeat("x", 5000), "a password": "correct-horse-battery-staple-3f9c",
			"password with blanks": "open sesame, open sesame now",
			"a key in one line":    strings.Join(strings.Split(strings.TrimSpace(signerText), "\n")[1:2], ""),
		}
		data, log := t.TempDir(), &locked{}
		var said bytes.Buffer // what commands and nodes have answered
		s := newSite(t)
		var web net.Listener
		at := s.startNodes(1, func(cfg *node.Config) {
			var err error
			if web, err = s.Machines()[0].Host.Listen(s.Net.NewAddr()); err != nil {
				t.Fatal(err)
			}
			cfg.HTTP, cfg.HTTPListener = web.Addr().String(), web
			cfg.TLS = node.TLS{Cert: own.Cert, Key: own.Key, CA: own.CA, Mode: "accept"}
			cfg.Audit.Log = filepath.Join(data, "audit.log")
			cfg.Logger = slog.New(slog.NewJSONHandler(log, &slog.HandlerOptions{Level: slog.LevelDebug}))
			// The test searches real files.
			cfg.FS, cfg.DataDir = nil, data
		})[0]
		run := func(want int, env map[string]string, args ...string) {
			t.Helper()
			var out bytes.Buffer
			all := map[string]string{"SHARDCTL_ENDPOINTS": at, "SHARDCTL_CONFIG": os.DevNull}
			maps.Copy(all, env)
			code := cli.Execute(t.Context(), newRoot(func(name string) string { return all[name] }, networkOf(s.Dial), args...), args, strings.NewReader(""), &out, &out)
			fmt.Fprintf(&said, "\n--- exit code %d\n%s", code, out.Bytes())
			if code != want {
				t.Errorf("%.200q: exit code %d, want %d: %s", args, code, want, pki.Redact(out.String()))
			}
		}
		as := func(f pki.Files) map[string]string {
			return map[string]string{"SHARDCTL_TLS_CA": f.CA, "SHARDCTL_TLS_CERT": f.Cert, "SHARDCTL_TLS_KEY": f.Key}
		}
		document := "principals:\n  - name: ops\n    grants: [{admin: true}]\n  - name: shop\n    grants: [{on: {prefix: shop/}, may: [read, write]}]\n"
		run(cli.ExitOK, as(ops), "init", at, "--timeout", "60s")
		run(cli.ExitOK, as(ops), "access", "apply", "--yes", v.file("access.yaml", document+
			fmt.Sprintf("tokenKeys:\n  - {name: main, key: %q}\n", signer.Key())))
		for _, secret := range []string{"# " + good, "# " + strings.ReplaceAll(opsKey, "\n", "\n# "), "tokenKeys: [{name: x, key: " + good + "}]"} {
			run(cli.ExitUsage, as(ops), "access", "apply", "--yes", v.file("bad.yaml", document+secret+"\n"))
		}
		run(cli.ExitOK, as(shop), "put", "shop/1", "apples")
		for name, token := range tokens {
			file, want := v.token(name, token), cli.ExitDenied
			if name == "good" || name == "with Bearer" {
				want = cli.ExitOK
			}
			run(want, map[string]string{"SHARDCTL_TLS_CA": ca.File, "SHARDCTL_TOKEN": token}, "get", "shop/1", "--timeout", "3s")
			run(want, nil, "get", "shop/1", "--timeout", "3s", "--tls-ca", ca.File, "--token-file", file)
			run(want, nil, "access", "explain", "shop", "shop/1", "--timeout", "3s", "--tls-ca", ca.File, "--token-file", file)
			s.bare(&said, at, web.Addr().String(), ops, token)
		}
		for _, f := range []pki.Files{{CA: ca.File, Cert: ops.Key, Key: ops.Cert}, {CA: ca.File, Cert: ops.Cert, Key: shop.Key}, {CA: ops.Key},
			{CA: ca.File, Cert: ops.Cert, Key: v.file("good.token", good)}, {CA: ca.File, Cert: ops.Cert, Key: v.file("cut.key", opsKey[:len(opsKey)-60])},
			{CA: ca.File, Cert: ops.Cert, Key: opsKey}, {CA: good, Cert: ops.Cert, Key: ops.Key}} {
			run(cli.ExitUsage, as(f), "nodes", "list", "--timeout", "3s")
			run(cli.ExitUsage, as(f), "get", "k", "--timeout", "3s")
			lis := s.listen()
			if _, err := node.New(node.Config{DataDir: t.TempDir(), Listen: lis.Addr().String(), Listener: lis,
				Logger: slog.New(slog.NewTextHandler(log, nil)), TLS: node.TLS{Cert: f.Cert, Key: f.Key, CA: f.CA}}); err == nil {
				t.Error("a node starts with the files of another kind")
			} else {
				fmt.Fprintln(&said, err)
			}
		}
		for _, wrong := range []string{signerFile, v.file("der.key", string(opsDER))} {
			run(cli.ExitDenied, nil, "nodes", "list", "--timeout", "3s", "--tls-ca", ca.File, "--token-file", wrong)
		}
		for _, secret := range []string{good, opsKey} {
			for _, args := range [][]string{{secret}, {"status", secret}, {"status", "--token", secret}, {"status", "--token=" + secret},
				{"status", "--token-file", secret, "--tls-ca", ca.File}, {"status", "--tls-key", secret}, {"status", "--endpoints", secret},
				{"status", "-o", secret}, {"status", "--timeout", secret}, {"certs", "client", secret}, {"certs", "node", secret},
				{"certs", "client", "x", "--cluster", secret}, {"context", "add", secret}} {
				run(cli.ExitUsage, nil, args...)
			}
			run(cli.ExitFailed, nil, "certs", "show", "--", secret)
			run(cli.ExitUsage, nil, "status", "--context", secret)
		}
		run(cli.ExitOK, nil, "certs", "show", ops.Key, signerFile)
		run(cli.ExitOK, nil, "certs", "token-key", "--key", signerFile)
		run(cli.ExitOK, as(ops), "health", "-o", "json")
		run(cli.ExitOK, as(ops), "access", "show")
		if err := s.Machines()[0].Stop(); err != nil {
			t.Error(err)
		}
		v.search("an answer or error", said.Bytes())
		v.search("the log", log.b.Bytes())
		if !bytes.Contains(log.b.Bytes(), []byte(`"level":"DEBUG"`)) {
			t.Error("the log has no lines of the level debug")
		}
		files := 0
		if err := filepath.WalkDir(data, func(path string, d fs.DirEntry, err error) error {
			if err != nil || d.IsDir() {
				return err
			}
			files++
			b, err := os.ReadFile(path)
			v.search(path, b)
			return err
		}); err != nil || files < 3 {
			t.Errorf("%d files of data, %v", files, err)
		}
	})
}

func newTestSigner(t *testing.T) *tokens.Signer {
	t.Helper()
	s, err := tokens.NewSigner()
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// bare shows a token where shardctl would not: without TLS, in the header of HTTP, as a parameter of a page.
func (s site) bare(said io.Writer, addr, httpAddr string, as pki.Files, token string) {
	t := s.t
	t.Helper()
	token = strings.ReplaceAll(token, "\n", " ")
	cc, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(s.Dial))
	if err != nil {
		t.Fatal(err)
	}
	defer cc.Close()
	for _, header := range []string{"Bearer " + token, token, "Basic " + token} {
		ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", header)
		_, err := sharddv1.NewKVServiceClient(cc).Get(ctx, &sharddv1.GetRequest{Key: []byte("shop/1")})
		fmt.Fprintln(said, err)
		_, err = sharddv1.NewAdminServiceClient(cc).ListNodes(ctx, &sharddv1.ListNodesRequest{})
		fmt.Fprintln(said, err)
	}
	own, err := pki.Load(as, pki.Options{})
	if err != nil {
		t.Fatal(err)
	}
	web := &http.Client{Transport: &http.Transport{
		TLSClientConfig: own.ClientConfig(), DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, addr string) (net.Conn, error) { return s.Dial(ctx, addr) },
	}}
	for _, scheme := range []string{"http", "https"} {
		for _, page := range []string{"/metrics", "/readyz?verbose", "/metrics?access_token=" + url.QueryEscape(token)} {
			req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, scheme+"://"+httpAddr+page, nil)
			if err != nil {
				t.Fatal(err)
			}
			req.Header.Set("Authorization", "Bearer "+token)
			resp, err := web.Do(req)
			if err != nil {
				t.Fatal(pki.Redact(err.Error()))
			}
			if _, err := io.Copy(said, resp.Body); err != nil {
				t.Error(err)
			}
			resp.Body.Close()
		}
	}
}
