package placement

import (
	"errors"
	"slices"
	"testing"
)

func TestARetirementEndsWithItsIncarnation(t *testing.T) {
	ctx, kv := t.Context(), newMemKV(sampleBootstrap(t).Contents()...)
	d := NewDirectory(kv)
	want := func(isRetired bool, after error) {
		t.Helper()
		current, retired, err := d.CurrentNodes(ctx)
		listed := slices.ContainsFunc(current, func(n Node) bool { return n.ID == 1 })
		if err = errors.Join(after, err); err != nil || listed == isRetired || slices.Contains(retired, 1) != isRetired {
			t.Errorf("current %v, retired %v, %v", current, retired, err)
		}
	}
	want(false, d.RegisterNode(ctx, Node{ID: 1, Incarnation: 5, Address: "a:1"}))
	want(true, d.Retire(ctx, 1, 5))
	if v, _, _ := kv.Get(ctx, []byte("\x03p\x00\x00\x00\x00\x00\x00\x00\x01")); string(v) != "\x01\x00\x00\x00\x00\x00\x00\x00\x05" {
		t.Errorf("the mark is %q", v)
	}
	want(false, d.RegisterNode(ctx, Node{ID: 1, Incarnation: 6, Address: "b:1"}))
	want(true, d.Retire(ctx, 1, 6))
	want(false, d.Unretire(ctx, 1))
}
