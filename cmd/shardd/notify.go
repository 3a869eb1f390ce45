package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strconv"
	"sync"
	"time"
)

// supervisor is the service manager that has started the process, as sd_notify(3) describes it for systemd. It is told when the
// node is up, that it lives, and for how long its stop may take.
type supervisor struct {
	socket   string        // empty: there is none, and nothing is sent
	watchdog time.Duration // the silence after which it ends the process; 0: none
	log      *slog.Logger
}

func supervisorOf(getenv func(string) string, pid int, log *slog.Logger) supervisor {
	s := supervisor{socket: getenv("NOTIFY_SOCKET"), log: log}
	us, err := strconv.ParseInt(getenv("WATCHDOG_USEC"), 10, 64)
	if owner := getenv("WATCHDOG_PID"); err == nil && us > 0 && (owner == "" || owner == strconv.Itoa(pid)) {
		s.watchdog = time.Duration(us) * time.Microsecond
	}
	return s
}

// tell sends one datagram. A node works without its supervisor, so a failure is logged only.
func (s supervisor) tell(state string) {
	if s.socket == "" {
		return
	}
	err := func() error {
		c, err := net.DialUnix("unixgram", nil, &net.UnixAddr{Name: s.socket, Net: "unixgram"})
		if err != nil {
			return err
		}
		_ = c.SetWriteDeadline(time.Now().Add(lastMessageTimeout)) // the exit waits for this write
		_, err = c.Write([]byte(state))
		return errors.Join(err, c.Close())
	}()
	if err != nil {
		s.log.Warn("cannot send status notifications to the service manager, which may kill the node", "socket", s.socket, "err", err)
	}
}

// stopSlack is what the end of the process may take beyond the graceful stop: the engine is closed after it.
const stopSlack = 30 * time.Second

// watch says that the node is up, and from then on that it lives, while alive returns no error. Once ctx ends it asks for the
// time that a graceful stop may take. The returned function ends it.
func (s supervisor) watch(ctx context.Context, addr string, stopTimeout time.Duration, alive func() error) (end func()) {
	if s.socket == "" {
		return func() {}
	}
	s.tell("READY=1\nSTATUS=Listening on " + addr)
	done := make(chan struct{})
	var wg sync.WaitGroup
	wg.Go(func() {
		var ticks <-chan time.Time
		if s.watchdog > 0 {
			// Ten times in each period: a disk that only stutters is well at one of them.
			t := time.NewTicker(max(s.watchdog/10, time.Millisecond))
			defer t.Stop()
			ticks = t.C
		}
		stop, stopping := ctx.Done(), false
		tellStop := func() {
			stop, stopping = nil, true
			s.tell(fmt.Sprintf("STOPPING=1\nSTATUS=Handing leaderships over\nEXTEND_TIMEOUT_USEC=%d",
				(stopTimeout + stopSlack).Microseconds()))
		}
		for {
			select {
			case <-stop:
				tellStop()
			case <-ticks:
				if !stopping { // a stop has a time limit of its own
					if err := alive(); err != nil {
						s.log.Warn("the node is unhealthy; the service manager will kill it if this continues",
							"limit", s.watchdog, "err", err)
						continue
					}
				}
				s.tell("WATCHDOG=1")
			case <-done:
				if !stopping && ctx.Err() != nil { // the stop was over before this goroutine saw it
					tellStop()
				}
				return
			}
		}
	})
	return func() {
		close(done)
		wg.Wait()
	}
}
