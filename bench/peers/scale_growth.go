package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
)

// A cluster of the scale-out curve begins with three nodes and one shard. In each step, the data grows by the records of three more
// nodes, and those nodes join. The placement driver splits the shards and moves them. The nodes have no CPU limit meanwhile.

// growthTimeout bounds the wait for the placement driver in one step.
const growthTimeout = 10 * time.Minute

// growAll grows all clusters at the same time, because most of that time is spent waiting for the placement driver.
func growAll(ctx context.Context, all []*limitedCluster, binary, work string) error {
	var addrs int
	for _, c := range all {
		addrs += 2 * c.nodes
	}
	ports, err := freePorts(addrs)
	if err != nil {
		return err
	}
	growing, ctx := errgroup.WithContext(ctx)
	for i, c := range all {
		own := ports[:2*c.nodes]
		ports = ports[len(own):]
		growing.Go(func() error {
			if err := c.grow(ctx, binary, filepath.Join(work, strconv.Itoa(i)), own); err != nil {
				return fmt.Errorf("grow a cluster to %d nodes: %w", c.nodes, err)
			}
			return nil
		})
	}
	return growing.Wait()
}

// grow starts the cluster and grows it to its size. It takes two ports for each node.
func (c *limitedCluster) grow(ctx context.Context, binary, dir string, ports []string) error {
	s, err := sharddCluster{binary: binary, dir: dir, ports: ports[:6], flags: c.cfg.Flags, env: []string{"GOMAXPROCS=1"}}.start(ctx)
	if err != nil {
		return err
	}
	c.system = s
	for had, nodes := 0, 3; had < c.nodes; had, nodes = nodes, min(nodes+3, c.nodes) {
		began := time.Now()
		if c.updates, err = c.cfg.updatesOf(nodes); err != nil {
			return err
		}
		more := c.updates.Clone()
		more["insertstart"] = strconv.Itoa(had * c.cfg.Records)
		if err := s.load(ctx, more); err != nil {
			return err
		}
		for i := len(s.procs); i < nodes; i++ {
			data, listen, http := fmt.Sprintf("%s/n%d", dir, i), ports[2*i], ports[2*i+1]
			args := []string{"start", "--data-dir", data, "--listen", listen, "--http", http, "--join", strings.Join(s.endpoints, ",")}
			if err := s.start(data+".log", binary, append(args, c.cfg.Flags...)...); err != nil {
				return err
			}
			s.http = append(s.http, http)
		}
		spread, err := c.rebalance(ctx, nodes)
		if err != nil {
			return err
		}
		if _, _, err := c.disruptions(ctx); err != nil {
			return err
		}
		fmt.Printf("%2d of %2d nodes after %.0f s: %d shards; %s\n", nodes, c.nodes, time.Since(began).Seconds(), c.layout.shards, spread)
	}
	return nil
}

// rebalance lowers the split size until the placement driver has nothing left to do. The split size is large at other times, because
// a load would outrun the splits of such small shards, and updates would make them seem to grow. The result describes
// how the shards are spread.
func (c *limitedCluster) rebalance(ctx context.Context, nodes int) (spread string, err error) {
	ctx, cancel := context.WithTimeout(ctx, growthTimeout)
	defer cancel()
	limit := func(splitBytes int) error {
		limits := &pb.BalanceLimits{SplitBytes: uint64(splitBytes)}
		_, err := c.admin.SetBalance(ctx, &pb.SetBalanceRequest{Pause: []string{"merge"}, Limits: limits})
		return err
	}
	// On average, a shard has two thirds of the split size.
	if err := limit(max(1<<20, c.cfg.Records*1500/c.cfg.Shards)); err != nil {
		return "", err
	}
	for began := time.Now(); ; {
		st, statusErr := c.admin.BalanceStatus(ctx)
		members, err := c.admin.ListNodes(ctx)
		var replicas, leaders []uint32
		for _, n := range members {
			replicas, leaders = append(replicas, n.GetReplicas()), append(leaders, n.GetLeaders())
		}
		spread = fmt.Sprintf("replicas %v, leaders %v, problems %v", replicas, leaders, st.GetProblems())
		if slices.ContainsFunc(st.GetProblems(), func(p *pb.Count) bool { return p.GetWhat() == "nodes without room for more" }) {
			return "", errors.New("the placement driver moves replicas only if 15 % of the disk or 24 GiB are free: free some space, or " +
				"name another file system with --work")
		}
		// The driver accepts small differences, so a node may lead nothing if there are only a few shards for each.
		quiet := min(time.Duration(st.GetQuietMs())*time.Millisecond, time.Since(began))
		if len(members) == nodes && slices.Min(replicas) > 0 && len(st.GetRunning()) == 0 && quiet >= c.cfg.Settle {
			return spread, limit(1 << 30)
		}
		if !ctxutil.Sleep(ctx, 500*time.Millisecond) {
			return "", errors.Join(fmt.Errorf("the placement driver is %s, and has been quiet for %s; %s: %w",
				st.GetState(), quiet, spread, ctx.Err()), statusErr, err)
		}
	}
}
