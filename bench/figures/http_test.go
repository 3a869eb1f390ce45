package figures

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

const (
	httpKeys      = 1000
	httpValueSize = 100
	// httpLeastRatio is the part of unary gRPC's rate that HTTP must reach.
	httpLeastRatio = 0.7
)

// keyOperation gets or puts a key at one of the nodes.
type keyOperation func(ctx context.Context, node int, key string) error

// Callers get or put random keys at three nodes, in turns through unary gRPC and through HTTP. Both use Go's usual client: gRPC with
// one connection to each node, and net/http with one for each caller. The clients share the machine with the nodes.
func TestFiguresOfHTTP(t *testing.T) {
	begin(t)
	c := newCluster(t, 3)
	c.StartAll()
	c.Init([][]byte{[]byte("333"), []byte("666")})
	c.WaitHealthy()
	var services []pb.KVServiceClient
	for _, n := range c.Nodes {
		conn, err := grpc.NewClient(n.Addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		services = append(services, pb.NewKVServiceClient(conn))
	}
	web := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 64, IdleConnTimeout: 3 * time.Second}}
	defer web.CloseIdleConnections()
	value := bytes.Repeat([]byte("v"), httpValueSize)
	overHTTP := func(method string, body []byte) keyOperation {
		return func(ctx context.Context, node int, key string) error {
			req, err := http.NewRequestWithContext(ctx, method, "http://"+c.Nodes[node].HTTP+"/v1/kv/"+key, bytes.NewReader(body))
			if err != nil {
				return err
			}
			resp, err := web.Do(req)
			if err != nil {
				return err
			}
			defer resp.Body.Close()
			got, err := io.ReadAll(resp.Body)
			if err == nil && (resp.StatusCode != http.StatusOK || body == nil && !bytes.Equal(got, value)) {
				err = fmt.Errorf("%s %s: %s: %s", method, key, resp.Status, got)
			}
			return err
		}
	}
	grpcPut := func(ctx context.Context, node int, key string) error {
		_, err := services[node].Put(ctx, &pb.PutRequest{Key: []byte(key), Value: value})
		return err
	}
	grpcGet := func(ctx context.Context, node int, key string) error {
		resp, err := services[node].Get(ctx, &pb.GetRequest{Key: []byte(key)})
		if err == nil && !bytes.Equal(resp.Value, value) {
			err = fmt.Errorf("get %s: %q", key, resp.Value)
		}
		return err
	}
	fill := &pb.BatchRequest{}
	for i := range httpKeys {
		fill.Steps = append(fill.Steps, &pb.BatchStep{Step: &pb.BatchStep_Put{Put: &pb.PutStep{Key: fmt.Appendf(nil, "%03d", i), Value: value}}})
	}
	c.Until("the keys are stored", func(ctx context.Context) error {
		_, err := services[0].Batch(ctx, fill)
		return err
	})

	turns, turn := sized(1, 7), sized(50*time.Millisecond, 700*time.Millisecond)
	var report strings.Builder
	fmt.Fprintf(&report, "# HTTP beside unary gRPC\n\n    %s\n\nThree nodes without TLS, values of %d bytes, medians of %d turns of %s each.\n\n"+
		"| operation | callers | gRPC, a second | HTTP, a second | ratio |\n|---|---|---|---|---|\n", figuresCommand(t), httpValueSize, turns, turn)
	for _, op := range []struct {
		name  string
		sides [2]keyOperation
	}{
		{"get", [2]keyOperation{grpcGet, overHTTP(http.MethodGet, nil)}},
		{"put", [2]keyOperation{grpcPut, overHTTP(http.MethodPut, value)}},
	} {
		for _, callers := range sized([]int{3}, []int{1, 16, 64}) {
			var rates [2][]float64
			var ratios []float64
			for i := range turns + 1 { // the first turn warms up
				var rate [2]float64
				for _, side := range []int{i % 2, 1 - i%2} {
					c.Until("a turn without errors", func(context.Context) (err error) {
						if rate[side], err = rateOf(t.Context(), op.sides[side], callers, len(c.Nodes), turn); err != nil && fullSize() {
							t.Fatal(err) // only a smoke run, on a busy machine, expects elections
						}
						return err
					})
				}
				if i > 0 {
					rates[0], rates[1], ratios = append(rates[0], rate[0]), append(rates[1], rate[1]), append(ratios, rate[1]/rate[0])
				}
			}
			fmt.Fprintf(&report, "| %s | %d | %.0f | %.0f | %.2f |\n", op.name, callers, median(rates[0]), median(rates[1]), median(ratios))
			if fullSize() && median(ratios) < httpLeastRatio {
				t.Errorf("%s with %d callers: HTTP reaches %.2f of gRPC's rate, want %.2f", op.name, callers, median(ratios), httpLeastRatio)
			}
		}
	}
	putText(t, filepath.Join(resultsDir(t, "http"), "README.md"), report.String())
}

// rateOf returns the operations a second that callers complete, each of them one at a time.
func rateOf(ctx context.Context, op keyOperation, callers, nodes int, length time.Duration) (float64, error) {
	var done atomic.Int64
	var all errgroup.Group
	began := time.Now()
	for i := range callers {
		all.Go(func() error {
			for first := true; first || time.Since(began) < length; first = false {
				if err := op(ctx, i%nodes, fmt.Sprintf("%03d", rand.IntN(httpKeys))); err != nil {
					return err
				}
				done.Add(1)
			}
			return nil
		})
	}
	err := all.Wait()
	return float64(done.Load()) / time.Since(began).Seconds(), err
}
