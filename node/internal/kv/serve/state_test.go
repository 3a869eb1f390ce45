package serve

import (
	"slices"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

func TestATokenKeepsItsKeepersAndUnraisedNodesApart(t *testing.T) {
	s := readState{nodes: []base.StoreID{1, 2, 3}}
	s.Version, s.Span, s.Unraised = 1, wire.UserSpan([]byte("a"), nil), []base.StoreID{2}
	got, err := decodeState(base.ClusterID{}, s.encode(base.ClusterID{}))
	if err != nil || !slices.Equal(got.nodes, s.nodes) || !slices.Equal(got.Unraised, s.Unraised) {
		t.Errorf("the keepers are %v, and %v are unraised: %v", got.nodes, got.Unraised, err)
	}
}
