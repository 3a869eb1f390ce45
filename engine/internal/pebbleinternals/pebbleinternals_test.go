package pebbleinternals

import (
	"os"
	"runtime/debug"
	"strings"
	"testing"
)

func TestOnlyTheCheckedVersionOfPebbleIsTrusted(t *testing.T) {
	for name, c := range map[string]struct {
		pebble  debug.Module
		trusted bool
	}{
		"the same": {debug.Module{Path: module, Version: version}, true},
		"a newer":  {debug.Module{Path: module, Version: "v2.99.0"}, false},
		"a fork":   {debug.Module{Path: module, Version: version, Replace: &debug.Module{Path: "example.com/pebble", Version: version}}, false},
	} {
		if err := check(&debug.BuildInfo{Deps: []*debug.Module{{Path: "example.com/other"}, &c.pebble}}); (err == nil) != c.trusted {
			t.Errorf("%s: %v", name, err)
		}
	}
	if err := check(nil); err != nil {
		t.Errorf("without a list of modules: %v", err)
	}
}

func TestTheCheckedVersionIsThatOfTheModule(t *testing.T) {
	b, err := os.ReadFile("../../../go.mod")
	if err != nil || !strings.Contains(string(b), module+" "+version+"\n") {
		t.Errorf("go.mod lacks Pebble %s. Follow docs/design/storage.md#when-you-upgrade-pebble, and then change version: %v", version, err)
	}
}
