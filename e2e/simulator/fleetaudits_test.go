package simulator

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/verdict"
)

// putWithin is how long a put may take on a shard with a fit quorum. It allows for one election.
const putWithin = 3 * time.Second

// ackedRows remembers the acknowledged puts. Each has a key of its own, so one with an unknown outcome can hide no other.
type ackedRows struct {
	sent atomic.Int64

	mu     sync.Mutex
	values map[string]string
}

// put writes random bytes to a key that follows all earlier ones with the prefix.
func (r *ackedRows) put(db *client.DB, prefix string, size int, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	key := fmt.Sprintf("%s/%08d", prefix, r.sent.Add(1))
	value := make([]byte, size)
	rand.Read(value) // never fails
	if _, err := db.All().Put(ctx, []byte(key), value); err != nil {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.values == nil {
		r.values = map[string]string{}
	}
	r.values[key] = string(value)
	return nil
}

func (r *ackedRows) all() map[string]string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return maps.Clone(r.values)
}

func (r *ackedRows) forget(prefix string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	maps.DeleteFunc(r.values, func(key, _ string) bool { return strings.HasPrefix(key, prefix) })
}

// checkRows fails unless the cluster has every acknowledged row.
func (f *fleet) checkRows() {
	want := f.rows.all()
	var got workload.Rows
	f.await("all rows can be read", servedWithin, func(ctx context.Context) (err error) {
		got, err = workload.ReadRows(ctx, f.db.All())
		return err
	})
	for key, value := range want {
		if got[key] != value {
			f.must("lost data", fmt.Errorf("the row %q is missing or has another value", key))
		}
	}
	f.result.Operations["fleet: put"] = len(want)
}

// startAudits starts the checks that hold at all times. The checks of the nodes are rarer, because each node calls all others for them.
func (f *fleet) startAudits() (stop func()) {
	keys := f.dice.fork()
	stops := []func(){
		every(f.dice.fork(), time.Second, func() { f.auditPuts(pick(keys, f.scenario.splits...)) }),
		every(f.dice.fork(), 2*time.Second, func() { f.auditStatus(false) }),
		every(f.dice.fork(), 20*time.Second, func() { f.auditStatus(true) }),
	}
	return func() {
		for _, stop := range stops {
			stop()
		}
	}
}

// auditPuts writes a row under each prefix, and fails if a shard with a fit quorum does not take it.
func (f *fleet) auditPuts(prefixes ...[]byte) {
	since := time.Now().Add(-noticedWithin)
	var puts sync.WaitGroup
	for _, prefix := range prefixes {
		puts.Go(func() {
			if err := f.rows.put(f.db, string(prefix), 8, putWithin); err != nil && !f.truth.struckSince(since) {
				f.judgeFailedPut(prefix, since, err)
			}
		})
	}
	puts.Wait()
}

func (f *fleet) judgeFailedPut(prefix []byte, since time.Time, failure error) {
	var shards []*pb.ShardInfo
	err := f.retry(healthyWithin, func(ctx context.Context) (err error) {
		shards, err = f.shards(ctx)
		return err
	})
	if err != nil {
		f.timeline.Errorf("a put has failed (%v), and the shards are not listed: %v", failure, err)
	}
	key := slices.Concat(base.UserStart(), prefix)
	for _, s := range shards {
		holdsKey := bytes.Compare(s.GetStart(), key) <= 0 && bytes.Compare(key, s.GetEnd()) < 0
		if holdsKey && f.truth.hasFitQuorum(s, since) && !f.t.Failed() {
			f.timeline.Errorf("refused put: s%d has a fit quorum among %s, and is led by n%d: %v",
				s.GetShardId(), f.truth.describe(voterSets(s.GetReplicas())[1]), s.GetLeader(), failure)
		}
	}
}

// auditStatus fails if a member is gone unasked, or if health fails without a fault.
func (f *fleet) auditStatus(askNodes bool) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	began := time.Now()
	st, err := f.admin.ClusterStatus(ctx)
	if f.t.Failed() {
		return
	}
	if err != nil {
		if f.truth.faultlessSince(began) {
			f.timeline.Errorf("false alarm: the cluster has no fault, but no status either: %v", err)
		}
		return
	}
	f.auditMembers(st.GetNodes(), began)
	checks := verdict.OfCluster(st)
	if askNodes && f.truth.faultlessSince(began) {
		checks = append(checks, f.asker().OfNodes(ctx, st)...)
	}
	// A node that joins is unready until its first report, and health must not vouch for it. That excuses no check of the cluster.
	checks = slices.DeleteFunc(checks, func(c verdict.Check) bool {
		at := began.Add(-noticedWithin)
		return f.truth.isNew(c.Where, at) || f.truth.isNew(strings.TrimPrefix(c.Name, "reaches "), at)
	})
	failed := slices.DeleteFunc(checks, func(c verdict.Check) bool { return !c.Alerts() })
	if len(failed) > 0 && f.truth.faultlessSince(began) {
		f.timeline.Errorf("false alarm: the cluster has no fault, but health says %v", failed)
		f.describe()
	}
}

// auditMembers lets the cluster leave a node out of its list while that node is down.
func (f *fleet) auditMembers(nodes []*pb.NodeInfo, asked time.Time) {
	running := f.truth.nodesFreeOf(asked.Add(-noticedWithin), isDown)
	for _, id := range f.truth.nodesFreeOf(asked, isLeaving) {
		at := slices.IndexFunc(nodes, func(n *pb.NodeInfo) bool { return n.GetNodeId() == id })
		switch {
		case at < 0 && slices.Contains(running, id):
			f.timeline.Errorf("lost member: n%d runs, but is not listed", id)
		case at >= 0 && nodes[at].GetCommission() != "":
			f.timeline.Errorf("lost member: n%d is %s, although nobody has asked for that", id, nodes[at].GetCommission())
		}
	}
}

// endure lets a fault last for some time, and probes all shards meanwhile.
func (f *fleet) endure(least, most time.Duration) {
	for end := time.Now().Add(f.dice.between(least, most)); time.Now().Before(end); {
		time.Sleep(noticedWithin)
		f.auditPuts(f.scenario.splits...)
		f.must("puts", nil)
	}
}

// checkHealthFails is for a fault that has lasted for healthNotices.
func (f *fleet) checkHealthFails() {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	if f.health(ctx) == nil {
		f.timeline.Errorf("false verdict: health passes during the fault")
	}
}
