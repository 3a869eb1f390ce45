package spool

import (
	"bytes"
	"errors"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/budget"
)

func TestAMessageIsReadAsItWasBuiltUnlessItsFileIsDamaged(t *testing.T) {
	disk, memory := &memoryFile{room: 1 << 20}, budget.New(32<<20, 0)
	space := Space{Create: func() (ScratchFile, error) { return disk, nil }, Account: memory.NewAccount(), MaxMessageBytes: 1 << 20}
	file, err := space.NewFile(budget.Reservation{})
	if err != nil {
		t.Fatal(err)
	}
	inner, outer, want := file.NewMessage(), file.NewMessage(), &etcdpb.RangeResponse{}
	for i := range 5 {
		kv := &etcdpb.KeyValue{Value: bytes.Repeat([]byte{byte(i)}, 100_000)}
		want.Kvs = append(want.Kvs, kv)
		err = errors.Join(err, inner.Add(&etcdpb.RangeResponse{Kvs: []*etcdpb.KeyValue{kv}}))
	}
	var got etcdpb.ResponseOp
	if err = errors.Join(err, outer.Nest(1, inner), outer.Decode(&got)); err != nil || !proto.Equal(got.GetResponseRange(), want) {
		t.Errorf("got %d keys, %v", len(got.GetResponseRange().GetKvs()), err)
	}
	disk.data[BlockBytes+10]++
	if err := outer.Decode(&got); err == nil || !strings.Contains(err.Error(), "damaged") {
		t.Errorf("a damaged file: %v", err)
	}
	outer.Close()
	if !disk.closed || memory.Reserved() != 0 {
		t.Errorf("the file is closed: %t, and %d bytes are reserved", disk.closed, memory.Reserved())
	}
}
