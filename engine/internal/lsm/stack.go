package lsm

import (
	"runtime"
	"slices"
	"strings"
)

// Pebble does not tell its callbacks and its file system on behalf of which job it calls them. Only the stack shows that.

// CalledByPebble reports whether one of the named functions of Pebble is on the stack. The name of a function outside Pebble's
// root package begins with the path of its package.
func CalledByPebble(names ...string) bool {
	var pcs [64]uintptr
	frames := runtime.CallersFrames(pcs[:runtime.Callers(2, pcs[:])])
	for {
		f, more := frames.Next()
		name, ok := strings.CutPrefix(f.Function, "github.com/cockroachdb/pebble/v2")
		if ok && slices.Contains(names, strings.TrimLeft(name, "./")) {
			return true
		}
		if !more {
			return false
		}
	}
}
