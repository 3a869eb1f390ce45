package env

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"sync"
)

// notices is the log handler of the client. While a command keeps retrying, it shows the warnings that have a remedy, for example
// that a node is unreachable.
type notices struct {
	w io.Writer // nil with -o json: the warnings are then added to the command's error

	mu   sync.Mutex
	kept strings.Builder
}

func (n *notices) Enabled(_ context.Context, l slog.Level) bool { return l >= slog.LevelWarn }

func (n *notices) WithAttrs([]slog.Attr) slog.Handler { return n }

func (n *notices) WithGroup(string) slog.Handler { return n }

func (n *notices) Handle(_ context.Context, r slog.Record) (err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for a := range r.Attrs {
		switch {
		case a.Key != "remedy":
		case n.w == nil:
			fmt.Fprintf(&n.kept, "\n%s: %s", r.Message, a.Value)
		default:
			_, err = fmt.Fprintf(n.w, "shardctl: %s: %s\n", r.Message, a.Value)
		}
	}
	return err
}

// unshown returns the notices that were kept, each after a line end.
func (n *notices) unshown() string {
	if n == nil {
		return ""
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.kept.String()
}
