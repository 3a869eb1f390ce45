package main

import "testing"

func TestVersionsAreChecked(t *testing.T) {
	for v, good := range map[string]bool{"1.2.3": true, "1.0.0-rc.1": true, "v1.2.3": false, "1.2": false, "../x": false, "": false} {
		if versions.MatchString(v) != good {
			t.Errorf("%q: good is %v", v, !good)
		}
	}
}
