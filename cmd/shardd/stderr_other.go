//go:build !linux

package main

import "os"

// unblockCrashOutput does nothing, because only Linux can open a pipe a second time with another mode.
func unblockCrashOutput(stderr *os.File) *os.File { return stderr }
