package decoding

import (
	"bytes"
	"math"
	"runtime"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

func shapeOf(m proto.Message) *shape { return shapes{}.of(m.ProtoReflect().Descriptor()) }

func encode(t testing.TB, m proto.Message) []byte {
	b, err := proto.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func liveBytes() int64 {
	var stats runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

func TestTheEstimateCoversTheMemoryOfTheDecodedRequest(t *testing.T) {
	const n = 100_000
	modify := &pb.BatchStep{Step: &pb.BatchStep_Modify{Modify: &pb.ModifyStep{Operation: &pb.ModifyStep_Touch{}}}}
	for name, m := range map[string]proto.Message{
		"empty messages":  &pb.BatchRequest{Steps: slices.Repeat([]*pb.BatchStep{{}}, n)},
		"nested messages": &pb.CommitRequest{Steps: slices.Repeat([]*pb.BatchStep{modify}, n)},
		"empty keys":      &pb.MultiGetRequest{Keys: make([][]byte, n)},
		"numbers":         &pb.SimulateRequest{RemoveNodes: make([]uint64, 10*n)},
	} {
		b, decoded := encode(t, m), m.ProtoReflect().New().Interface()
		estimate, err := shapeOf(m).estimate(b, 1, math.MaxInt32)
		if err != nil {
			t.Fatal(err)
		}
		before := liveBytes()
		if err := proto.Unmarshal(b, decoded); err != nil {
			t.Fatal(err)
		}
		// The slack is for the rounding of allocations, and for whatever else the process allocates.
		if used := liveBytes() - before; estimate < used*9/10 || estimate > 3*used {
			t.Errorf("%s: the estimate is %d bytes, but the request takes %d", name, estimate, used)
		}
		runtime.KeepAlive(b)
		runtime.KeepAlive(m)
		runtime.KeepAlive(decoded)
	}
}

func TestOnlyRequestsWithRepeatedFieldsNeedALimit(t *testing.T) {
	for method, want := range map[string]bool{"Get": false, "Put": false, "Scan": false, "MultiGet": true, "Batch": true, "Commit": true} {
		if got := (shapes{}).ofRequest(Registered("/shardd.v1.KVService/"+method)) != nil; got != want {
			t.Errorf("%s needs a limit: %t, want %t", method, got, want)
		}
	}
	if (shapes{}).ofRequest(Registered(pb.AdminService_StartJob_FullMethodName)) == nil {
		t.Error("a list inside a nested message needs no limit")
	}
}

func TestDeepNestingAndGroupsAreRefused(t *testing.T) {
	value := structpb.NewNullValue()
	for depth := 1; depth < maxDepth+10; depth += 2 {
		estimate, err := shapeOf(value).estimate(encode(t, value), 1, math.MaxInt32)
		if err != nil || (estimate >= tooDeep) != (depth > maxDepth) {
			t.Fatalf("at depth %d, the estimate is %d, %v", depth, estimate, err)
		}
		value = structpb.NewListValue(&structpb.ListValue{Values: []*structpb.Value{value}})
	}
	groups := bytes.Repeat(protowire.AppendTag(nil, 9, protowire.StartGroupType), 1000)
	if _, err := shapeOf(&pb.BatchRequest{}).estimate(groups, 1, math.MaxInt32); err != errMalformed {
		t.Errorf("groups: %v", err)
	}
}

func TestTheEstimateOfJSONIgnoresTheTextOfStrings(t *testing.T) {
	for body, want := range map[string]int64{
		`{"a":"{,\"{,"}`:                    jsonObjectBytes,
		`{"a\\":[{},{}]}`:                   3*jsonObjectBytes + jsonCommaBytes,
		strings.Repeat(`{"a":`, maxDepth):   maxDepth * jsonObjectBytes,
		strings.Repeat(`{"a":`, maxDepth+1): tooDeep,
	} {
		if got := estimateJSON([]byte(body)); got != want {
			t.Errorf("%.40s: the estimate is %d, want %d", body, got, want)
		}
	}
}

// The decoder must find no steps that the estimate has overlooked.
func FuzzEstimate(f *testing.F) {
	f.Add(encode(f, &pb.BatchRequest{Steps: []*pb.BatchStep{{}, {Step: &pb.BatchStep_Put{Put: &pb.PutStep{Key: []byte("k")}}}}}))
	request, step := shapeOf(&pb.BatchRequest{}), shapeOf(&pb.BatchStep{})
	f.Fuzz(func(t *testing.T, b []byte) {
		var m pb.BatchRequest
		if estimate, err := request.estimate(b, 1, math.MaxInt32); err == nil && proto.Unmarshal(b, &m) == nil &&
			estimate < int64(len(m.Steps))*step.bytes {
			t.Errorf("the estimate of %d steps is %d bytes", len(m.Steps), estimate)
		}
	})
}
