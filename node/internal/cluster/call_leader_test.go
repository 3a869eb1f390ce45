package cluster

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/rpcserver"
	"github.com/shardd/shardd/internal/test/memnet"
)

func TestTheLeaderIsFoundByHints(t *testing.T) {
	old, moved := descOn(2, 1, 2, 3), descOn(2, 4, 5, 6)
	moved.Epoch.ConfVer = old.Epoch.ConfVer + 3
	gone := status.Error(codes.Unavailable, "down")
	for _, tc := range []struct {
		name  string
		first base.StoreID
		says  map[base.StoreID]error // who is not in it leads
		want  []base.StoreID         // who is asked, in turn
	}{
		{"the first leads", 2, nil, []base.StoreID{2}},
		{"a hint is followed", 1, map[base.StoreID]error{1: &NotLeaderError{3}}, []base.StoreID{1, 3}},
		{"nobody is known", 0, map[base.StoreID]error{1: &NotLeaderError{}, 2: gone}, []base.StoreID{1, 2, 3}},
		{"it leads in its own eyes only", 1, map[base.StoreID]error{1: &NotLeaderError{1}}, []base.StoreID{1, 1, 2}},
		{"all have moved", 0, map[base.StoreID]error{1: gone, 2: gone, 3: gone}, []base.StoreID{1, 2, 3, 4}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			var asked []base.StoreID
			err := followLeader(t.Context(), old, tc.first, func() (*base.Descriptor, error) { return moved, nil },
				func(at base.StoreID) error {
					asked = append(asked, at)
					return tc.says[at]
				})
			if err != nil || !slices.Equal(asked, tc.want) {
				t.Errorf("asked %v: %v, want %v", asked, err, tc.want)
			}
		})
	}
}

func TestARefusalByTheLeaderIsNotRepeated(t *testing.T) {
	refusal, asked := status.Error(codes.FailedPrecondition, "no"), 0
	err := followLeader(t.Context(), descOn(2, 1, 2), 1, nil, func(base.StoreID) error { asked++; return refusal })
	if err != refusal || asked != 1 {
		t.Errorf("%v after %d calls, want the refusal after one", err, asked)
	}
}

func TestTheSearchForALeaderEndsWithItsContext(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	err := followLeader(ctx, descOn(2, 1, 2), 1, nil, func(base.StoreID) error { cancel(); return &NotLeaderError{2} })
	if status.Code(err) != codes.Unavailable {
		t.Errorf("%v, want Unavailable", err)
	}
}

// breaker takes calls and ends the connection without a response, or refuses them.
type breaker struct {
	pb.UnimplementedAdminServiceServer
	taken  atomic.Int64
	refuse error
	stop   func()
}

func (b *breaker) StartJob(ctx context.Context, _ *pb.StartJobRequest) (*pb.StartJobResponse, error) {
	b.taken.Add(1)
	if b.refuse != nil {
		return nil, b.refuse
	}
	go b.stop()
	<-ctx.Done()
	return nil, ctx.Err()
}

func TestAStartOfAJobThatMayHaveArrivedIsNotRepeated(t *testing.T) {
	synctest.Test(t, testAStartOfAJobThatMayHaveArrivedIsNotRepeated)
}

func testAStartOfAJobThatMayHaveArrivedIsNotRepeated(t *testing.T) {
	network := memnet.New(1)
	lis, err := network.NewHost("breaker").Listen("127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s, b := grpc.NewServer(rpcserver.Options()...), &breaker{}
	b.stop = s.Stop
	pb.RegisterAdminServiceServer(s, b)
	served := make(chan error, 1)
	go func() { served <- s.Serve(lis) }()
	dial := grpc.WithContextDialer(network.NewHost("caller").Dial)
	cc, err := grpc.NewClient("passthrough:///"+lis.Addr().String(), append(rpc.DialOptions(), dial)...)
	if err != nil {
		t.Fatal(err)
	}
	defer cc.Close()
	start, plan := &pb.StartJobRequest{}, &pb.StartJobRequest{DryRun: true}
	call := func() (peer.Peer, error) {
		var at peer.Peer
		_, err := pb.NewAdminServiceClient(cc).StartJob(t.Context(), start, grpc.Peer(&at))
		if status.Code(err) != codes.Unavailable {
			t.Fatalf("%v, want Unavailable", err)
		}
		return at, err
	}
	b.refuse = rpc.WithOutcome(codes.Unavailable, rpc.NotDone, "elsewhere")
	if at, err := call(); unlessRepeatable(start, "n2", &at, err) != nil {
		t.Errorf("refused with %v: not repeated", err)
	}
	b.refuse = nil
	at, err := call()
	if end := unlessRepeatable(start, "n2", &at, err); status.Code(end) != codes.Unknown || rpc.OutcomeIn(end) != rpc.OutcomeUnknown {
		t.Errorf("broke off with %v: %v, want that it may have begun", err, end)
	}
	if end := unlessRepeatable(plan, "n2", &at, err); end != nil {
		t.Errorf("a plan that broke off is not repeated: %v", end)
	}
	if err := <-served; err != nil {
		t.Error(err)
	}
	if at, err := call(); unlessRepeatable(start, "n2", &at, err) != nil { // nobody listens
		t.Errorf("could not be sent (%v): not repeated", err)
	}
	if b.taken.Load() != 2 {
		t.Errorf("%d calls arrived, want 2", b.taken.Load())
	}
}

// descOn returns a descriptor with a voter on each of the stores.
func descOn(id base.ShardID, stores ...base.StoreID) *base.Descriptor {
	d := &base.Descriptor{Shard: id}
	for i, s := range stores {
		d.Replicas = append(d.Replicas, base.ReplicaDesc{Replica: base.ReplicaID(1 + i), Store: s, Role: base.RoleVoter})
	}
	return d
}
