package serve

import (
	"reflect"
	"testing"

	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// silentAt returns a state of all keys whose silent shards have these starts and ends.
func silentAt(bounds ...string) *router.State {
	s := &router.State{Span: wire.UserSpan(nil, nil)}
	for i := 0; i < len(bounds); i += 2 {
		s.Silent = append(s.Silent, wire.UserSpan([]byte(bounds[i]), []byte(bounds[i+1])))
	}
	return s
}

func TestANodeThatDoesNotKnowTheSilentShardsRefusesTheirHull(t *testing.T) {
	var issuer, other silences
	state := silentAt("k1", "k2", "k5", "k6")
	s := issuer.add(t.Context(), state)
	other.add(t.Context(), silentAt("k1", "k3", "k4", "k6"))
	if exact, wide := issuer.find(s), other.find(s); !reflect.DeepEqual(exact, state.Silent) || !wide.Covers(state.Silent.Hull()) {
		t.Errorf("the issuer refuses %q, and another node %q", exact, wide)
	}
}

func TestTheChecksumOfSilentShardsDependsOnNoKeyOutsideTheGrants(t *testing.T) {
	const yaml = "principals: [{name: ops, grants: [{admin: true}]}, {name: shop, grants: [{on: {prefix: m}, may: read}]}]"
	ctx := WithRights(t.Context(), testutil.Result(access.Parse("f", []byte(yaml)))(t).Compile().Of("shop"))
	var known silences
	first := known.add(ctx, silentAt("a", "b", "m1", "m2", "x", "y"))
	second := known.add(ctx, silentAt("c", "d", "m1", "m2", "u", "v"))
	if !reflect.DeepEqual(first, second) {
		t.Errorf("the tokens have %v and %v", first, second)
	}
	for key, want := range map[string]bool{"a": true, "m1": true, "m3": false, "x": true} {
		if refused := known.find(first).Contains(wire.UserSpan([]byte(key), nil).Start); refused != want {
			t.Errorf("%s is refused: %t", key, refused)
		}
	}
}
