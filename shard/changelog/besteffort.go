package changelog

import (
	"time"

	"github.com/shardd/shardd/internal/wire"
)

// bestEffort is what a base is kept for by readers that will probably not go on, such as the many first pages of lists. They have no
// record of their own, and share one account.
type bestEffort struct {
	until time.Duration
	// resumable is until when a reader with a name may take the base over. A reader that has had a name does not extend that, or
	// the scans of an idle shard would pass one base on for ever.
	resumable time.Duration
}

// keepBestEffortLocked is Renew for a renewal of best effort. The reader loses its name.
func (l *Log) keepBestEffortLocked(r wire.Renewal) {
	now := l.now()
	until := now + wire.ReaderKeeps
	if named := l.mu.named[r.Reader]; named != nil {
		if named.base != nil {
			named.base.bestEffort.until = until
		}
		l.removeReaderLocked(named)
		return
	}
	if l.mu.closed {
		return
	}
	l.mu.keptUntil = max(l.mu.keptUntil, until)
	l.prepareForReaderLocked()
	if b := l.attachLocked(r.Version, func(b *baseRows) bool { return b.inWindow() || now < b.until }); b != nil {
		b.bestEffort = bestEffort{until, until}
	}
}
