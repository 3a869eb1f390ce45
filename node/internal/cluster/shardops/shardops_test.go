package shardops

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/shard"
)

func TestAnOrphanWithoutProofStays(t *testing.T) {
	o := shard.Orphan{Shard: 2, Replica: 3}
	d := &base.Descriptor{Shard: 2, NextReplicaID: 5, Replicas: []base.ReplicaDesc{{Replica: 4, Store: 1}}}
	if !provesRemoval(d, o) {
		t.Error("a newer descriptor without the replica is proof")
	}
	for name, change := range map[string]func(*base.Descriptor){
		"listed":        func(d *base.Descriptor) { d.Replicas[0].Replica = 3 },
		"older":         func(d *base.Descriptor) { d.NextReplicaID = 3 },
		"another shard": func(d *base.Descriptor) { d.Shard = 4 },
	} {
		c := d.Clone()
		change(c)
		if provesRemoval(c, o) {
			t.Errorf("%s: %s is taken for proof", name, c)
		}
	}
}

func TestAReplicaKeptAsideIsNotGivenUp(t *testing.T) {
	for _, tc := range []struct {
		st   *pb.ReplicaStatus
		want bool
	}{
		{nil, false},
		{&pb.ReplicaStatus{ReplicaId: 2}, false},
		{&pb.ReplicaStatus{ReplicaId: 3, Faulted: "its log has lost its end"}, false},
		{&pb.ReplicaStatus{ReplicaId: 2, Faulted: "in other words", KeptAside: true}, false},
		{&pb.ReplicaStatus{ReplicaId: 2, Faulted: "its log has lost its end"}, true},
	} {
		if got := isFaulted(tc.st, 2); got != tc.want {
			t.Errorf("%v: %t", tc.st, got)
		}
	}
}

func TestStoreErrorsSayWhetherARetryCanSucceed(t *testing.T) {
	for _, c := range []struct {
		err  error
		want codes.Code
	}{
		{nil, codes.OK},
		{&shard.BoundaryError{Retry: true}, codes.Aborted},
		{&shard.ChangeError{Retry: true}, codes.Aborted},
		{&shard.BoundaryError{}, codes.FailedPrecondition},
		{&shard.ChangeError{}, codes.FailedPrecondition},
		{shard.ErrAmbiguousBoundary, codes.Unknown},
		{shard.ErrAmbiguousChange, codes.Unknown},
		{shard.ErrStopping, codes.Unavailable},
	} {
		if got := status.Code(storeStatus(c.err)); got != c.want {
			t.Errorf("%#v has the code %s, want %s", c.err, got, c.want)
		}
	}
	if leader, err := redirect(storeStatus(&shard.NotLeaderError{Leader: 3})); err != nil || leader != 3 {
		t.Errorf("the leader hint is %d, %v", leader, err)
	}
}

func TestAnUnknownMembershipChangeIsRejected(t *testing.T) {
	for _, op := range []string{"", "replace"} {
		req := &pb.ChangeReplicasRequest{ShardId: 2, Changes: []*pb.ReplicaChange{{Op: op}}}
		if _, err := new(Server).ChangeReplicas(t.Context(), req); status.Code(err) != codes.InvalidArgument {
			t.Errorf("operation %q: %v", op, err)
		}
	}
}

func TestAComparisonNamesTheMinorityAndTheKeyRange(t *testing.T) {
	member := func(id int, secondSum uint64) *verifiedReplica {
		return &verifiedReplica{
			replica: base.ReplicaDesc{Replica: base.ReplicaID(id), Store: base.StoreID(id)},
			resp: &pb.ChecksumResponse{Rows: 2, Spans: []*pb.SpanSum{
				{Rows: 1, Sum: 1, Last: base.UserKey([]byte("f"))}, {Rows: 1, Sum: secondSum, Last: base.UserKey([]byte("m"))},
			}},
		}
	}
	v := &verification{shard: 2, index: 9, desc: &base.Descriptor{Start: base.UserStart(), End: base.UserEnd()}}
	v.members = []*verifiedReplica{member(1, 7), member(2, 7), member(3, 7)}
	if got := v.compare(); len(got) > 0 {
		t.Errorf("equal replicas: %q", got)
	}
	v.members[0] = member(1, 8)
	got := v.compare()
	if len(got) != 1 || !strings.Contains(got[0], "on n1 differs from") || !strings.Contains(got[0], `"f" to "m"`) {
		t.Errorf("n1 differs in the second span: %q", got)
	}
}

func TestAComparisonNeedsTwoReplicasThatAreStillMembers(t *testing.T) {
	voters := func(ids ...int) *base.Descriptor {
		d := &base.Descriptor{}
		for _, id := range ids {
			d.Replicas = append(d.Replicas, base.ReplicaDesc{Replica: base.ReplicaID(id), Store: base.StoreID(id), Role: base.RoleVoter})
		}
		return d
	}
	for now, complete := range map[*base.Descriptor]bool{voters(1, 2, 4): true, voters(1): true, voters(1, 4, 5): false, voters(4, 5, 6): false} {
		v := &verification{}
		for _, r := range voters(1, 2, 3).Replicas {
			v.members = append(v.members, &verifiedReplica{replica: r})
		}
		v.dropDeparted(now)
		if err := v.incomplete(); (err == nil) != complete {
			t.Errorf("the replicas are now %v: %v", now.Replicas, err)
		}
	}
}
