package simulator

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/memnet"
	"github.com/shardd/shardd/internal/testcluster"
	"github.com/shardd/shardd/placement"
)

func TestJobsAndTheEtcdPortWorkBesideACutLink(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		c := startPlainCluster(t, 4)
		_, err := c.admin.CreateKeyspace(t.Context(), &pb.CreateKeyspaceRequest{Name: keyspaceName})
		c.must("create a keyspace", err)
		members, hosts := c.all(), hostsOf(c.all())
		c.network.injectBetween(hosts[:1], hosts[1:2], memnet.Link{Cut: true})
		time.Sleep(adaptedWithin)

		for _, m := range members {
			c.await("the etcd port of "+m.String()+" takes a put", failoverWithin, func(ctx context.Context) error { return c.putInJSON(ctx, m) })
		}
		shards, err := c.shards(t.Context())
		c.must("list the shards", err)
		both := slices.IndexFunc(shards[1:], func(s *pb.ShardInfo) bool { return members[0].holds(s) && members[1].holds(s) })
		shard := shards[1:][both]
		spare := members[slices.IndexFunc(members, func(m *member) bool { return !m.holds(shard) })]
		c.finish(harness.Move(shard.GetShardId(), members[0].id.Load(), spare.id.Load()))
		c.finish(harness.Move(shard.GetShardId(), spare.id.Load(), members[0].id.Load()))
		c.finish(harness.Split(0, unusedKey(shard)))
	})
}

// finish runs a job to its end.
func (c *cluster) finish(spec *pb.JobSpec) {
	var started *pb.Job
	c.await(spec.GetKind()+" starts", servedWithin, func(ctx context.Context) (err error) {
		started, err = c.admin.StartJob(ctx, spec, false)
		return err
	})
	c.await(spec.GetKind()+" is done", servedWithin, func(ctx context.Context) error {
		job, err := c.admin.GetJob(ctx, started.GetJobId())
		if err == nil && job.GetState() != placement.JobDone.String() {
			err = fmt.Errorf("%v", job)
		}
		return err
	})
}

func (c *cluster) putInJSON(ctx context.Context, m *member) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+keyspaceName+"/v3/kv/put", strings.NewReader(`{"key":"aw=="}`))
	if err != nil {
		return err
	}
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) { return c.machines.Dial(ctx, m.etcdAddr) }
	resp, err := (&http.Transport{DialContext: dial, DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s", resp.Status, body)
	}
	return err
}
