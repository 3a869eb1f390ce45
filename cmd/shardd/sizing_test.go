package main

import (
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/config"
)

// fitted returns the settings of a machine with so many MiB, after the user has given some as NAME=VALUE.
func fitted(t *testing.T, mib int64, given ...string) []*config.Setting {
	t.Helper()
	table := config.Table(&config.Config{})
	for _, pair := range given {
		name, value, _ := strings.Cut(pair, "=")
		s := setting(table, name)
		if err := s.Value.Set(value); err != nil {
			t.Fatal(err)
		}
		s.From = config.FromFlag
	}
	fit(table, memory{mib << 20, "the machine"})
	return table
}

func valuesOf(table []*config.Setting, names ...string) string {
	var values []string
	for _, name := range names {
		values = append(values, setting(table, name).Value.String())
	}
	return strings.Join(values, " ")
}

func TestSizesFollowTheMachineFrom256MiBTo1TiB(t *testing.T) {
	for mib, want := range map[int64]string{
		256:       "32MiB 32MiB 8MiB 8MiB 16MiB 8MiB",
		1 << 10:   "128MiB 128MiB 32MiB 32MiB 32MiB 32MiB",
		2 << 10:   "256MiB 256MiB 32MiB 32MiB 32MiB 64MiB",
		8 << 10:   "256MiB 1GiB 32MiB 64MiB 32MiB 64MiB",
		32 << 10:  "256MiB 4GiB 32MiB 256MiB 32MiB 64MiB",
		128 << 10: "256MiB 16GiB 32MiB 1GiB 128MiB 256MiB",
		256 << 10: "256MiB 32GiB 32MiB 1GiB 256MiB 512MiB",
		1 << 20:   "256MiB 64GiB 32MiB 1GiB 256MiB 1GiB",
	} {
		table := fitted(t, mib)
		if got := valuesOf(table, "cache", "cache-max", "memtable", "memtable-max", "entry-cache", "row-cache"); got != want {
			t.Errorf("%d MiB: %s, want %s", mib, got, want)
		}
		s := nodeSettings(table)
		if most := s.MaxCacheBytes + 4*s.MaxMemTableBytes + s.EntryCacheBytes + s.RowCacheBytes; mib >= 8<<10 && most > mib<<20/5 {
			t.Errorf("%d MiB: a large store takes %d MiB, which is more than a fifth", mib, most>>20)
		}
	}
}

func TestASizeThatIsSetDoesNotGrowUnlessItsMaximumIsSetToo(t *testing.T) {
	for given, want := range map[string]string{
		"cache=1GiB":                          "1GiB 1GiB 32MiB 128MiB",
		"cache=64MiB":                         "64MiB 64MiB 32MiB 32MiB",
		"memtable=8MiB":                       "256MiB 32GiB 8MiB 8MiB",
		"cache=1GiB cache-max=2GiB":           "1GiB 2GiB 32MiB 256MiB",
		"cache-max=128MiB memtable-max=16MiB": "128MiB 128MiB 16MiB 16MiB",
		"memtable=64MiB memtable-max=16MiB":   "256MiB 32GiB 64MiB 64MiB",
	} {
		if got := valuesOf(fitted(t, 256<<10, strings.Fields(given)...), "cache", "cache-max", "memtable", "memtable-max"); got != want {
			t.Errorf("%s: %s, want %s", given, got, want)
		}
	}
}

func TestTheDumpExplainsEachDerivedValue(t *testing.T) {
	table := fitted(t, 256<<10, "memtable=64MiB", "workers=3")
	explainCPUs(table, 32)
	var dump strings.Builder
	if err := config.Dump(&dump, table); err != nil {
		t.Fatal(err)
	}
	for _, line := range []string{
		"cache-max: 32GiB # 1/8 of the 256GiB of the machine, at most 64GiB",
		"row-cache: 512MiB # 1/512 of the 256GiB of the machine, at most 1GiB",
		"memtable-max: 64MiB # no growth, because memtable is set",
		`max-compactions: "0" # means 16, because the number of usable CPUs is 32`,
		`workers: "3" # flag`,
	} {
		if !strings.Contains(dump.String(), "\n"+line+"\n") {
			t.Errorf("the dump lacks %q", line)
		}
	}
}

func TestTheMemTablesLeaveRoomInTheCache(t *testing.T) {
	for given, want := range map[string]string{
		"cache=64MiB":                    "96MiB 96MiB 32MiB 32MiB",
		"cache=96MiB":                    "96MiB 96MiB 32MiB 32MiB",
		"cache-max=64MiB":                "96MiB 96MiB 32MiB 32MiB",
		"memtable=128MiB":                "384MiB 384MiB 128MiB 128MiB",
		"cache=32MiB memtable=16MiB":     "48MiB 48MiB 16MiB 16MiB",
		"cache=128MiB memtable-max=1GiB": "128MiB 3GiB 32MiB 1GiB",
	} {
		table := fitted(t, 2<<10, strings.Fields(given)...)
		keepRoomForBlocks(table)
		if got := valuesOf(table, "cache", "cache-max", "memtable", "memtable-max"); got != want {
			t.Errorf("%s: %s, want %s", given, got, want)
		}
	}
}
