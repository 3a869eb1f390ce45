// Package testcluster runs whole clusters inside one test process. It provides the machines: each has a place on a network
// in memory, a disk in memory, a clock of its own, and at most one process, which a test can stop, kill or crash.
//
// Inside Run, time is virtual. It advances only when every goroutine waits, so nodes keep their production timeouts, a
// minute passes in a fraction of a second, and a busy machine causes no election. The order in which goroutines run stays
// random, except under make replay.
//
// Virtual time also stands still while a goroutine spins, makes a system call or waits for a mutex. A test that stalls a
// disk, holds a lock of the product or needs real TCP therefore uses the same machines outside Run, on the real clock.
//
// The package imports neither node nor engine. Callers supply the disks, and build the node from an Env.
package testcluster

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/test/memnet"
)

// Run runs f in virtual time. It fails if a goroutine that f has started is left a minute after the last cleanup.
func Run(t *testing.T, f func(*testing.T)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		// Virtual time stops when the test ends, and gRPC closes a connection in the background, with timeouts.
		t.Cleanup(func() { time.Sleep(time.Minute) })
		f(t)
	})
}

// InVirtualTime reports whether the calling goroutine runs inside testing/synctest. That package offers no such call, but
// its clock has no monotonic reading.
func InVirtualTime() bool {
	now := time.Now()
	return now == now.Round(0) //lint:ignore QF1009 only == compares the monotonic readings
}

// Cluster is a set of machines on one network. It is safe for concurrent use.
type Cluster[D Disk[D]] struct {
	// Net is the network. Tests inject faults between the hosts of the machines and Clients.
	Net *memnet.Network
	// Clients is the host that Dial connects from.
	Clients *memnet.Host

	newDisk func() D

	mu       sync.Mutex
	machines []*Machine[D]
}

// New returns a cluster without machines. The seed decides the jitter and loss of its network, and newDisk returns an empty
// disk. The caller calls Close.
func New[D Disk[D]](seed int64, newDisk func() D) *Cluster[D] {
	network := memnet.New(seed)
	return &Cluster[D]{Net: network, Clients: network.NewHost("clients"), newDisk: newDisk}
}

// Add adds a machine with an empty disk and an address that sorts after those of the earlier machines.
func (c *Cluster[D]) Add(name string) *Machine[D] {
	m := &Machine[D]{Host: c.Net.NewHost(name), Clock: newClock()}
	m.mu.addr, m.mu.disk = c.Net.NewAddr(), c.newDisk()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.machines = append(c.machines, m)
	return m
}

// Machines returns all machines in the order in which they were added.
func (c *Cluster[D]) Machines() []*Machine[D] {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.machines)
}

// Dial connects a client to an address. It fits grpc.WithContextDialer.
func (c *Cluster[D]) Dial(ctx context.Context, addr string) (net.Conn, error) {
	return c.Clients.Dial(ctx, addr)
}

// Close kills the processes that still run, and returns their errors.
func (c *Cluster[D]) Close() error {
	var errs []error
	for _, m := range c.Machines() {
		if m.Running() {
			errs = append(errs, m.Kill())
		}
	}
	return errors.Join(errs...)
}
