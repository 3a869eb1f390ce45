package router

import (
	"time"

	"github.com/shardd/shardd/internal/base"
)

// Silent returns the nodes that have been sent operations, and have sent nothing back for MuxConfig.SilenceTimeout. Such a node may
// only be slow. But a connection that swallows everything looks the same, and takes many seconds to break.
func (m *Mux) Silent() (nodes []base.StoreID) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for to, l := range m.mu.links {
		l.mu.Lock()
		since := l.mu.silent
		l.mu.Unlock()
		if !since.IsZero() && time.Since(since) > m.cfg.SilenceTimeout {
			nodes = append(nodes, to)
		}
	}
	return nodes
}
