package clock

import "golang.org/x/sys/unix"

// bootClock counts on while the machine sleeps, which CLOCK_MONOTONIC of Linux does not.
const bootClock = unix.CLOCK_BOOTTIME
