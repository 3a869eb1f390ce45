package watch

import (
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/spool"
)

// One revision can delete more keys than fit in memory, above all with their previous values. Its events then pass through a
// temporary file. Even fragments do, because a client cannot resume or end a watch in the middle of a revision.

// spooledEvents holds the events of one response.
type spooledEvents struct {
	file *spool.File
	// parts holds WatchResponses. There is exactly one, which is complete, unless the watcher allows fragments.
	parts []*spool.Message
}

// spoolEvents is nextEvents for events of any size. It returns nil if there are none. Otherwise the caller must call sendSpooled.
func (s *watchStream) spoolEvents(w *watcher, upTo int64, memory *budget.Reservation) (_ *spooledEvents, through int64, err error) {
	f := s.feed
	file, err := f.cfg.Spool.Of(s.owner).NewFile(budget.ForWatch())
	if err != nil {
		return nil, 0, err
	}
	out := &spooledEvents{file: file}
	var changes []*rows.Change
	size := 0
	flush := func() error {
		defer memory.Release()
		if err := memory.Take(f.cfg.Memory, size); err != nil {
			return err
		}
		if err := f.cfg.Versions.LoadShared(s.ctx, entriesOf(changes)); err != nil {
			return err
		}
		events, err := s.events(w, changes, f.cfg.Versions.LoadShared, memory)
		if err != nil {
			return err
		}
		if w.fragment || len(out.parts) == 0 {
			out.parts = append(out.parts, file.NewMessage())
		}
		changes, size = nil, 0
		return out.parts[len(out.parts)-1].Add(&etcdpb.WatchResponse{Events: events})
	}
	through, err = f.scanChanges(s.ctx, w, upTo, func(c *rows.Change) error {
		changes, size = append(changes, c), size+sizeInMemory(c)+int(c.Size)
		if w.prevKV {
			size += int(c.PrevSize)
		}
		if size < readBytes {
			return nil
		}
		return flush()
	})
	if err == nil && len(changes) > 0 {
		err = flush()
	}
	err = f.checkNotPurged(s.ctx, w.next, err)
	if err == nil && len(out.parts) > 0 && !w.fragment {
		err = out.parts[0].Add(&etcdpb.WatchResponse{Header: s.eventsHeader(w, through), WatchId: w.id})
	}
	if err != nil || len(out.parts) == 0 {
		file.Close()
		return nil, through, err
	}
	return out, through, nil
}

// sendSpooled sends the events, and closes their file.
func (s *watchStream) sendSpooled(w *watcher, through int64, events *spooledEvents, memory *budget.Reservation) error {
	if !w.fragment {
		return s.client.SendMsg(events.parts[0])
	}
	defer events.file.Close()
	for i, part := range events.parts {
		memory.Force(s.feed.cfg.Memory, int(part.Size())) // the revision cannot be begun again once a fragment is sent
		var resp etcdpb.WatchResponse
		if err := part.Decode(&resp); err != nil {
			return err
		}
		if err := s.sendEvents(w, through, resp.Events, i == len(events.parts)-1); err != nil {
			return err
		}
	}
	return nil
}
