package placement

import (
	"bytes"
	"errors"
	"testing"
)

func TestANameIsARecordOfItsOwn(t *testing.T) {
	ctx, kv := t.Context(), newMemKV(sampleBootstrap(t).Contents()...)
	d, n := NewDirectory(kv), Node{ID: 1, Incarnation: 5, Address: "a:1"}
	if err := errors.Join(d.RegisterNode(ctx, n), d.SetNodeName(ctx, 1, 5, "db-1")); err != nil {
		t.Fatal(err)
	}
	if v, _, _ := kv.Get(ctx, NodeKey(1)); !bytes.Equal(v, n.Append(nil)) {
		t.Errorf("the node record has become %x", v)
	}
	if v, _, _ := kv.Get(ctx, []byte("\x03m\x00\x00\x00\x00\x00\x00\x00\x01")); string(v) != "\x01\x00\x04db-1" {
		t.Errorf("the name record is %q", v)
	}
	for _, step := range []struct {
		incarnation uint64
		name, then  string
		err         error
	}{{4, "older", "db-1", ErrStale}, {5, "N2", "db-1", ErrInvalid}, {5, "a b", "db-1", ErrInvalid}, {6, "db-2", "db-2", nil}, {7, "", "", nil}} {
		if err := d.SetNodeName(ctx, 1, step.incarnation, step.name); !errors.Is(err, step.err) {
			t.Errorf("%+v: %v", step, err)
		}
		if names, err := d.NodeNames(ctx); err != nil || names[1] != step.then {
			t.Errorf("%+v: names %v, %v", step, names, err)
		}
	}
	if err := d.SetNodeName(ctx, 99, 1, "db-9"); !errors.Is(err, ErrNotFound) {
		t.Errorf("name of an unknown node: %v", err)
	}
}
