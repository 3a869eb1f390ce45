package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"
	"time"
)

// oneRequest is for how long further signals belong to the first one. timeout(1) signals the process and then its group, a
// closing terminal does so through the shell and by itself, and systemd may send SIGHUP right behind SIGTERM.
const oneRequest = time.Second

// untilSignal returns a context that the first SIGINT, SIGTERM or SIGHUP ends. Another SIGINT or SIGTERM, more than
// oneRequest later, ends the process at once. SIGHUP never does: it says that a terminal has gone, not that somebody is
// out of patience.
func untilSignal(errOut io.Writer) (context.Context, func()) {
	ctx, cancel := context.WithCancel(context.Background())
	signals := make(chan os.Signal, 8)
	signal.Notify(signals, syscall.SIGINT, syscall.SIGTERM)
	if !signal.Ignored(syscall.SIGHUP) { // nohup(1) wants it to stay ignored
		signal.Notify(signals, syscall.SIGHUP)
	}
	go func() {
		var r stopRequest
		for sig := range signals {
			cancel()
			if r.again(sig, time.Now()) {
				_, _ = io.WriteString(errOut, fmt.Sprintf("shardd: received a second signal (%s), stopping immediately\n", sig))
				os.Exit(128 + int(sig.(syscall.Signal)))
			}
		}
	}()
	return ctx, func() {
		signal.Stop(signals)
		close(signals)
		cancel()
	}
}

// stopRequest tells a second request to stop from what belongs to the first.
type stopRequest struct{ first time.Time }

func (r *stopRequest) again(sig os.Signal, now time.Time) bool {
	if r.first.IsZero() {
		r.first = now
		return false
	}
	return sig != syscall.SIGHUP && now.Sub(r.first) >= oneRequest
}

// outliveReaders keeps the process alive when whoever reads its output has ended: by default Go ends a program whose
// standard output or error is a pipe without a reader. What is written there is lost then.
func outliveReaders() { signal.Ignore(syscall.SIGPIPE) }
