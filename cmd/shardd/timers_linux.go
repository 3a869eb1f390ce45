package main

import (
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// kernelTimerSlack is the timer slack that Linux gives a process unless somebody chooses another.
	kernelTimerSlack = 50 * time.Microsecond
	// timerSlack is by how much a sleep of the node may last longer than it was asked to.
	timerSlack = 500 * time.Microsecond
)

// relaxTimers raises the timer slack of all threads, unless the operator has chosen one. New threads inherit it.
//
// A node works in thousands of short bursts a second. Each burst wakes the monitor thread of Go's runtime, which then polls every
// 20 µs. With few clients, those polls are more than half of the node's context switches. Go has no setting for the interval, but
// the timer slack lengthens it. The price is that the runtime may take up to a millisecond to put an idle or blocked processor
// back to work.
//
// With 64 clients on 16 shards and the kernel's slack, an update takes 3.3 context switches over three nodes, and timerSlack saves
// a third of them. The saving is a part of one core, and was measured only on two. Leases are unaffected by late timers, because
// they compare clock readings.
func relaxTimers() {
	slack, err := unix.PrctlRetInt(unix.PR_GET_TIMERSLACK, 0, 0, 0, 0)
	if err != nil || time.Duration(slack) != kernelTimerSlack {
		return
	}
	// The call fails in a build with cgo, or if a sandbox forbids it. The node then only uses more CPU time.
	_, _, _ = syscall.AllThreadsSyscall(syscall.SYS_PRCTL, unix.PR_SET_TIMERSLACK, uintptr(timerSlack), 0)
}
