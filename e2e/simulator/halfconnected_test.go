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
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/placement"
)

// The mishap "cut link" shows the same for backups and the archive.
func TestJobsAndPortsWorkBesideACutLink(t *testing.T) {
	runReplayably(t, func(t *testing.T) {
		c := startPlainCluster(t, 4)
		_, err := c.admin.CreateKeyspace(t.Context(), &pb.CreateKeyspaceRequest{Name: keyspaceName})
		c.must("create a keyspace", err)
		members, hosts := c.all(), hostsOf(c.all())
		c.network.injectBetween(hosts[:1], hosts[1:2], memnet.Link{Cut: true})
		time.Sleep(adaptedWithin)

		for _, m := range members {
			c.await("the etcd port of "+m.String()+" takes a put", failoverWithin, func(ctx context.Context) error { return c.putInJSON(ctx, m) })
			for _, key := range strings.Fields("a b c d e f") { // one in each shard
				c.await("the HTTP port of "+m.String()+" takes a put", failoverWithin, func(ctx context.Context) error {
					return c.send(ctx, m.httpAddr, http.MethodPut, "localhost/v1/kv/"+key, "value")
				})
			}
		}
		c.awaitInConsole(members[2], "it has no working link to "+members[0].String())
		c.awaitInConsole(members[2], "it has no working link to "+members[1].String())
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

// awaitInConsole waits until the health view of a node's console contains a text.
func (c *cluster) awaitInConsole(m *member, want string) {
	c.await("the console says: "+want, servedWithin, func(ctx context.Context) error {
		_, text, err := c.getPage(ctx, m.httpAddr+"/console/api/health")
		if err == nil && !strings.Contains(text, want) {
			err = fmt.Errorf("it says %s", text)
		}
		return err
	})
}

func (c *cluster) putInJSON(ctx context.Context, m *member) error {
	return c.send(ctx, m.etcdAddr, http.MethodPost, keyspaceName+"/v3/kv/put", `{"key":"aw=="}`)
}

// send makes an HTTP request at addr, whichever host the URL names.
func (c *cluster) send(ctx context.Context, addr, method, url, content string) error {
	req, err := http.NewRequestWithContext(ctx, method, "http://"+url, strings.NewReader(content))
	if err != nil {
		return err
	}
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) { return c.machines.Dial(ctx, addr) }
	resp, err := (&http.Transport{DialContext: dial, DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if resp.StatusCode/100 != 2 {
		return fmt.Errorf("%s: %s", resp.Status, body)
	}
	return err
}
