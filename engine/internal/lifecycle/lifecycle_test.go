package lifecycle

import (
	"errors"
	"slices"
	"testing"

	"github.com/shardd/shardd/engine/internal/storeerr"
)

func TestOnlyTheFirstFailureCountsAndOpenReportsItsOwn(t *testing.T) {
	first := errors.New("first")
	for _, opened := range []bool{false, true} {
		var reported []error
		s := New(func(err error) { reported = append(reported, err) })
		var want []error
		if opened {
			s.MarkOpened()
			want = []error{first}
		}
		s.Fail(first)
		s.Fail(errors.New("second"))
		<-s.Failed()
		if err := s.StopErr(); !s.Stopped() || !errors.Is(err, first) || !errors.Is(err, storeerr.ErrStopped) {
			t.Errorf("stopped %t with %v", s.Stopped(), err)
		}
		if !slices.Equal(reported, want) {
			t.Errorf("opened %t: reported %v, want %v", opened, reported, want)
		}
	}
}

func TestIfOpenDoesNothingAfterMarkClosed(t *testing.T) {
	s, calls := New(nil), 0
	count := func() { calls++ }
	if !s.IfOpen(count) || !s.MarkClosed() || s.IfOpen(count) || s.MarkClosed() || calls != 1 {
		t.Errorf("%d calls, or a wrong result", calls)
	}
}
