package clock

import "golang.org/x/sys/unix"

// bootClock counts on while the machine sleeps. CLOCK_MONOTONIC of macOS does too, but follows corrections of the wall clock.
const bootClock = unix.CLOCK_MONOTONIC_RAW
