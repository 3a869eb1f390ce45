package lock

import (
	"bytes"
	"context"
	"errors"
	"iter"
	"time"

	"github.com/shardd/shardd/client"
)

// Campaign waits for the lock under a key, and then calls lead with the lock. The context of lead ends when ctx ends or the lock
// is lost. If the lock is lost, Campaign waits for it again. Otherwise Campaign releases the lock and returns the result of
// lead.
func Campaign(ctx context.Context, db *client.DB, key []byte, name string, ttl time.Duration, lead func(context.Context, *Lock) error) error {
	for {
		l, err := Acquire(ctx, db, key, name, ttl)
		if err != nil {
			return err
		}
		if lost, err := l.term(ctx, lead); !lost || ctx.Err() != nil {
			return err
		}
	}
}

func (l *Lock) term(ctx context.Context, lead func(context.Context, *Lock) error) (lost bool, err error) {
	defer func() {
		lost = l.held.Err() != nil
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), l.ttl) // by then it has expired
		defer cancel()
		lost = errors.Is(l.Release(ctx), ErrLost) || lost
	}()
	leading, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(l.held, func() { cancel(context.Cause(l.held)) })()
	return false, lead(leading, l)
}

// Holder identifies the holder of a lock, or the leader of an election.
type Holder struct {
	Held bool
	Name string
}

func holderIn(value []byte) string {
	_, name, _ := bytes.Cut(value, []byte(" "))
	return string(name)
}

// Observe delivers the current holder of the lock under a key, and then each change of holder. It ends in the same way as
// client.Range.Watch.
func Observe(ctx context.Context, db *client.DB, key []byte) iter.Seq2[Holder, error] {
	return func(yield func(Holder, error) bool) {
		type row struct {
			exists bool
			value  string
		}
		var now row
		var told *row
		for ev, err := range db.Key(key).Watch(ctx, client.ResetIfLost()) {
			if err != nil {
				yield(Holder{}, err)
				return
			}
			switch ev.Kind {
			case client.EventRow, client.EventPut:
				now = row{true, string(ev.Value)}
			case client.EventDelete, client.EventDeleteRange, client.EventReset:
				now = row{}
			}
			if ev.Kind == client.EventReset || ev.Kind == client.EventStalled || told != nil && *told == now {
				continue // the row or a mark will tell; or it is a renewal
			}
			if told = new(now); !yield(Holder{now.exists, holderIn([]byte(now.value))}, nil) {
				return
			}
		}
	}
}
