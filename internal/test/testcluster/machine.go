package testcluster

import (
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/memnet"
)

// Process is what a machine runs. *node.Node implements it.
type Process interface {
	// Run serves until ctx ends, and then stops gracefully.
	Run(ctx context.Context) error
	// Kill makes Run return at once.
	Kill()
}

// Disk is the disk of a machine. *engine.FS implements it.
type Disk[D any] interface {
	// PowerOff returns what is left of the disk after a loss of power; see Machine.Crash.
	PowerOff(keepPercent int, seed int64) D
}

// Env is what a machine gives to one run of a process. Most fields go into those of node.Config with the same names.
type Env[D Disk[D]] struct {
	FS       D
	Listen   string
	Listener net.Listener
	Dial     func(ctx context.Context, addr string) (net.Conn, error)
	Clock    clock.Clock
	// ListenAt opens a further port, such as the one for etcd's clients. Call it only while the process is being built.
	ListenAt func(addr string) (net.Listener, error)
}

// Machine keeps its address, disk and clock while processes come and go. It is safe for concurrent use, but two calls of
// Start must not overlap.
type Machine[D Disk[D]] struct {
	Host  *memnet.Host
	Clock *Clock

	// mu is never held while waiting, because a goroutine that waits for a mutex stops virtual time.
	mu struct {
		sync.Mutex
		addr string
		disk D
		last *run // nil before the first start
	}
}

// run is one process from its start to its end.
type run struct {
	process Process
	stop    context.CancelFunc
	killed  atomic.Bool
	done    chan struct{}
	err     error // valid once done is closed
}

// String returns the name of the machine.
func (m *Machine[D]) String() string { return m.Host.String() }

// Addr returns the address at which the machine's process listens.
func (m *Machine[D]) Addr() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.mu.addr
}

// SetAddr sets the address for the next start.
func (m *Machine[D]) SetAddr(addr string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.mu.addr = addr
}

// Disk returns the machine's disk. Crash replaces it.
func (m *Machine[D]) Disk() D {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.mu.disk
}

// SetDisk sets the disk for the next start.
func (m *Machine[D]) SetDisk(disk D) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.mu.disk = disk
}

// Start runs the process that build returns. An error of build is returned as it is.
func (m *Machine[D]) Start(build func(Env[D]) (Process, error)) error {
	if m.Running() {
		return fmt.Errorf("%s is already running", m)
	}
	lis, err := m.Host.Listen(m.Addr())
	if err != nil {
		return err
	}
	r := &run{done: make(chan struct{})}
	listeners := []net.Listener{lis}
	closeListeners := func() {
		for _, l := range listeners {
			_ = l.Close() // the process has usually closed it
		}
	}
	r.process, err = build(Env[D]{
		FS: m.Disk(), Listen: lis.Addr().String(), Listener: fencedListener{lis, r}, Clock: m.Clock,
		Dial: func(ctx context.Context, addr string) (net.Conn, error) { return r.fence(m.Host.Dial(ctx, addr)) },
		ListenAt: func(addr string) (net.Listener, error) {
			l, err := m.Host.Listen(addr)
			if err != nil {
				return nil, err
			}
			listeners = append(listeners, l)
			return fencedListener{l, r}, nil
		},
	})
	if err != nil {
		closeListeners()
		return err
	}
	var ctx context.Context
	ctx, r.stop = context.WithCancel(context.Background())
	m.mu.Lock()
	m.mu.last = r
	m.mu.Unlock()
	go func() {
		defer close(r.done)
		defer r.stop()
		r.err = r.process.Run(ctx)
		closeListeners()
	}()
	return nil
}

// fence keeps a killed process from using a new connection while it winds down.
func (r *run) fence(c net.Conn, err error) (net.Conn, error) {
	if err == nil && r.killed.Load() {
		_ = c.Close() // the kill may have closed it
	}
	return c, err
}

type fencedListener struct {
	net.Listener
	run *run
}

func (l fencedListener) Accept() (net.Conn, error) { return l.run.fence(l.Listener.Accept()) }

func (m *Machine[D]) lastRun() *run {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.mu.last
}

// Done returns a channel that is closed when the last process has ended, or that is closed already if there was none.
func (m *Machine[D]) Done() <-chan struct{} {
	if r := m.lastRun(); r != nil {
		return r.done
	}
	done := make(chan struct{})
	close(done)
	return done
}

// Running reports whether a process runs.
func (m *Machine[D]) Running() bool {
	return !ctxutil.IsClosed(m.Done())
}

// Wait waits until the last process has ended, and returns its error.
func (m *Machine[D]) Wait() error {
	r := m.lastRun()
	if r == nil {
		return nil
	}
	<-r.done
	return r.err
}

// Stop ends the process as SIGTERM does, and returns its error.
func (m *Machine[D]) Stop() error {
	if r := m.lastRun(); r != nil {
		r.stop()
	}
	return m.Wait()
}

// Kill ends the process at once and returns its error. Its connections close after what it has already sent. The disk keeps
// everything, including what the process writes while it winds down.
func (m *Machine[D]) Kill() error { return m.kill(func() {}) }

// Crash is Kill with a loss of power. The disk keeps what was synced. It keeps each other block and name with a
// probability of keepPercent (0 to 100), drawn from seed, so writes may be torn. Crash returns the error of the process,
// which may have noticed that its disk is gone.
func (m *Machine[D]) Crash(keepPercent int, seed int64) error {
	return m.kill(func() { m.SetDisk(m.Disk().PowerOff(keepPercent, seed)) })
}

// kill calls silenced once nothing that the process does can reach the network.
func (m *Machine[D]) kill(silenced func()) error {
	r := m.lastRun()
	if r == nil {
		silenced()
		return nil
	}
	r.killed.Store(true)
	m.Host.CloseConns()
	silenced()
	r.process.Kill()
	r.stop()
	return m.Wait()
}

// uptime is the boot time that a new clock shows. No real process starts at boot time 0, and some code takes 0 for "never".
const uptime = time.Minute

// Clock is the clock of one machine. It follows Go's clock, which is virtual inside Run. It is safe for concurrent use.
type Clock struct {
	started   time.Time
	offset    atomic.Int64 // of the wall clock, in nanoseconds
	suspended atomic.Int64 // the sum of all suspensions, in nanoseconds
}

func newClock() *Clock { return &Clock{started: time.Now()} }

// Boot implements clock.Clock.
func (c *Clock) Boot() time.Duration {
	return uptime + time.Since(c.started) + time.Duration(c.suspended.Load())
}

// Wall implements clock.Clock.
func (c *Clock) Wall() time.Time {
	// Round drops the monotonic reading, which would hide a jump from Sub and Before.
	return time.Now().Round(0).Add(time.Duration(c.offset.Load()))
}

// SetOffset makes the wall clock jump, so that it is ahead of the true time by d, or behind it if d is negative.
func (c *Clock) SetOffset(d time.Duration) { c.offset.Store(int64(d)) }

// Suspend makes the clock show what a machine sees when it resumes after a suspension of d: the boot time and the wall time have
// advanced by d, but Go's timers have not. The wall clock stays ahead until the next SetOffset.
func (c *Clock) Suspend(d time.Duration) {
	c.suspended.Add(int64(d))
	c.offset.Add(int64(d))
}
