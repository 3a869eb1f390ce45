package changelog

import (
	"testing"
	"time"

	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

func (o *overwriter) firstPage(id uint64) wire.Renewal {
	r := wire.Renewal{Reader: id, Version: o.version, BestEffort: true}
	o.Renew(r)
	return r
}

// The open reader is the holder of a token, and so renews less often than the first pages come.
func TestReadersOfBestEffortDisplaceNoReaderAndNoSmallerWatch(t *testing.T) {
	withStore(t, 256<<10, func(s *testStore) {
		o, watched := &overwriter{testStore: s}, userKey("watched")
		h := s.Open(wire.SpanOf(watched), noReplicas)
		for range 250 { // less than half of what the window leaves
			o.version++
			s.write(feed.Put, watched, o.version, 800)
		}
		open, followed, first := o.begin(1), s.Usage().FollowedBytes, uint64(0)
		for i := range uint64(3000) {
			o.run(10 * time.Millisecond)
			if r := o.firstPage(2 + i); i == 10 {
				first = r.Version
			}
		}
		s.want(allRows(), open.Version, readable)
		s.want(allRows(), first, wire.LossMemory)
		if u, floor := s.Usage(), h.Read([]uint64{0}).Floor[0].Value; u.FollowedBytes < followed || floor != 0 || u.Readers != 1 {
			t.Errorf("%+v, and the watch has lost the changes up to %d", u, floor)
		}
	})
}

func TestAFirstPageLastsItsMinuteWhileAWatchFillsTheMemory(t *testing.T) {
	withStore(t, 256<<10, func(s *testStore) {
		o := &overwriter{testStore: s}
		h := s.Open(allRows(), noReplicas)
		o.run(20 * time.Second)
		if h.Read([]uint64{0}).Floor[0].Value == 0 {
			t.Fatal("the watched changes have not reached the limit")
		}
		r := o.firstPage(1)
		o.run(wire.ReaderKeeps - time.Second)
		s.want(allRows(), r.Version, readable)
	})
}

func TestAbandonedReadersLeaveTheDiskToOthers(t *testing.T) {
	t.Run("first pages", func(t *testing.T) { testLeavesTheDisk(t, true) })
	t.Run("tokens", func(t *testing.T) { testLeavesTheDisk(t, false) })
}

func testLeavesTheDisk(t *testing.T, bestEffort bool) {
	withStore(t, 1<<20, func(s *testStore) {
		o := &overwriter{testStore: s}
		replace := func() { // each pin keeps a file of its own
			o.version++
			s.write(feed.Put, userKey("a"), o.version, 1)
			testutil.Must(t, s.engine.FreeKept())
			time.Sleep(time.Second)
		}
		replace()
		open := o.begin(1)
		view := NewCharge(s.engine.KeptBytes())
		var limit uint64
		for i := range uint64(100) {
			if i == 8 {
				limit = 5 * s.engine.KeptBytes()
				s.mu.Lock()
				s.cfg.DiskLimit = limit
				s.mu.Unlock()
			}
			s.Begin(func() uint64 { return o.version })
			s.Renew(wire.Renewal{Reader: 2 + i, Version: o.version, BestEffort: bestEffort})
			replace()
			s.Renew(open)
			if s.Charge(&view, s.engine.KeptBytes()) {
				t.Fatalf("a view must end after %d s", i)
			}
		}
		s.want(allRows(), open.Version, readable)
		s.want(allRows(), o.version-55, wire.LossDiskLimit) // within its minute, but older than the last purge and the window
	})
}

func TestAReaderOfBestEffortCanGoOnForAMinute(t *testing.T) {
	withStore(t, 256<<10, func(s *testStore) {
		o := &overwriter{testStore: s}
		o.run(time.Second)
		r := o.firstPage(1)
		for _, r.BestEffort = range []bool{false, false, true} {
			o.run(time.Second)
			time.Sleep(wire.ReaderKeeps * 3 / 4)
			s.Renew(r)
		}
		time.Sleep(wire.ReaderKeeps * 3 / 4)
		s.want(allRows(), r.Version, readable)
		r.Reader, r.BestEffort = 2, false // another scan with the same version
		s.Renew(r)
		o.run(wire.ReaderKeeps / 2)
		s.want(allRows(), r.Version, wire.LossSilence)
	})
}
