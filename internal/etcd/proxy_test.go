package etcd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/internal/cli"
	pb "github.com/shardd/shardd/internal/etcd/protocol"
)

// emptyEtcd has no keys at revision 7.
type emptyEtcd struct{ pb.UnimplementedKVServer }

func (emptyEtcd) Range(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	return &pb.RangeResponse{Header: &pb.ResponseHeader{ClusterId: 1, Revision: 7}}, nil
}

// startProxy returns a proxy that connects only allowed.test, to an emptyEtcd. Its error page repeats the password.
func startProxy(t *testing.T) *httptest.Server {
	server, lis := grpc.NewServer(), must(net.Listen("tcp", "127.0.0.1:0"))
	pb.RegisterKVServer(server, emptyEtcd{})
	go func() { _ = server.Serve(lis) }() // it ends with Stop
	t.Cleanup(server.Stop)
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Host != "allowed.test:2379" {
			http.Error(w, "not for me:SECRET", http.StatusForbidden)
			return
		}
		member := must(net.Dial("tcp", lis.Addr().String()))
		defer member.Close()
		client, _, err := http.NewResponseController(w).Hijack()
		check(err)
		defer client.Close()
		fmt.Fprint(client, "HTTP/1.1 200 OK\r\n\r\n")
		go func() { _, _ = io.Copy(client, member) }() // both copies end with their connections
		_, _ = io.Copy(member, client)
	}))
	t.Cleanup(proxy.Close)
	return proxy
}

// The test runs itself again, because Go reads the variables only once. It uses the real clock, because it uses TCP.
func TestAProxyOfTheEnvironmentIsUsedAndNamed(t *testing.T) {
	const variable = "SHARDD_TEST_PROXY"
	if os.Getenv(variable) == "" {
		child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
		child.Env = []string{variable + "=1"}
		if out, err := child.CombinedOutput(); err != nil {
			t.Fatalf("%v\n%s", err, out)
		}
		return
	}
	proxy := startProxy(t)
	proxyHost := proxy.Listener.Addr().String()
	t.Setenv("HTTPS_PROXY", "http://me:SECRET@"+proxyHost)
	t.Setenv("NO_PROXY", "direct.test:2379")

	if source, err := connect(t, Config{}, "http://allowed.test:2379").At(t.Context(), nil, 0); err != nil || source.Revision() != 7 {
		t.Fatalf("through the proxy: %v", err)
	}
	if advice := connect(t, Config{}, "http://direct.test:2379").proxyAdvice(); advice != "" {
		t.Errorf("a member in NO_PROXY: %s", advice)
	}

	wantNamed := func(cause string, urls ...string) {
		t.Helper()
		_, err := connect(t, Config{}, urls...).At(t.Context(), nil, 0)
		e, ok := errors.AsType[*cli.Error](err)
		if !ok || e.Code != cli.ExitUnreachable {
			t.Fatalf("%s: %v", urls, err)
		}
		text := e.Error() + "\n" + e.Next
		for _, want := range []string{cause, "the proxy " + proxyHost + " from HTTPS_PROXY", "add refused.test:2379 to NO_PROXY"} {
			if !strings.Contains(text, want) {
				t.Errorf("%q is missing in %s", want, text)
			}
		}
		for _, wrong := range []string{"SECRET", "cert", "--etcd-timeout", "Is etcd running"} {
			if strings.Contains(text, wrong) {
				t.Errorf("%q is in %s", wrong, text)
			}
		}
	}
	wantNamed("(status 403)", "http://refused.test:2379")
	wantNamed("(status 403)", "https://refused.test:2379")
	wantNamed("(status 403)", proxy.URL, "http://refused.test:2379") // Go uses no proxy for a loopback address
	proxy.Close()
	wantNamed("refused", "http://refused.test:2379")
}
