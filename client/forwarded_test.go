package client_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
)

// One port leads to the node (kubectl port-forward, ssh -L, a NAT); the address that the node names leads nowhere.
func TestANodeIsUsedThroughTheOnlyPortThatLeadsThere(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1), splitAt("m"))
		const port = "127.0.0.1:1" // a name for the dialler below
		db, err := client.Open(t.Context(), []string{" http://" + port + "/"}, client.WithDialOptions(
			grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
				if addr != port {
					<-ctx.Done()
					return nil, ctx.Err()
				}
				return c.Dial(ctx, c.Endpoints()[0])
			})))
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		for _, key := range []string{"a", "z"} {
			if _, err := db.All().Put(ctx, []byte(key), []byte("1")); err != nil {
				t.Fatal(err)
			}
			if v, err := db.All().Get(ctx, []byte(key)); err != nil || string(v.Bytes) != "1" {
				t.Fatalf("%s: %v, %v", key, v, err)
			}
		}
	})
}

// warnings passes on the lines of a log that say what cannot be reached.
type warnings chan string

func (w warnings) Write(line []byte) (int, error) {
	if strings.Contains(string(line), "cannot reach") {
		w <- string(line)
	}
	return len(line), nil
}

// Of three nodes the last leads. With a port to each the client is served; with one it is told what is missing.
func TestAClientBehindForwardedPortsIsServedOrTold(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
		defer cancel()
		c := clienttest.Start(t)
		last := c.Nodes()[2]
		c.TransferLeader(t, []byte("a"), last)
		ports := []string{"127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"} // names for the dialler below
		open := func(ports []string, opts ...client.Option) *client.DB {
			db, err := client.Open(ctx, ports, append(opts, client.WithDialOptions(
				grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
					if i := slices.Index(ports, addr); i >= 0 {
						return c.Dial(ctx, c.Endpoints()[i])
					}
					return nil, errors.New("no route to host")
				})))...)
			if err != nil {
				t.Fatal(err)
			}
			return db
		}
		read := func(db *client.DB) error {
			attempt, cancel := context.WithTimeout(ctx, time.Second)
			defer cancel()
			_, err := db.All().Get(attempt, []byte("a"))
			return err
		}
		told := make(warnings, 3)
		one := open(ports[:1], client.WithLogger(slog.New(slog.NewTextHandler(told, nil))))
		defer one.Close()
		var err error
		for line := ""; !strings.Contains(line, fmt.Sprintf("cannot reach n%d at %s", last.ID(), last.Addr())); {
			select {
			case line = <-told:
			case <-ctx.Done():
				t.Fatalf("not told; the last read: %v", err)
			default:
				err = read(one)
			}
		}
		all := open(ports)
		defer all.Close()
		for err := read(all); !errors.Is(err, client.ErrNotFound); err = read(all) {
			if ctx.Err() != nil {
				t.Fatalf("not served: %v", err)
			}
		}
	})
}
