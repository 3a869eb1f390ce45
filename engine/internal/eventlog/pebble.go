package eventlog

import (
	"fmt"
	"log/slog"
	"runtime"

	"github.com/shardd/shardd/engine/internal/lifecycle"
)

// PebbleLogger is Pebble's Logger. Its lines are for debugging Pebble; operators get the engine's own events.
type PebbleLogger struct {
	Events *Log
	State  *lifecycle.State
}

// Infof logs at the level debug.
func (p PebbleLogger) Infof(format string, args ...any) {
	if p.Events.Enabled(slog.LevelDebug) {
		p.Events.Log(slog.LevelDebug, fmt.Sprintf(format, args...))
	}
}

// Errorf logs an error.
func (p PebbleLogger) Errorf(format string, args ...any) {
	p.Events.Log(slog.LevelError, fmt.Sprintf(format, args...))
}

// Fatalf records the reason and never returns: Pebble's state is undefined after it. It ends the goroutine it is on
// with its deferred calls, so that a caller's joins still work.
func (p PebbleLogger) Fatalf(format string, args ...any) {
	cause := fmt.Errorf(format, args...)
	for _, a := range args {
		if err, ok := a.(error); ok {
			cause = fmt.Errorf("%s: %w", fmt.Sprintf(format, args...), err)
			break
		}
	}
	p.State.Fail(fmt.Errorf("pebble: %w", cause))
	p.State.MarkPebbleDead()
	runtime.Goexit()
}
