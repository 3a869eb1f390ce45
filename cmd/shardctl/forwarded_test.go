package main

import (
	"archive/zip"
	"context"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

// desk is a machine from which an operator runs shardctl.
type desk struct {
	t         *testing.T
	network   env.Network
	endpoints string
	flags     []string
}

// deskAt returns a desk that reaches every node.
func (s site) deskAt(endpoints ...string) desk {
	return desk{t: s.t, network: networkOf(s.Dial), endpoints: strings.Join(endpoints, ",")}
}

// forwardedTo returns a desk with one forwarded port for each of addrs. All other addresses hang, or do not resolve.
func (s site) forwardedTo(hang bool, addrs ...string) desk {
	ports, endpoints := map[string]string{}, make([]string, len(addrs))
	for i, addr := range addrs {
		endpoints[i] = s.refusing()
		ports[endpoints[i]] = addr
	}
	return desk{t: s.t, endpoints: strings.Join(endpoints, ","), network: networkOf(func(ctx context.Context, addr string) (net.Conn, error) {
		switch {
		case ports[addr] != "":
			return s.Dial(ctx, ports[addr])
		case hang:
			<-ctx.Done()
			return nil, ctx.Err()
		}
		return nil, &net.DNSError{Err: "no such host", Name: addr, IsNotFound: true}
	})}
}

// want runs a command, checks its exit code and its output, and returns the output.
func (d desk) want(code int, pattern, command string, more ...string) string {
	d.t.Helper()
	got, stdout, stderr := executeOn(d.t, d.network, d.endpoints, append(append(strings.Fields(command), more...), d.flags...)...)
	if got != code || !regexp.MustCompile("(?s)"+pattern).MatchString(stdout+stderr) {
		d.t.Errorf("%s: exit code %d, want %d and %q:\n%.3000s", command, got, code, pattern, stdout+stderr)
	}
	return stdout + stderr
}

func (d desk) as(f pki.Files) desk {
	d.flags = []string{"--tls-ca", f.CA, "--tls-cert", f.Cert, "--tls-key", f.Key}
	return d
}

func TestCommandsWorkThroughOneForwardedPort(t *testing.T) {
	for _, hang := range []bool{false, true} {
		testcluster.Run(t, func(t *testing.T) {
			s := newSite(t)
			addrs := s.startNodes(3)
			d := s.forwardedTo(hang, addrs[1])
			d.want(0, "made", "init --split m", addrs...)
			d.want(0, "n1 +answers +ok.*n2 +answers +ok.*n3 +answers +ok", "health --wait --timeout 1m")
			d.want(0, "", "shards transfer-leader s2 --to n1")
			d.want(0, "", "shards transfer-leader s3 --to n3")
			large := strings.Repeat("0123456789", rpc.TunnelFrame)
			d.want(0, "", "put a", large)
			d.want(0, "", "put z last")
			if got := d.want(0, "", "get a --raw"); got != large {
				t.Errorf("got %d bytes, which are not the %d that were put", len(got), len(large))
			}
			d.want(0, "", "put a first")
			d.want(0, "^a\tfirst\nz\tlast\n$", "scan")
			d.want(0, "first.*last", "export -")
			d.want(0, "last", "watch --prefix z --limit 1")
			for _, command := range []string{"status", "top --once", "nodes liveness", "snapshots limits", "why writes"} {
				d.want(0, "n1.*n2.*n3", command)
			}
			d.want(0, "version", "upgrade status")
			file := filepath.Join(t.TempDir(), "debug.zip")
			d.want(0, "", "debug zip", file)
			z := testutil.Result(zip.OpenReader(file))(t)
			defer z.Close()
			if found, _ := fs.Glob(z, "*/*/liveness.json"); len(found) != 3 {
				t.Errorf("the zip file has %v, want one for each node", found)
			}
			// Clients have no tunnels, so doctor must still say that the addresses are unreachable.
			if _, out, _ := executeOn(t, d.network, d.endpoints, "doctor", "-o", "json"); strings.Count(out, "only through") != 2 {
				t.Errorf("doctor: %s", out)
			}

			if err := s.Machines()[2].Kill(); err != nil {
				t.Fatal(err)
			}
			d.want(0, "", "put z again")
			d.want(cli.ExitUnhealthy, "n3 +answers +BAD", "health")

			s.forwardedTo(hang, s.startNodes(1)...).want(0, "made", "init")
		})
	}
}

func TestTunnelsOpenAlthoughTheClientWasIdleAtFirst(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		addrs := s.startNodes(2)
		d := s.forwardedTo(false, addrs[0])
		d.want(0, "made", "init", addrs...)
		conn := env.Conn{Network: d.network, Endpoints: []string{d.endpoints}}
		a := testutil.Result(conn.OpenAdmin())(t)
		defer a.Close()
		time.Sleep(2 * time.Second) // the client asks for the members, over a connection of its own
		testutil.Result(a.NodeStatus(t.Context()))(t)
		time.Sleep(10 * time.Second) // it closes that connection
		if st, err := a.At(addrs[1]).NodeStatus(t.Context()); err != nil || st.Address != addrs[1] {
			t.Errorf("through the forwarded port: %v, %v", st, err)
		}
	})
}

func TestATunnelGivesItsCallerNoRights(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		v, ca := vault{t: t, dir: t.TempDir()}, pkitest.New(t, base.ClusterID{})
		s := newSite(t)
		var addrs []string
		for id := base.StoreID(1); id <= 2; id++ {
			addrs = append(addrs, s.startNodes(1, func(c *node.Config) {
				f := ca.Node(id)
				c.TLS, c.MaxFiles = node.TLS{Cert: f.Cert, Key: f.Key, CA: f.CA, Mode: "accept"}, 256
				c.Audit.Log = filepath.Join(v.dir, id.String())
			})...)
		}
		d, cert := s.forwardedTo(false, addrs[0]), ca.Client("shop")
		ops, shop := d.as(ca.Client("ops")), d.as(cert)
		ops.want(0, "made", "init", addrs...)
		ops.want(0, "applied", "access apply --yes", v.file("access.yaml", "principals:\n- {name: ops, grants: [{admin: true}]}\n"+
			"- {name: shop, grants: [{on: {prefix: shop/}, may: [read]}]}\n"))
		ops.want(0, "", "shards transfer-leader s2 --to n2")
		ops.want(0, "", "put shop/1 apples")
		shop.want(0, "apples", "get shop/1")
		shop.want(cli.ExitDenied, "shop may not write", "put shop/1 pears")
		for file, line := range map[string]string{"n1": `"who":"shop".*"call":"Tunnel".*"n2"`, "n2": `"who":"shop".*"call":"Put".*"denied"`} {
			patiently(t, func() error {
				if b, _ := os.ReadFile(filepath.Join(v.dir, file)); !regexp.MustCompile(line).Match(b) {
					return fmt.Errorf("the audit log of %s lacks %s:\n%s", file, line, b)
				}
				return nil
			})
		}

		opts := append(rpc.DialOptions(), testutil.Result(rpc.ClientTLS(cert.CA, cert.Cert, cert.Key))(t)...)
		relay := testutil.Result(grpc.NewClient(addrs[0], append(opts, grpc.WithContextDialer(s.Dial))...))(t)
		defer relay.Close()
		if _, err := rpc.OpenTunnel(t.Context(), relay, s.listen().Addr().String()); status.Code(err) != codes.NotFound {
			t.Errorf("a tunnel to an address that is no member: %v", err)
		}
		plain := testutil.Result(rpc.OpenTunnel(t.Context(), relay, addrs[1]))(t)
		defer plain.Close()
		io.WriteString(plain, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
		if got, _ := io.ReadAll(plain); len(got) > 0 {
			t.Errorf("a plain connection inside TLS got the response %q", got)
		}
		var err error
		for open := 0; err == nil && open < 20; open++ {
			_, err = rpc.OpenTunnel(t.Context(), relay, addrs[1])
		}
		if status.Code(err) != codes.ResourceExhausted {
			t.Errorf("more tunnels than the node has files for: %v", err)
		}
		began := time.Now()
		if err := s.Machines()[0].Stop(); err != nil || time.Since(began) > 2*time.Second {
			t.Errorf("with open tunnels, the node stopped after %s: %v", time.Since(began), err)
		}
	})
}
