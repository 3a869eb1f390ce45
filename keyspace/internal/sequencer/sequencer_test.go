package sequencer

import (
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

func TestAWriteJoinsTheNextGroupAlthoughAnotherCallerFloodsTheQueue(t *testing.T) {
	s, refused := &sequencer{}, map[string]int{}
	write := func(owner string) {
		s.enqueue(&Request{Kind: pb.SequencerCall_KIND_TXN, Owner: owner, Done: func(*Request) { refused[owner]++ }})
	}
	for range maxQueue {
		write("blue")
	}
	write("red")
	if second := s.dequeue()[1].Owner; second != "red" || refused["blue"] != maxQueue/4 {
		t.Errorf("the second write is of %s, and the refusals are %v", second, refused)
	}
}
