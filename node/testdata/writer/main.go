// Command writer does for make-features.sh what shardctl cannot do. It speaks the wire protocol to the nodes of a release, and
// prints one JSON object a line for the tests in node/release_features_test.go.
//
//	writer CERTS ADDRESSES rows           print every row with its version and expiry
//	writer CERTS ADDRESSES sessions NAME  write under sessions, and print each request with its response
//	writer CERTS ADDRESSES prepare        act as a coordinator that dies after the first phase of two-phase commit
//
// CERTS is the folder of `shardctl certs`. ADDRESSES are those of n1, n2 and so on, with commas between them. Keys that begin
// with a and with z must lie in different shards.
package main

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	mathrand "math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/router/mux"
)

// write is a client's request and its result.
type write struct {
	Name    string `json:"name"`
	Op      []byte `json:"op"`
	Code    string `json:"code"`
	Version uint64 `json:"version,string"`
	Payload []byte `json:"payload"`
}

type row struct {
	Key     string `json:"key"`
	Value   string `json:"value"`
	Version uint64 `json:"version,string"`
	Expires int64  `json:"expires_unix_ms,omitempty"`
}

// cluster has a connection to each node, in the order of their numbers.
type cluster []*grpc.ClientConn

func main() {
	if len(os.Args) < 4 {
		log.Fatal("usage: writer CERTS ADDRESSES rows | sessions NAME | prepare")
	}
	if err := run(os.Args[1], strings.Split(os.Args[2], ","), os.Args[3:]); err != nil {
		log.Fatal(err)
	}
}

func run(certs string, addrs, args []string) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	// Only nodes may send a Prepare.
	tls, err := rpc.ClientTLS(filepath.Join(certs, "ca.crt"), filepath.Join(certs, "node-1.crt"), filepath.Join(certs, "node-1.key"))
	if err != nil {
		return err
	}
	var c cluster
	for _, addr := range addrs {
		cc, err := grpc.NewClient("passthrough:///"+addr, append(rpc.DialOptions(), tls...)...)
		if err != nil {
			return err
		}
		defer cc.Close()
		c = append(c, cc)
	}
	streams := mux.New(c.open, mux.Config{})
	defer streams.Close()
	r := router.New(router.Config{Directory: c, Sender: streams, CrossShard: true})
	out := json.NewEncoder(os.Stdout)
	switch {
	case args[0] == "rows":
		return printRows(ctx, pb.NewKVServiceClient(c[0]), out)
	case args[0] == "sessions" && len(args) == 2:
		return writeUnderSessions(ctx, r, args[1], out)
	case args[0] == "prepare":
		return prepare(ctx, r, out)
	}
	return fmt.Errorf("unknown command %q", args)
}

func (c cluster) open(ctx context.Context, to base.StoreID) (mux.FrameStream, error) {
	return rpc.OpenBatch(ctx, c[to-1], rpc.ClassNode)
}

// Lookup implements router.Directory.
func (c cluster) Lookup(ctx context.Context, key []byte, reverse bool) ([]router.Route, error) {
	resp, err := pb.NewRouteServiceClient(c[0]).Lookup(ctx, &pb.LookupRequest{Key: key, Reverse: reverse})
	if err != nil {
		return nil, err
	}
	var routes []router.Route
	for _, rt := range resp.Routes {
		desc, _, err := base.DecodeDescriptor(rt.Descriptor_)
		if err != nil {
			return nil, err
		}
		routes = append(routes, router.Route{Desc: desc, Leader: base.StoreID(rt.Leader)})
	}
	return routes, nil
}

func printRows(ctx context.Context, kv pb.KVServiceClient, out *json.Encoder) error {
	for start := []byte(nil); ; {
		page, err := kv.Scan(ctx, &pb.ScanRequest{Start: start, Read: &pb.ReadOptions{WithExpiry: true}})
		if err != nil {
			return err
		}
		for _, r := range page.Rows {
			if err := out.Encode(row{string(r.Key), string(r.Value), r.Version, r.ExpiresUnixMs}); err != nil {
				return err
			}
		}
		if start = page.Next; len(start) == 0 {
			return nil
		}
	}
}

// increment is a step that leaves a trace each time it runs.
func increment(key string) wire.Sub {
	return wire.Sub{Code: wire.OpAdd, Key: base.UserKey([]byte(key)), Value: wire.Number(1)}
}

// batch returns a batch under a new session.
func batch(steps ...wire.Sub) wire.Op {
	op := wire.Op{
		Code: wire.OpBatch, Flags: wire.FlagSession, Key: steps[0].Key,
		Session: wire.Session{Slot: mathrand.Uint64(), Sequence: 1, Born: wire.TimestampAt(time.Now())},
	}
	for _, s := range steps {
		op.Value = s.Append(op.Value)
	}
	return op
}

func writeUnderSessions(ctx context.Context, r *router.Router, name string, out *json.Encoder) error {
	a, z := "a/session/"+name, "z/session/"+name
	for _, w := range []struct {
		name string
		op   wire.Op
		want wire.Code
	}{
		// The next write creates the key, so this one would succeed if it ran again.
		{"failed condition", batch(wire.Sub{Code: wire.OpCheckPresent, Key: increment(a).Key}, increment(a)), wire.ConditionFailed},
		{"one shard", batch(increment(a)), wire.OK},
		{"two shards", batch(increment(a), increment(z)), wire.OK},
	} {
		got, err := r.Do(ctx, w.op)
		if err != nil || got.Code != w.want {
			return errors.Join(fmt.Errorf("%s: got %s, want %s", w.name, got.Code, w.want), err)
		}
		if err := out.Encode(write{name + ": " + w.name, w.op.Append(nil), got.Code.String(), got.Arg, got.Payload}); err != nil {
			return err
		}
	}
	return nil
}

// prepare leaves three batches over two shards unresolved. Each increments a/batch/NAME and z/batch/NAME. Only the batch of which
// both participants are prepared has happened, and only that one is printed with a version.
func prepare(ctx context.Context, r *router.Router, out *json.Encoder) error {
	for _, b := range []struct {
		name         string
		participants []int
	}{{"both", []int{0, 1}}, {"first", []int{0}}, {"second", []int{1}}} {
		op := batch(increment("a/batch/"+b.name), increment("z/batch/"+b.name))
		pieces, err := r.Divide(ctx, op.Value)
		if err != nil || len(pieces) != 2 {
			return errors.Join(fmt.Errorf("%s: the batch has %d participants, want 2", b.name, len(pieces)), err)
		}
		var id wire.TxnID
		binary.BigEndian.PutUint64(id[:], wire.TimestampAt(time.Now()))
		rand.Read(id[8:])
		result := write{Name: b.name, Op: op.Append(nil)}
		for _, n := range b.participants {
			// The timeout is the longest that a real coordinator sets. The nodes must be killed before it ends.
			participant := wire.Participant{
				ID: id, Number: uint16(n), RecoveryTimeout: 16 * time.Second, Coordinator: 1,
				Spans: []wire.Span{pieces[0].Span, pieces[1].Span}, Steps: pieces[n].Steps,
			}
			if n == 0 {
				participant.Session = op.Session
			}
			got, err := r.Do(ctx, wire.Op{Code: wire.OpPrepare, Key: pieces[n].Span.Start, Value: participant.Encode()})
			if err != nil || got.Code != wire.OK {
				return errors.Join(fmt.Errorf("%s: prepare participant %d: %s", b.name, n, got.Code), err)
			}
			if len(b.participants) == len(pieces) {
				result.Code, result.Version = got.Code.String(), max(result.Version, got.Arg)
			}
		}
		if err := out.Encode(result); err != nil {
			return err
		}
	}
	return nil
}
