package main

import (
	"io"
	"os"
	"time"
)

// A node must exit even if nobody reads its standard error, as when a container's log driver stalls. Four things write there:
//
//	the log        through a queue, whose flush has a time limit (cli.Logger)
//	the audit log  likewise
//	last messages  the error that ends the command, and the notice of a second signal: through a lastMessages
//	the runtime    the stack traces of a crash: see unblockCrashOutput

// lastMessageTimeout is how long the exit waits for the reader of standard error to take a last message.
const lastMessageTimeout = time.Second

// lastMessages is a writer for a process that is about to exit. It abandons a write that blocks, and then all later ones.
type lastMessages struct {
	to      io.Writer
	stalled bool
}

// Write implements io.Writer. It is not safe for concurrent use.
func (w *lastMessages) Write(p []byte) (int, error) {
	if w.stalled {
		return 0, os.ErrDeadlineExceeded
	}
	type result struct {
		n   int
		err error
	}
	done, text := make(chan result, 1), string(p) // the goroutine may outlive the call
	go func() {
		n, err := io.WriteString(w.to, text)
		done <- result{n, err}
	}()
	select {
	case r := <-done:
		return r.n, r.err
	case <-time.After(lastMessageTimeout):
		w.stalled = true
		return 0, os.ErrDeadlineExceeded
	}
}
