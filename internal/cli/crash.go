package cli

import (
	"os"
	"runtime/debug"
	"syscall"
)

// AbortOnCrash makes a panic, a fatal error of the runtime, SIGABRT and SIGQUIT end the process by SIGABRT, after the stacks
// are printed. By default Go exits with 2, which here means a bad setting, and which a supervisor therefore does not restart.
//
// It turns core dumps off unless GOTRACEBACK=crash asks for them. A core holds rows and private keys, and may fill the disk.
func AbortOnCrash() {
	debug.SetTraceback("crash")
	var limit syscall.Rlimit
	if os.Getenv("GOTRACEBACK") != "crash" && syscall.Getrlimit(syscall.RLIMIT_CORE, &limit) == nil {
		// Linux ignores a limit of 0 if it pipes cores to a program such as apport. A limit of 1 stops those too.
		limit.Cur = min(1, limit.Max)
		_ = syscall.Setrlimit(syscall.RLIMIT_CORE, &limit) // lowering a limit needs no privilege
	}
}
