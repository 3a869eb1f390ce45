// Package pebbleinternals has all that the engine takes from Pebble without a public interface. Each item says why it cannot go, and
// what happens without it.
//
// A program that embeds a node may select another version of Pebble, so Open calls Check and logs its result.
package pebbleinternals

import (
	"errors"
	"fmt"
	"runtime/debug"
	"sync"

	"github.com/cockroachdb/pebble/v2"
)

// The version against whose source this package was checked.
const module, version = "github.com/cockroachdb/pebble/v2", "v2.1.7"

// Check returns why Pebble's private fields are not used, or nil. A field can keep its name and type while its locking changes, so
// any other version fails too.
func Check() error { return checked() }

var checked = sync.OnceValue(func() error {
	info, _ := debug.ReadBuildInfo()
	return check(info)
})

// check takes nil if the binary does not list its modules. It then goes by the fields alone.
func check(info *debug.BuildInfo) error {
	if info != nil {
		for _, m := range info.Deps {
			if m.Path != module {
				continue
			}
			if m.Replace != nil {
				m = m.Replace
			}
			if m.Path != module || m.Version != version {
				return fmt.Errorf("this program has %s %s instead of %s %s", m.Path, m.Version, module, version)
			}
		}
	}
	if _, ok := fieldsOf(new(pebble.DB)); !ok {
		return errors.New("the private fields of Pebble have changed")
	}
	return nil
}
