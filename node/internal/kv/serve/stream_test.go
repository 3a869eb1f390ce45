package serve

import (
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
)

func FuzzInboundNeverPassesWhatAClientMayNot(f *testing.F) {
	step := wire.Sub{Code: wire.OpPut, Key: base.UserKey([]byte("k")), Value: []byte("v")}
	put := wire.Op{Code: wire.OpPut, Req: 1, Shard: 2, Version: 1, Key: step.Key, Value: step.Value}
	scan := wire.Op{Code: wire.OpScan, Req: 2, Shard: 2, Version: 1, Key: step.Key, Value: base.UserEnd()}
	batch := wire.Op{Code: wire.OpBatch, Req: 3, Shard: 2, Version: 1, Key: step.Key, Value: step.Append(nil)}
	f.Add(put.Append(nil))
	f.Add(scan.Append(nil))
	f.Add(append(batch.Append(nil), batch.Append(nil)...))
	f.Fuzz(func(t *testing.T, frame []byte) {
		var in inbound
		in.parse(frame, rpc.ClassClient)
		for _, p := range in.ops {
			if p.refused != "" {
				continue
			}
			if err := p.op.Validate(); err != nil {
				t.Fatal(err)
			}
			if p.op.Key[0] != base.SpaceUser {
				t.Fatalf("key %x passed", p.op.Key)
			}
		}
	})
}
