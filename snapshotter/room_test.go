package snapshotter

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
)

// declinedForRoom checks that a snapshot was declined for want of room, and why.
func (p *pair) declinedForRoom(d *base.Descriptor, reason string) {
	p.t.Helper()
	var no *DeclinedError
	if err := p.await(p.send(d)); !errors.As(err, &no) || !no.NoRoom || !strings.Contains(no.Reason, reason) {
		p.t.Fatalf("got %v", err)
	}
	waitFor(p.t, "staging is gone", func() bool { return p.to.engine.StagedBytes() == 0 })
}

// flushed has the source know the size of its shards, which it estimates from its tables: a start writes them.
func (p *pair) flushed(o options) {
	p.t.Helper()
	p.from.halt()
	if err := p.from.engine.Close(); err != nil {
		p.t.Fatal(err)
	}
	p.from.open()
	p.from.start(o)
}

func TestASnapshotThatWouldFillTheDiskIsDeclined(t *testing.T) {
	o := options{config: func(c *Config) { c.Timeouts.Reserve = time.Millisecond }}
	p := newPair(t, o)
	d := p.testShard(10, 2000, 500)
	p.flushed(o)
	want := contents(t, p.from.engine, d)
	_, _, low, critical := p.to.engine.Space()
	p.to.fs.SetFree(low + 100_000)
	p.declinedForRoom(d, "must stay free (disk-low)")

	// A voter is nowhere else: it may have what the low limit keeps free, down to the middle.
	d.Replicas[1].Role = base.RoleVoter
	b := p.from.engine.NewBatch()
	defer b.Close()
	b.SetDescriptor(d)
	if err := p.from.engine.Commit(b, true); err != nil {
		t.Fatal(err)
	}
	half := critical + (low-critical)/2
	p.to.fs.SetFree(half + 100_000)
	p.declinedForRoom(d, "limit for voters that catch up")
	p.to.fs.SetFree(half + 4_000_000)
	p.mustSend(d)
	p.same(d, want, 100)
}

func TestWhatSnapshotsUnderWayWillTakeIsNotFree(t *testing.T) {
	o := options{config: func(c *Config) { c.Timeouts.Reserve = time.Millisecond }}
	p := newPair(t, o)
	first := p.testShard(10, 2000, 500)
	p.flushed(o) // each by itself: rows that were flushed before a start may be written again by it, and count twice
	second := p.testShard(11, 2000, 500)
	p.flushed(o)
	_, _, low, _ := p.to.engine.Space()
	p.to.fs.SetFree(low + 1_500_000) // one of them
	hold, held := make(chan struct{}), make(chan struct{})
	release := sync.OnceFunc(func() { close(hold) })
	defer release()
	p.to.target.accept = func(m *engine.SnapshotMeta) error {
		if _, reserved, _ := p.to.service.admission.state(); m.Shard == 10 && reserved > 0 {
			close(held) // granted: it says what the view holds, and brings nothing yet
			<-hold
		}
		return nil
	}
	done := p.send(first)
	select {
	case <-held:
	case err := <-done:
		t.Fatalf("the first one was not held: %v", err)
	}
	p.declinedForRoom(second, "snapshots in progress will take")
	release()
	if err := p.await(done); err != nil {
		t.Fatal(err)
	}
	p.mustSend(second)
	testutil.Poll{Limit: time.Minute, Every: time.Millisecond}.Until(t, "all reservations end", func() bool {
		return p.to.engine.SpaceAccount().Reserved() == 0
	})
}

// Another snapshot asks for more than there is: that one is declined, and the one that has its promise comes in.
func TestWhoAsksForRoomEndsNothingThatIsUnderWay(t *testing.T) {
	o := options{config: func(c *Config) { c.Timeouts.Reserve = time.Millisecond }}
	p := newPair(t, o)
	d := p.testShard(10, 2000, 500)
	want := contents(t, p.from.engine, d)
	_, _, low, _ := p.to.engine.Space()
	p.to.fs.SetFree(low + 4_000_000)
	p.faults.set(func(context.CancelFunc) *tap {
		return &tap{onSent: func(x *tap, _ any) {
			if x.parts.Load() == 4 { // it has a slot, and is not told yet that there is no room
				if err := p.to.service.admission.enter(context.Background(), Recovery, 100_000_000, time.Minute); err != nil {
					t.Error(err)
				}
				t.Cleanup(func() { p.to.service.admission.leave(100_000_000) })
			}
		}}
	})
	p.mustSend(d)
	p.same(d, want, 100)
}

// Other writes fill the disk while a snapshot comes in: it ends, and gives back what it has taken.
func TestASnapshotUnderWayEndsWhenTheDiskFillsUp(t *testing.T) {
	o := options{config: func(c *Config) { c.Timeouts.Reserve = time.Millisecond }}
	p := newPair(t, o)
	d := p.testShard(10, 2000, 500)
	_, _, low, critical := p.to.engine.Space()
	p.to.fs.SetFree(low + 4_000_000)
	p.faults.set(func(context.CancelFunc) *tap {
		return &tap{onSent: func(x *tap, _ any) {
			if x.parts.Load() == 4 {
				p.to.fs.SetFree(critical + 1)
			}
		}}
	})
	p.declinedForRoom(d, "has too little disk space")
}

func TestTheSenderShowsWhyASnapshotWaits(t *testing.T) {
	p := newPair(t, options{})
	d := p.testShard(10, 2000, 500)
	_, _, low, _ := p.to.engine.Space()
	p.to.fs.SetFree(low)
	done := p.send(d)
	waitFor(t, "the reason shows", func() bool {
		for _, s := range p.from.service.Progress() {
			if s.Phase == Waiting && s.NoRoom && strings.Contains(s.Declined, "n2 has too little disk space") {
				return true
			}
		}
		return false
	})
	p.from.halt()
	if err := p.await(done); !errors.Is(err, ErrStopped) {
		t.Fatal(err)
	}
	p.from.start(options{})
}
