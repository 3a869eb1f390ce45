package reads

import (
	"context"
	"runtime"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/keyspace/rows"
)

// readerIdle is how long the goroutine that reads the head waits for further callers. A new one would have to grow its stack.
const readerIdle = 100 * time.Millisecond

// headRead is one read of the head, which serves all callers that were waiting before it was sent.
type headRead struct {
	done chan struct{}
	head rows.Head
	err  error
	gets *getRound // the round that further gets may join; guarded by Reader.mu
}

// Head returns the result of a linearizable read of the head, unless the context names a replica. The caller must not modify it.
func (k *Reader) Head(ctx context.Context) (*rows.Head, error) {
	if rows.ReplicaOf(ctx) != nil {
		return k.cfg.HeadAtReplica(ctx)
	}
	k.mu.Lock()
	read := k.nextReadLocked()
	k.mu.Unlock()
	return k.awaitHead(ctx, read)
}

// nextReadLocked returns a read of the head that will be sent, but not before k.mu is released.
func (k *Reader) nextReadLocked() *headRead {
	if k.mu.nextRead == nil {
		k.mu.nextRead = &headRead{done: make(chan struct{})}
		ctxutil.Poke(k.readWanted)
	}
	if !k.mu.reading {
		k.mu.reading = k.cfg.Go(k.readHeads)
	}
	return k.mu.nextRead
}

func (k *Reader) awaitHead(ctx context.Context, read *headRead) (*rows.Head, error) {
	select {
	case <-read.done:
		return &read.head, read.err
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-k.cfg.Open.Done():
		return nil, k.cfg.WhyClosed()
	}
}

func (k *Reader) readHeads() {
	for {
		ctxutil.SleepOrWake(k.cfg.Open, readerIdle, k.readWanted)
		runtime.Gosched() // the requests that have arrived together should share the read
		k.mu.Lock()
		select {
		case <-k.readWanted: // it has arrived just after the sleep, and is for this read
		default:
		}
		read := k.mu.nextRead
		k.mu.nextRead, k.mu.reading = nil, read != nil
		k.mu.Unlock()
		if read == nil {
			return
		}
		read.head, read.err = k.cfg.ReadHead()
		close(read.done)
		k.pace(read)
	}
}
