package simulator

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/verdict"
)

// The limits within which a cluster must recover once its faults have ended.
const (
	servedWithin  = 30 * time.Second
	healthyWithin = 5 * time.Minute
)

// health returns the checks that `shardctl health` would show as failed.
func (c *cluster) health(ctx context.Context) error {
	st, err := c.admin.ClusterStatus(ctx)
	if err != nil {
		return err
	}
	var errs []error
	for _, check := range append(verdict.OfCluster(st), c.asker().OfNodes(ctx, st)...) {
		if !check.OK {
			errs = append(errs, fmt.Errorf("%s %s: %s", check.Where, check.Name, check.Detail))
		}
	}
	return errors.Join(errs...)
}

func (c *cluster) asker() verdict.Asker {
	return verdict.Asker{
		At:         func(n *pb.NodeInfo) (verdict.Node, error) { return c.admin.At(n.GetAddress()), nil },
		NoResponse: func(_ string, err error) string { return err.Error() },
	}
}

// repair does what an operator would do after a storm, and no more. It ends drains, removes decommissioned nodes, replaces
// lost ones, and follows the advice of health. It returns when health passes and every job has ended.
func (c *cluster) repair() {
	c.await("the cluster becomes healthy", healthyWithin, func(ctx context.Context) error {
		if err := c.repairMembers(ctx); err != nil {
			return err
		}
		if err := c.health(ctx); err != nil {
			for _, m := range c.all() {
				if m.damaged && slices.ContainsFunc(strings.Split(err.Error(), "\n"), func(check string) bool {
					return strings.HasPrefix(check, m.String()+" damage: ") && strings.Contains(check, "A restart of the node")
				}) {
					c.timeline.Logf("%s is restarted, as health advises", m)
					c.ended(m, m.Stop())
					c.restart(m)
				}
			}
			return err
		}
		return c.jobsEnded(ctx)
	})
}

func (c *cluster) repairMembers(ctx context.Context) error {
	nodes, err := c.admin.ListNodes(ctx)
	if err != nil {
		return err
	}
	for _, m := range c.all() {
		at := slices.IndexFunc(nodes, func(n *pb.NodeInfo) bool { return n.GetNodeId() == m.id.Load() })
		switch {
		case m.id.Load() == 0:
			err = errors.Join(err, c.learnID(ctx, m))
		case at < 0:
			err = errors.Join(err, fmt.Errorf("%s is not listed", m))
		case !m.Running():
			err = errors.Join(err, c.replace(ctx, m))
		case nodes[at].GetCommission() == "decommissioned":
			c.timeline.Logf("%s is stopped and removed", m)
			c.ended(m, m.Stop())
			err = errors.Join(err, c.remove(m, false))
		case nodes[at].GetCommission() != "":
			err = errors.Join(err, fmt.Errorf("%s is %s", m, nodes[at].GetCommission()))
		case nodes[at].GetDraining() != "none":
			err = errors.Join(err, c.admin.Undrain(ctx, m.id.Load()))
		}
	}
	return err
}

// replace removes a node that has lost its data, and has an empty one join.
func (c *cluster) replace(ctx context.Context, m *member) error {
	if c.ended(m, m.Wait()); !m.damaged {
		c.timeline.Errorf("%s does not run, although its data is intact", m)
		return nil
	}
	fresh := c.addMember()
	c.release(fresh)
	c.timeline.Logf("%s joins, and %s is removed as dead", fresh, m)
	c.restart(fresh)
	return errors.Join(c.remove(m, true), c.learnID(ctx, fresh))
}

func (c *cluster) remove(m *member, dead bool) error {
	c.forget(m)
	c.await(m.String()+" can be removed", healthyWithin, func(ctx context.Context) error {
		_, err := c.admin.RemoveNode(ctx, m.id.Load(), dead)
		return err
	})
	return fmt.Errorf("%s has just been removed", m)
}

func (c *cluster) jobsEnded(ctx context.Context) error {
	jobs, err := c.admin.ListJobs(ctx, true, 0)
	if len(jobs) > 0 {
		return fmt.Errorf("%d jobs run, among them j%d: %s", len(jobs), jobs[0].GetJobId(), harness.Steps(jobs[0]))
	}
	return err
}

// checkEveryKeyIsServed writes to every shard and reads from it. A damaged replica may need the repair first, so this runs
// before the repair only if nothing is damaged.
func (c *cluster) checkEveryKeyIsServed(db *client.DB) {
	c.await("every key is served", servedWithin, func(ctx context.Context) error {
		shards, err := c.shards(ctx)
		if err != nil {
			return err
		}
		if err := harness.Tile(shards); err != nil {
			return err
		}
		for _, s := range shards[1:] {
			key := unusedKey(s)
			switch err := db.All().Delete(ctx, key); {
			case isGuardedByPasswords(err): // the workload of that keyspace checks its shards
				continue
			case err != nil:
				return fmt.Errorf("s%d: %w", s.GetShardId(), err)
			}
			if _, err := db.All().Get(ctx, key); !errors.Is(err, client.ErrNotFound) {
				return fmt.Errorf("s%d: a read of a deleted key: %v", s.GetShardId(), err)
			}
		}
		return nil
	})
}

// checkReplicasAreEqual has the cluster compare all replicas row by row. That also reads whatever is damaged.
func (c *cluster) checkReplicasAreEqual() {
	damaged := slices.ContainsFunc(c.all(), func(m *member) bool { return m.damaged })
	var id uint64 // of the running job
	c.await("all replicas can be compared", healthyWithin, func(ctx context.Context) error {
		if id == 0 {
			job, err := c.admin.StartJob(ctx, &pb.JobSpec{Kind: admin.KindVerify}, false)
			id = job.GetJobId()
			return errors.Join(err, errors.New("the job has just begun"))
		}
		job, err := c.admin.GetJob(ctx, id)
		if err != nil {
			return err
		}
		if !admin.Ended(job) {
			return errors.New(harness.Steps(job))
		}
		for _, finding := range job.GetFindings() {
			if strings.Contains(finding, "differs") {
				c.timeline.Errorf("verify: %s", finding)
			} else {
				c.timeline.Logf("verify: %s", finding)
			}
		}
		// A replica that the placement driver is moving cannot be compared now. One that has stopped at damage needs the repair.
		if id = 0; !damaged && (job.GetState() != admin.JobDone || len(job.GetFindings()) > 0) {
			return fmt.Errorf("%s: %q", harness.Steps(job), job.GetFindings())
		}
		return nil
	})
}
