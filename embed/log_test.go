package embed_test

import (
	"bytes"
	"context"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/embed"
)

// stalledHandler is a log that nobody reads until resume is closed.
type stalledHandler struct{ resume chan struct{} }

func (stalledHandler) Enabled(context.Context, slog.Level) bool { return true }
func (h stalledHandler) WithAttrs([]slog.Attr) slog.Handler     { return h }
func (h stalledHandler) WithGroup(string) slog.Handler          { return h }

func (h stalledHandler) Handle(context.Context, slog.Record) error {
	<-h.resume
	return nil
}

func (w *world) startLoggingTo(h slog.Handler) *embed.Node {
	cfg := w.on(0, embed.Config{})
	cfg.Logger = slog.New(h)
	n, err := embed.Start(cfg)
	w.must(err)
	return n
}

func TestANodeServesAndClosesWhileItsLoggerBlocks(t *testing.T) {
	inWorld(t, 1, func(w *world) {
		h := stalledHandler{make(chan struct{})}
		resume := time.AfterFunc(time.Minute, func() {
			w.Error("the node waits for its logger")
			close(h.resume)
		})
		n := w.startLoggingTo(h)
		w.count(w.client(n), 1)
		w.must(n.Close())
		if resume.Stop() {
			close(h.resume)
		}
	})
}

func TestTheLogIsCompleteWhenCloseReturns(t *testing.T) {
	inWorld(t, 1, func(w *world) {
		var log bytes.Buffer
		n := w.startLoggingTo(slog.NewTextHandler(&log, nil))
		w.client(n)
		w.must(n.Close())
		if !strings.Contains(log.String(), "leaderships handed over") {
			w.Errorf("the log lacks the stop:\n%s", &log)
		}
	})
}
