package keyspace

import (
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

// SetMaxLeases lowers the limit for the tests of package keyspace_test.
func (s *Service) SetMaxLeases(n int) { s.maxLeases = n }

// EnableUserShares sets Config.UserShares.
func (s *Service) EnableUserShares() { s.cfg.UserShares = true }

func TestAWriteJoinsTheNextGroupAlthoughAnotherCallerFloodsTheQueue(t *testing.T) {
	s, refused := &sequencer{}, map[string]int{}
	write := func(owner string) {
		s.enqueue(&request{kind: pb.SequencerCall_KIND_TXN, owner: owner, done: func(*request) { refused[owner]++ }})
	}
	for range maxQueue {
		write("blue")
	}
	write("red")
	if second := s.dequeue()[1].owner; second != "red" || refused["blue"] != maxQueue/4 {
		t.Errorf("the second write is of %s, and the refusals are %v", second, refused)
	}
}
