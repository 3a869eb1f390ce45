package members

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

func listOf(addrs map[uint64]string) map[uint64]*pb.Member {
	byID := map[uint64]*pb.Member{}
	for id, addr := range addrs {
		byID[id] = &pb.Member{Address: addr}
	}
	return byID
}

func TestAReceiverGetsOnlyTheChangesFromAnySender(t *testing.T) {
	addrs := map[uint64]string{1: "a", 2: "b", 3: "c", 4: "d"}
	var first, second, receiver List
	first.Set(listOf(addrs))
	second.Set(listOf(addrs))
	receiver.Apply(first.Since(receiver.Digest()))
	if c := second.Since(receiver.Digest()); len(c.Changed) != 0 {
		t.Errorf("an equal list sends %v", c)
	}
	addrs[2] = "moved"
	second.Set(listOf(addrs))
	delete(addrs, 3)
	second.Set(listOf(addrs))
	if c := second.Since(receiver.Digest()); c.Whole || len(c.Changed) != 1 || len(c.Gone) != 1 {
		t.Errorf("one move and one removal are sent as %v", c)
	}
}

func TestOneResponseCorrectsWhatLateResponsesHaveSpoilt(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	var sender, receiver List
	var late []*pb.MemberChanges
	addrs := map[uint64]string{}
	for round := range 2000 {
		for range random.IntN(8) {
			delete(addrs, random.Uint64N(20))
			addrs[random.Uint64N(20)] = fmt.Sprint(random.IntN(3))
			sender.Set(listOf(addrs))
		}
		late = append(late, sender.Since(receiver.Digest()))
		if round%2 == 0 {
			receiver.Apply(late[random.IntN(len(late))])
		}
		receiver.Apply(sender.Since(receiver.Digest()))
		if !maps.EqualFunc(receiver.All(), sender.All(), equal) || sender.changes > len(addrs) {
			t.Fatalf("round %d: the copy is %v, want %v; the sender keeps %d changes", round, receiver.All(), addrs, sender.changes)
		}
	}
}
