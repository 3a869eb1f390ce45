package etcd

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.uber.org/zap"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
)

// history is every change of a keyspace, as a watch from the first revision has reported it. It stands in for etcd's write-ahead
// log, without which the validator skips watches and reads of past revisions.
//
// A wrong history does not go unnoticed: every revision must occur in it, and the validator compares it with what the clients
// have read at past revisions and with the events of all other watches.
type history struct {
	mu        sync.Mutex
	revisions [][]*mvccpb.Event // from revision 2 on
	err       error
}

// recordHistory records until the test ends.
func recordHistory(t *testing.T, endpoints []string) *history {
	h, c := &history{}, must(clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()}))(t)
	var recorder sync.WaitGroup
	t.Cleanup(func() {
		_ = c.Close()
		recorder.Wait()
	})
	recorder.Go(func() {
		for resp := range c.Watch(t.Context(), "", clientv3.WithPrefix(), clientv3.WithRev(1)) {
			h.add(resp)
		}
	})
	return h
}

func (h *history) add(resp clientv3.WatchResponse) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.err == nil {
		h.err = resp.Err()
	}
	for i, e := range resp.Events {
		if i == 0 || e.Kv.ModRevision != resp.Events[i-1].Kv.ModRevision {
			h.revisions = append(h.revisions, nil)
		}
		last := len(h.revisions) - 1
		if want := int64(last + 2); e.Kv.ModRevision != want && h.err == nil {
			h.err = fmt.Errorf("got revision %d, want %d", e.Kv.ModRevision, want)
		}
		h.revisions[last] = append(h.revisions[last], e)
	}
}

// revision returns the last revision that the history has.
func (h *history) revision() int64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	return int64(len(h.revisions) + 1)
}

// await waits until the history has a revision, and checks that it has no gaps.
func (h *history) await(t *testing.T, revision int64) {
	t.Helper()
	err := workload.Until(t.Context(), harness.WaitTimeout, func(context.Context) error {
		if have := h.revision(); have < revision {
			return fmt.Errorf("it ends at revision %d, want %d", have, revision)
		}
		return nil
	})
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.err != nil || err != nil {
		t.Fatalf("record the history: %v", errors.Join(h.err, err))
	}
}

// leasedKeys returns the keys that have had a lease.
func (h *history) leasedKeys() []string {
	h.mu.Lock()
	defer h.mu.Unlock()
	keys := map[string]bool{}
	for _, e := range slices.Concat(h.revisions...) {
		if e.Kv.Lease != 0 {
			keys[string(e.Kv.Key)] = true
		}
	}
	return slices.Sorted(maps.Keys(keys))
}

// requests returns one transaction for each revision, which has the same effect on the keys.
func (h *history) requests() (requests []model.EtcdRequest) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, events := range h.revisions {
		txn := &model.TxnRequest{}
		for _, e := range events {
			key := string(e.Kv.Key)
			op := model.EtcdOperation{Type: model.DeleteOperation, Delete: model.DeleteOptions{Key: key}}
			if e.Type == mvccpb.Event_PUT {
				op = model.EtcdOperation{Type: model.PutOperation, Put: model.PutOptions{Key: key, Value: model.ToValueOrHash(string(e.Kv.Value))}}
			}
			txn.OperationsOnSuccess = append(txn.OperationsOnSuccess, op)
		}
		requests = append(requests, model.EtcdRequest{Type: model.Txn, Txn: txn})
	}
	return requests
}
