package keyspace

import (
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/keyspace/internal/sequencer"
)

func TestARenewalOvertakesTheWritesThatWaitForAnotherNode(t *testing.T) {
	const renewal = 3
	l, out := &link{sent: map[uint64]*pendingCall{}}, &outbox{}
	for id, k := range []kind{
		pb.SequencerCall_KIND_TXN, pb.SequencerCall_KIND_FOLLOW, pb.SequencerCall_KIND_TXN, renewal: pb.SequencerCall_KIND_RENEW_AT_ONCE,
	} {
		l.queue.push(k, "", &pendingCall{call: &pb.SequencerCall{Id: uint64(id), Kind: k, Request: make([]byte, frameBytes)}})
		out.add(uint64(id), &sequencer.Request{Kind: k, Response: &pb.FollowResponse{Changes: make([]byte, frameBytes)}})
	}
	for _, want := range []uint64{renewal, 0, 1, 2} {
		if call, reply := l.nextFrame().Calls[0].Id, out.nextFrame().Replies[0].Id; call != want || reply != want {
			t.Errorf("the next frames have call %d and reply %d, want %d", call, reply, want)
		}
	}
}
