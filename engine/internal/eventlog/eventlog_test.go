package eventlog

import (
	"io"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// gatedOutput counts lines, and blocks until open is closed.
type gatedOutput struct {
	open  chan struct{}
	lines int
}

func (o *gatedOutput) Write(p []byte) (int, error) {
	<-o.open
	o.lines++
	return len(p), nil
}

func TestABlockedLoggerCostsLinesButNeverBlocks(t *testing.T) {
	out := &gatedOutput{open: make(chan struct{})}
	l := New(slog.New(slog.NewTextHandler(out, nil)))
	const lines = 2 * EventQueueLen
	for range lines {
		l.Log(slog.LevelInfo, "line")
	}
	close(out.open)
	l.Close()
	if l.Dropped() == 0 || out.lines+int(l.Dropped()) != lines {
		t.Errorf("%d lines written and %d dropped, of %d", out.lines, l.Dropped(), lines)
	}
}

func TestALimiterCountsTheLinesThatItSuppresses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		l := New(slog.New(slog.NewTextHandler(&out, nil)))
		var limiter Limiter
		for range 5 {
			limiter.Log(l, slog.LevelWarn, "failed", io.EOF)
			time.Sleep(failureEvery / 4)
		}
		l.Close()
		if text := out.String(); strings.Count(text, "failed") != 2 || !strings.Contains(text, "left_out=3") {
			t.Error(text)
		}
	})
}
