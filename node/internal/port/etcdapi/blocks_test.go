package etcdapi

import (
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/internal/budget"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/testutil"
	keyspacebudget "github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/spool"
)

func TestTheProbeNoticesAGRPCThatBypassesTheBlocks(t *testing.T) {
	for name, c := range map[string]struct {
		use  func(mem.Buffer) mem.BufferSlice
		want bool
	}{
		"whole":  {func(b mem.Buffer) mem.BufferSlice { return mem.BufferSlice{b} }, true},
		"sliced": {func(b mem.Buffer) mem.BufferSlice { return mem.BufferSlice{b.Slice(0, 9), b.Slice(9, b.Len())} }, true},
		"split": {func(b mem.Buffer) mem.BufferSlice {
			left, right := mem.SplitUnsafe(b, 9)
			return mem.BufferSlice{left, right}
		}, false},
		"read": {func(b mem.Buffer) mem.BufferSlice {
			data := make(mem.SliceBuffer, b.Len())
			mem.ReadUnsafe(data, b)
			return mem.BufferSlice{data}
		}, false},
	} {
		got := probeBlocks(func(source blockSource, size int64) mem.BufferSlice {
			blocks := lazyBlocks(source, size)
			return append(c.use(blocks[0]), blocks[1:]...)
		})
		if got != c.want {
			t.Errorf("a block that is %s arrives intact: %t, want %t", name, got, c.want)
		}
	}
}

func TestWithoutBlocksAFileIsSentFromMemoryOrRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		space := spool.Space{Account: keyspacebudget.New(32<<20, 0).NewAccount(), MaxMessageBytes: 1 << 20}
		want := &etcdpb.RangeResponse{Count: 7}
		for _, reserved := range []bool{true, false} {
			m, released := testutil.Result(space.NewFile(keyspacebudget.Reservation{}))(t).NewMessage(), false
			testutil.Must(t, m.Add(want))
			unread := budget.KeepUntilRead(budget.Reader{}, func() { released = true })
			sent, err := portCodec{}.Marshal(&spooledResponse{message: m, unread: unread, reserved: reserved})
			got := &etcdpb.RangeResponse{}
			testutil.Must(t, proto.Unmarshal(sent.Materialize(), got))
			sent.Free()
			if (err == nil) != reserved || proto.Equal(got, want) != reserved || !released {
				t.Errorf("with memory: %t, got %v, %v; released: %t", reserved, got, err, released)
			}
		}
	})
}
