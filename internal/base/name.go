package base

import (
	"fmt"
	"regexp"
)

var (
	nodeName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$`)
	likeID   = regexp.MustCompile(`^(?i)[nsjt]?[0-9]+$`)
)

// CheckNodeName returns why a text cannot be the name of a node, or nil. Commands take a name wherever they take an id, so
// a node that was named n2 and is given the id n3 would have another node drained in its place.
func CheckNodeName(name string) error {
	switch {
	case !nodeName.MatchString(name):
		return fmt.Errorf("%.70q is not a valid name: use up to 63 characters from a-z, A-Z, 0-9, '.', '-' and '_', starting "+
			"with a letter or digit (such as db-1)", name)
	case likeID.MatchString(name):
		return fmt.Errorf("%q looks like an id, and only the cluster assigns ids: choose a name such as db-1", name)
	}
	return nil
}
