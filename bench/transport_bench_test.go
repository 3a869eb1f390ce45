package bench

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/transport"
)

// passMessages is what one pass of a busy leader sends to one peer: an append of one entry for each group.
func passMessages(groups, writes int) []raftwire.RaftMessage {
	r := rand.New(rand.NewPCG(1, 1))
	msgs := make([]raftwire.RaftMessage, groups)
	for i := range msgs {
		msgs[i] = raftwire.RaftMessage{
			Shard: base.ShardID(10 + i), From: 1, To: 2, FromStore: 1, ToStore: 2,
			Msg: raftpb.Message{Type: raftpb.MsgApp, From: 1, To: 2, Term: engine.InitialTerm, LogTerm: engine.InitialTerm,
				Index: 99, Commit: 99, Entries: []raftpb.Entry{benchEntry(r, i, groups, writes, 100)}},
		}
	}
	return msgs
}

func messageBytes(msgs []raftwire.RaftMessage) (n int64) {
	for i := range msgs {
		for _, e := range msgs[i].Msg.Entries {
			n += int64(len(e.Data))
		}
	}
	return n
}

// BenchmarkTransportFrame encodes and decodes the frame of one pass.
func BenchmarkTransportFrame(b *testing.B) {
	for _, groups := range []int{1, 16, 128} {
		msgs := passMessages(groups, 8)
		frame, err := transport.AppendFrame(nil, msgs)
		if err != nil {
			b.Fatal(err)
		}
		b.Run(fmt.Sprintf("encode/groups=%d", groups), func(b *testing.B) {
			b.SetBytes(messageBytes(msgs))
			b.ReportAllocs()
			buf := make([]byte, 0, len(frame))
			for b.Loop() {
				if buf, err = transport.AppendFrame(buf[:0], msgs); err != nil {
					b.Fatal(err)
				}
			}
		})
		b.Run(fmt.Sprintf("decode/groups=%d", groups), func(b *testing.B) {
			b.SetBytes(messageBytes(msgs))
			b.ReportAllocs()
			var out []raftwire.RaftMessage
			for b.Loop() {
				if out, _, err = transport.DecodeFrame(frame, 1, 2, out[:0]); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
