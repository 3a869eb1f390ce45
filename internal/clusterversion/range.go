package clusterversion

import "fmt"

// Range is what a binary speaks. The zero Range is that of the first release, which does not say.
type Range struct{ Least, Greatest Version }

// Own is the range of this binary.
var Own = Range{Oldest, Latest}

func (r Range) known() Range { return Range{max(r.Least, V1), max(r.Greatest, V1)} }

// Speaks reports whether v is in the range.
func (r Range) Speaks(v Version) bool {
	r = r.known()
	return r.Least <= v && v <= r.Greatest
}

// String is "2", or "1 to 2".
func (r Range) String() string {
	if r = r.known(); r.Least == r.Greatest {
		return r.Least.String()
	}
	return fmt.Sprintf("%s to %s", r.Least, r.Greatest)
}

// Check says what to do if who does not speak the version that a cluster has reached.
func (r Range) Check(who string, cluster Version) error {
	if r.Speaks(cluster) {
		return nil
	}
	do := "upgrade that node to a newer release"
	if r.known().Least > cluster {
		do = "first upgrade all nodes to the intermediate release"
	}
	return fmt.Errorf("%s supports cluster version %s, but the cluster is at %s: %s", who, r, cluster, do)
}
