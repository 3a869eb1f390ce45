//go:build !cgo

package main

import (
	"runtime"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

func TestTimersAreRelaxedUnlessTheOperatorHasChosenASlack(t *testing.T) {
	runtime.LockOSThread() // the other goroutine then runs on another thread
	defer runtime.UnlockOSThread()
	set := func(slack time.Duration) {
		if _, _, errno := syscall.AllThreadsSyscall(syscall.SYS_PRCTL, unix.PR_SET_TIMERSLACK, uintptr(slack), 0); errno != 0 {
			t.Skipf("this system has no timer slack: %v", errno)
		}
	}
	defer set(kernelTimerSlack)
	for before, want := range map[time.Duration]time.Duration{kernelTimerSlack: timerSlack, time.Microsecond: time.Microsecond} {
		set(before)
		relaxTimers()
		other := make(chan time.Duration)
		go func() {
			slack, _ := unix.PrctlRetInt(unix.PR_GET_TIMERSLACK, 0, 0, 0, 0)
			other <- time.Duration(slack)
		}()
		if got := <-other; got != want {
			t.Errorf("a slack of %v became %v, want %v", before, got, want)
		}
	}
}
