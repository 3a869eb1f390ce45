package simulator

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/node"
)

// sideCluster is a cluster of one node with certificates, beside the simulated one. A fault that loses acknowledged writes on
// purpose strikes it, because the checkers of the workloads allow no such loss.
type sideCluster struct {
	in           *incident
	machine      *testcluster.Machine[*engine.FS]
	node, caller pki.Files
	db           *client.DB
}

// rebuildCluster has a cluster lose writes and keep its id: it is built again with its certificates, or it starts from an old
// copy of its disk. A watcher that goes on from its cursor must end up with the rows that the cluster has.
func (in *incident) rebuildCluster() bool {
	if !in.storm.once("a rebuild") {
		return false
	}
	ca := pkitest.New(in.t, base.ClusterID{})
	c := &sideCluster{in: in, machine: in.machines.Add(fmt.Sprint("side", in.storm.round)), node: ca.Node(1), caller: ca.Client("ops")}
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	if err := errors.Join(c.run(ctx), c.machine.Kill()); err != nil {
		in.timeline.Errorf("the rebuilt cluster: %v", err)
	}
	return true
}

func (c *sideCluster) run(ctx context.Context) (err error) {
	if err := c.start(ctx); err != nil {
		return err
	}
	c.db, err = client.Open(ctx, []string{c.machine.Addr()}, client.WithTLS(c.caller.CA, c.caller.Cert, c.caller.Key),
		client.WithDialOptions(grpc.WithContextDialer(c.in.machines.Dial)), client.WithTimeout(time.Minute))
	if err != nil {
		return err
	}
	defer c.db.Close()
	disk, clockError, how := engine.NewMemFS(), pick(c.in.dice, 0, -time.Minute, -time.Minute), "is built again"
	if err := c.put(ctx, "other"); err != nil {
		return err
	}
	if c.in.dice.oneIn(2) {
		disk, clockError, how = c.machine.Disk().CrashClone(100, 0), 0, "starts from an old copy"
	}
	if err := c.put(ctx, "watched/lost"); err != nil {
		return err
	}
	rows := map[string]bool{}
	cursor, err := c.follow(ctx, nil, rows)
	if err != nil {
		return err
	}

	c.in.timeline.Logf("a side cluster loses its disk and %s, with a clock error of %s", how, clockError)
	if err := c.machine.Kill(); err != nil {
		return err
	}
	time.Sleep(c.in.dice.between(time.Second, 20*time.Second))
	c.machine.SetDisk(disk)
	c.machine.Clock.SetOffset(clockError)
	if err := errors.Join(c.start(ctx), c.put(ctx, "other")); err != nil {
		return err
	}
	c.machine.Clock.SetOffset(0)
	if err := c.put(ctx, "other"); err != nil {
		return err
	}
	if _, err := c.follow(ctx, cursor, rows); err != nil || len(rows) == 0 {
		return err
	}
	return fmt.Errorf("it %s, and a watcher is not told that %q are gone", how, slices.Sorted(maps.Keys(rows)))
}

// start starts the node, and makes it a cluster unless it is one.
func (c *sideCluster) start(ctx context.Context) error {
	if err := c.machine.Start(func(env testcluster.Env[*engine.FS]) (testcluster.Process, error) {
		return node.New(node.Config{
			DataDir: dataDir, FS: env.FS, Listen: env.Listen, Listener: env.Listener, Dial: env.Dial, Clock: env.Clock,
			TLS:      node.TLS{Cert: c.node.Cert, Key: c.node.Key, CA: c.node.CA},
			Settings: c.in.scenario.settings, Version: "simulated", Logger: c.in.nodeLog.With("machine", c.machine.String()),
			Fatal: func(err error) { c.in.timeline.Errorf("the store of %s has failed: %v", c.machine, err) },
		})
	}); err != nil {
		return err
	}
	a, err := admin.Open([]string{c.machine.Addr()}, admin.WithTLS(c.caller.CA, c.caller.Cert, c.caller.Key),
		grpc.WithContextDialer(c.in.machines.Dial))
	if err != nil {
		return err
	}
	defer a.Close()
	_, err = a.Init(ctx, nil, nil)
	return err
}

func (c *sideCluster) put(ctx context.Context, key string) error {
	_, err := c.db.All().Put(ctx, []byte(key), nil)
	return err
}

// follow applies the events of a watch to a set of keys, up to the first mark.
func (c *sideCluster) follow(ctx context.Context, from *client.Cursor, rows map[string]bool) (cursor *client.Cursor, _ error) {
	for ev, err := range c.db.Prefix([]byte("watched/")).Watch(ctx, client.FromCursor(from), client.ResetIfLost()) {
		if err != nil {
			return nil, err
		}
		switch cursor = ev.Cursor; ev.Kind {
		case client.EventRow, client.EventPut:
			rows[string(ev.Key)] = true
		case client.EventReset:
			clear(rows)
		}
		if cursor != nil {
			break
		}
	}
	return cursor, nil
}
