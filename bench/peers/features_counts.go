package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"

	clientv3 "go.etcd.io/etcd/client/v3"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

// Counts and estimates of a whole table, through all interfaces.
type (
	rowCounter interface {
		countRows(ctx context.Context, prefix string) (rows int, err error)
	}
	estimator interface {
		rowCounter
		estimate(ctx context.Context, prefix string) (bytes int, err error)
	}
)

func countTable[API rowCounter](ctx context.Context, api API, t *table) error {
	return wanting(t.rows)(api.countRows(ctx, t.prefix()))
}

func estimateTable(ctx context.Context, api estimator, t *table) error {
	got, err := api.estimate(ctx, t.prefix())
	if want := t.rows * (len(t.key(0)) + len(t.value)); err == nil && (got < want/2 || got > 2*want) {
		return fmt.Errorf("the estimate is %d bytes, but the table has %d", got, want)
	}
	return err
}

func (a *goAPI) countRows(ctx context.Context, prefix string) (int, error) {
	count, err := a.db.Prefix([]byte(prefix)).Count(ctx)
	return int(count.Rows), err
}

func (a *goAPI) estimate(ctx context.Context, prefix string) (int, error) {
	size, err := a.db.Prefix([]byte(prefix)).Estimate(ctx)
	return int(size), err
}

func (a *grpcAPI) countRows(ctx context.Context, prefix string) (int, error) {
	resp, err := a.kv().Count(ctx, &pb.CountRequest{Start: []byte(prefix), End: base.PrefixEnd([]byte(prefix))})
	return int(resp.GetRows()), err
}

func (a *grpcAPI) estimate(ctx context.Context, prefix string) (int, error) {
	resp, err := a.kv().Estimate(ctx, &pb.EstimateRequest{Start: []byte(prefix), End: base.PrefixEnd([]byte(prefix))})
	return int(resp.GetBytes()), err
}

// summary is what the HTTP API, shardctl and etcdctl print for a count or an estimate.
type summary struct{ Rows, Bytes, Count int }

func summaryIn(body []byte, err error) (s summary, _ error) {
	if err == nil {
		err = json.Unmarshal(body, &s)
	}
	return s, err
}

func (a *httpAPI) countRows(ctx context.Context, prefix string) (int, error) {
	s, err := summaryIn(a.web.call(ctx, http.MethodGet, "/v1/count?prefix="+prefix, nil))
	return s.Rows, err
}

func (a *httpAPI) estimate(ctx context.Context, prefix string) (int, error) {
	s, err := summaryIn(a.web.call(ctx, http.MethodGet, "/v1/estimate?prefix="+prefix, nil))
	return s.Bytes, err
}

func (t shardctl) countRows(ctx context.Context, prefix string) (int, error) {
	s, err := summaryIn(t.run(ctx, nil, "scan", prefix, "--prefix", "--count", "-o", "json"))
	return s.Rows, err
}

func (t shardctl) estimate(ctx context.Context, prefix string) (int, error) {
	s, err := summaryIn(t.run(ctx, nil, "du", prefix, "--limit", "1", "-o", "json"))
	return s.Bytes, err
}

func (a *packageAPI) countRows(ctx context.Context, prefix string) (int, error) {
	return a.count(ctx, "count", prefix)
}

func (a *packageAPI) estimate(ctx context.Context, prefix string) (int, error) {
	return a.count(ctx, "estimate", prefix)
}

func (a *etcdAPI) countRows(ctx context.Context, prefix string) (int, error) {
	resp, err := a.client().Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil {
		return 0, err
	}
	return int(resp.Count), nil
}

func (a *gatewayAPI) countRows(ctx context.Context, prefix string) (int, error) {
	var resp struct {
		Count int `json:",string"`
	}
	err := a.web.post(ctx, "/v3/kv/range", object{"key": []byte(prefix), "range_end": base.PrefixEnd([]byte(prefix)), "count_only": true}, &resp)
	return resp.Count, err
}

// countRows asks for one key, because etcdctl prints the count as JSON only then.
func (t etcdctl) countRows(ctx context.Context, prefix string) (int, error) {
	s, err := summaryIn(t.run(ctx, nil, "get", prefix, "--prefix", "--limit", "1", "--keys-only", "--write-out", "json"))
	return s.Count, err
}
