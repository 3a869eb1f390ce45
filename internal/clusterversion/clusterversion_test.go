package clusterversion

import "testing"

func TestAGateOnlyRises(t *testing.T) {
	g := NewGate(V1)
	if g.Allows(V2) || !g.Allows(V1) {
		t.Errorf("a gate at 1 allows 2: %t, 1: %t", g.Allows(V2), g.Allows(V1))
	}
	if !g.Raise(V2) || !g.Allows(V2) {
		t.Error("it has not risen")
	}
	if g.Raise(V1) || g.Active() != V2 {
		t.Errorf("it sank to %s", g.Active())
	}
	if g = nil; g.Active() != Latest {
		t.Errorf("no gate allows %s, want all", g.Active())
	}
}

func TestARangeSaysWhatToDoAboutAClusterOutsideIt(t *testing.T) {
	for _, c := range []struct {
		r       Range
		cluster Version
		want    string
	}{
		{Range{}, V1, ""},
		{Range{V1, V2}, V1, ""},
		{Range{V1, V2}, V2, ""},
		{Range{}, V2, "n3 supports cluster version 1, but the cluster is at 2: upgrade that node to a newer release"},
		{Range{2, 3}, 1, "n3 supports cluster version 2 to 3, but the cluster is at 1: stop all nodes, and then start them all " +
			"with the newer release"},
	} {
		got := ""
		if err := c.r.Check("n3", c.cluster); err != nil {
			got = err.Error()
		}
		if got != c.want {
			t.Errorf("%+v at %s: %q, want %q", c.r, c.cluster, got, c.want)
		}
	}
}
