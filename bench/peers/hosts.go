package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// A network of three hosts for servers and one for this program. Each host is a network namespace, and each pair has a link of its
// own, so a fault can hit any link alone. None of them is connected to the machine's network.

const (
	clientHost = 3
	// isolatedEnv is set for the copy of this program that runs in the clients' namespace.
	isolatedEnv = "PEERS_ISOLATED"
)

func hostIP(i int) string { return fmt.Sprint("10.0.0.", i+1) }

// linkTo returns the name of the device that leads from any other host to host i.
func linkTo(i int) string { return fmt.Sprint("host", i) }

// runIsolated runs this program again in an empty network namespace, with further arguments.
func runIsolated(ctx context.Context, args ...string) error {
	cmd := exec.CommandContext(ctx, "/proc/self/exe", slices.Concat(os.Args[1:], args)...)
	cmd.Stdout, cmd.Stderr, cmd.Env = os.Stdout, os.Stderr, append(os.Environ(), isolatedEnv+"=1")
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: unix.CLONE_NEWNET, Pdeathsig: syscall.SIGTERM}
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("create a network namespace: %w; run as root on Linux", err)
	}
	return cmd.Wait()
}

// host is a thread. The processes that it starts inherit its namespace and its filter of system calls, and end with it.
type host struct {
	calls  chan func()
	thread int
}

func newHost() *host {
	h := &host{calls: make(chan func())}
	go func() {
		runtime.LockOSThread() // for good, so that no other goroutine gets the changed thread
		h.thread = unix.Gettid()
		for call := range h.calls {
			call()
		}
	}()
	return h
}

// do calls f on the host's thread.
func (h *host) do(f func() error) error {
	result := make(chan error)
	h.calls <- func() { result <- f() }
	return <-result
}

// run runs a command on the host. Spaces separate its arguments.
func (h *host) run(format string, args ...any) error {
	words := strings.Fields(fmt.Sprintf(format, args...))
	return h.do(func() error {
		if out, err := exec.Command(words[0], words[1:]...).CombinedOutput(); err != nil {
			return fmt.Errorf("%s: %w: %s (the benchmark needs iproute2 and nftables)", strings.Join(words, " "), err, out)
		}
		return nil
	})
}

type network []*host

// newNetwork connects new hosts for the servers to the namespace of this process, which runIsolated has made.
func newNetwork() (network, error) {
	if devices, err := net.Interfaces(); err != nil || slices.ContainsFunc(devices, leadsOut) {
		return nil, errors.Join(fmt.Errorf("this process has a network already: unset %s", isolatedEnv), err)
	}
	n := network{newHost(), newHost(), newHost(), newHost()}
	for i := range n {
		if err := n.attach(i); err != nil {
			n.close()
			return nil, err
		}
	}
	return n, nil
}

func leadsOut(device net.Interface) bool {
	return device.Flags&(net.FlagUp|net.FlagLoopback) == net.FlagUp
}

// attach links host i to the hosts before it.
func (n network) attach(i int) error {
	h := n[i]
	if i != clientHost {
		if err := h.do(func() error { return unix.Unshare(unix.CLONE_NEWNET) }); err != nil {
			return fmt.Errorf("create a network namespace: %w", err)
		}
	}
	err := h.run("ip link set lo up")
	for j := 0; j < i && err == nil; j++ {
		err = errors.Join(h.run("ip link add name %s type veth peer name %s netns %d", linkTo(j), linkTo(i), n[j].thread),
			bothWays(i, j, func(from, to int) error {
				return errors.Join(n[from].run("ip address add %s peer %s dev %s", hostIP(from), hostIP(to), linkTo(to)),
					n[from].run("ip link set %s up", linkTo(to)))
			}))
	}
	return err
}

func (n network) close() {
	for i, h := range n {
		if i != clientHost {
			_ = n[clientHost].run("ip link delete %s", linkTo(i)) // it may not exist yet
		}
		close(h.calls)
	}
}

// ports returns two addresses for each server, in the order of freePorts.
func (n network) ports() (addrs []string) {
	for i := range 2 * clientHost {
		addrs = append(addrs, fmt.Sprint(hostIP(i%clientHost), ":", 7400+i/clientHost))
	}
	return addrs
}

func bothWays(a, b int, f func(from, to int) error) error { return errors.Join(f(a, b), f(b, a)) }

// splitPackets stops a link from carrying many packets as one, which a filter could only drop together.
func (n network) splitPackets(from, to int) error {
	return n[from].run("ip link set %s gso_max_segs 1", linkTo(to))
}

// drop discards the packets of a link that match an expression of nftables. The receiver does that, so the sender cannot tell.
func (n network) drop(from, to int, match string) error {
	return errors.Join(n.splitPackets(from, to),
		n[to].run("nft add table ip peers; add chain ip peers arrivals { type filter hook input priority 0; }"),
		n[to].run("nft add rule ip peers arrivals iifname %s %s drop", linkTo(from), match))
}

// throttle limits the rate of a link.
func (n network) throttle(from, to, megabits int) error {
	return errors.Join(n.splitPackets(from, to),
		n[from].run("tc qdisc add dev %s root tbf rate %dmbit burst 16k latency 50ms", linkTo(to), megabits))
}
