// Package pebbleinternals has all that the engine takes from Pebble without a public interface. Each item says why it cannot go, and
// what happens without it.
//
// A program that embeds a node may select another version of Pebble, so Open calls Check and logs its result.
//
// # Upgrading Pebble
//
// Check each item against Pebble's source, and then change the version below. Also check what the rest of the engine assumes about
// Pebble's behaviour. The tests are in package engine.
//
//   - Package precheck has its own decoder for the manifest.
//   - The jobs that are held after damage have none of Pebble's locks
//     (TestACompactionOverADamagedTableNeitherSpinsNorFloodsTheLogNorHoldsUpTheOthers,
//     TestStatisticsOfADamagedTableAreNotLoadedInASpin).
//   - A damaged blob file raises no event, so the engine takes its name from the error text
//     (TestADamagedValueIsReportedWhoeverMeetsItAndItsFileIsRepaired).
//   - A depth limit of 0 makes a compaction copy its values. Pebble rejects it only when it opens.
//   - A compaction asks for its depth limit between its first event and its first file. It starts again after
//     ErrCancelledCompaction (TestACompactionCopiesItsValuesOnlyIfTheyFit).
//   - Pebble survives no failed write at the end of a blob file or in the manifest. The first waits for space, and the manifest is
//     allocated in advance.
//   - The write category tells the blob files of flushes, compactions and rewrites apart. A file of an unknown category is checked
//     as a rewrite.
//   - Pebble doubles each new memtable until one is flushed less than half full (TestTheCacheAndTheMemTableGrowWithTheStore).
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
