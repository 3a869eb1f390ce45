package node

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
)

// summaryWays are the counts and estimates. An estimate of so few rows is exact.
func summaryWays() (out []way) {
	add := func(name string, sum func(ctx context.Context, c *guardedClient, lo, hi []byte) (any, error)) {
		run := func(ctx context.Context, c *guardedClient, lo, hi []byte) ([]string, error) {
			size, err := sum(ctx, c, lo, hi)
			if err != nil {
				return nil, err
			}
			return []string{fmt.Sprint(size)}, nil
		}
		out = append(out, way{name: name, onRange: true, sums: true, run: run})
	}
	add(pb.KVService_Count_FullMethodName, func(ctx context.Context, c *guardedClient, lo, hi []byte) (any, error) {
		resp, err := c.kv().Count(ctx, &pb.CountRequest{Start: lo, End: hi, Read: &pb.ReadOptions{Track: true}})
		if err == nil {
			steps := []*pb.BatchStep{putKeyStep([]byte(scratchKey))}
			_, err = c.kv().Commit(ctx, &pb.CommitRequest{ReadTokens: [][]byte{resp.ReadToken}, Steps: steps})
		}
		return resp.GetBytes(), err
	})
	add(pb.KVService_Estimate_FullMethodName, func(ctx context.Context, c *guardedClient, lo, hi []byte) (any, error) {
		resp, err := c.kv().Estimate(ctx, &pb.EstimateRequest{Start: lo, End: hi, Parts: 8})
		return resp.GetBytes(), err
	})
	add("count", func(ctx context.Context, c *guardedClient, lo, hi []byte) (any, error) {
		count, err := c.keys(lo, hi).Count(ctx)
		return count.Bytes, err
	})
	add("estimate", func(ctx context.Context, c *guardedClient, lo, hi []byte) (any, error) {
		return c.keys(lo, hi).Estimate(ctx)
	})
	add("count of a read snapshot", func(ctx context.Context, c *guardedClient, lo, hi []byte) (any, error) {
		var count client.Count
		s, err := c.db.Snapshot(ctx)
		if err == nil {
			defer s.Close()
			count, err = s.Count(ctx, c.keys(lo, hi))
		}
		return count.Bytes, err
	})
	for _, path := range []string{"/v1/count", "/v1/estimate"} {
		add("GET "+path, func(ctx context.Context, c *guardedClient, lo, hi []byte) (any, error) {
			return c.bytesIn(ctx, path+"?"+url.Values{"start": {string(lo)}, "end": {string(hi)}}.Encode())
		})
	}
	return out
}

// bytesIn returns the field "bytes" of the response to a GET.
func (c *guardedClient) bytesIn(ctx context.Context, path string) (int, error) {
	resp, err := c.sendHTTP(ctx, http.MethodGet, path, "")
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	var body struct {
		Bytes int
		Error string
	}
	if err := json.NewDecoder(resp.Body).Decode(&body); err != nil || resp.StatusCode == http.StatusOK {
		return body.Bytes, err
	}
	if resp.StatusCode == http.StatusForbidden {
		return 0, status.Error(codes.PermissionDenied, body.Error)
	}
	return 0, fmt.Errorf("%s: %s", resp.Status, body.Error)
}
