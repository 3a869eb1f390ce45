package cluster

import (
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

// deletedMiddle is a meta shard whose pages end without a row at the deleted key "m". The other pages have their start as a row.
type deletedMiddle struct{ routedStore }

func (deletedMiddle) Descriptor(base.ShardID) (*base.Descriptor, bool) {
	return &base.Descriptor{}, true
}

func (deletedMiddle) Read(op *wire.Op, buf []byte) []byte {
	row := wire.Row{Key: op.Key, Version: 1}
	resp := wire.Response{Payload: row.Append(nil)}
	if op.Span().Contains([]byte("m")) {
		resp = wire.Response{Flags: wire.FlagMore | wire.FlagNext, Arg: 1, Payload: []byte("m")}
	}
	return resp.Append(buf)
}

func TestAScanOfTheLocalMetaReplicaContinuesAfterAPageWithoutRows(t *testing.T) {
	for reverse, want := range map[bool]string{false: "m\x00", true: "a"} {
		rows := testutil.Result(appliedMeta{store: deletedMiddle{}}.Scan(t.Context(), []byte("a"), []byte("z"), 1, reverse))(t)
		if len(rows) != 1 || string(rows[0].Key) != want {
			t.Errorf("reverse %t: %v, want the row %q", reverse, rows, want)
		}
	}
}
