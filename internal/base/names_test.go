package base

import (
	"strings"
	"testing"
)

func TestANameHasAtMost63Characters(t *testing.T) {
	for kind, check := range map[string]func(string) error{"node": CheckNodeName, "keyspace": CheckKeyspaceName} {
		for length, isValid := range map[int]bool{0: false, 1: true, 63: true, 64: false} {
			if err := check(strings.Repeat("a", length)); (err == nil) != isValid {
				t.Errorf("a %s name of %d characters: %v", kind, length, err)
			}
		}
	}
}
