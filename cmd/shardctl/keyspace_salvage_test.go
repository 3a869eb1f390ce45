package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/testcluster"
)

// A salvaged file has all rows of a node in key order: the catalog, the rows of keyspaces, and the user's own keys.
func TestAnImportOfSalvagedRowsBringsKeyspacesBack(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		u := newKeyspaceUser(t, 1)
		u.create("a").writeOddKeys()
		old := u.client("a").put("last", "1", 0)
		want, _ := u.client("a").state()
		u.run("put _etcd/backup/20261227/config mine", 0, "")
		u.run("put plain row", 0, "")
		own := u.run("export --skip-keyspaces", 0, "")
		if strings.Count(own, "\n") != 2 {
			t.Fatalf("an export of all keys has the rows\n%s", own)
		}
		catalog, rows := u.run("export _etcd/-/ --prefix", 0, ""), u.run("export _etcd/a/ --prefix", 0, "")
		file := func(text string) string {
			name := filepath.Join(t.TempDir(), "rows.jsonl")
			if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
			return name
		}
		whole := file(catalog + rows + own)
		u.run("import", 0, `(?s)imported 2 rows.*keyspace a exists and stays as it is`, whole)

		for _, args := range [][]string{{whole}, {whole, "--from-line", "2"}} {
			u.run("keyspace delete --yes a", 0, "")
			u.run("del _ --prefix", 0, "")
			u.run("import", 0, `keyspace a is active at revision`, args...)
			got, _ := u.client("a").state()
			requireSame(t, "the salvaged keyspace", got, want)
			u.client("a").requireCompacted(old)
			u.run("get _etcd/backup/20261227/config", 0, "mine")
			u.run("health", 0, "")
		}

		// An import that is resumed behind the rows of a keyspace still activates it.
		u.run("keyspace delete --yes a", 0, "")
		var filler strings.Builder
		for i := range 16 << 10 { // the rows before a bad line are stored in parts of this size
			fmt.Fprintf(&filler, `{"key": "row/%d", "value": ""}`+"\n", i)
		}
		u.run("import", cli.ExitUsage, "line", file(catalog+rows+filler.String()+"bad\n"))
		u.run("import", 0, "keyspace a is active", file(catalog+rows+own), "--from-line", fmt.Sprint(strings.Count(catalog+rows, "\n")+1))

		// The import does not end well while a keyspace is missing or damaged.
		u.run("keyspace delete --yes a", 0, "")
		u.run("import", cli.ExitFailed, "keyspace a is not active", file(catalog+own))
		_, damaged, _ := strings.Cut(rows, "\n")
		u.run("import", cli.ExitFailed, `(?s)keyspace a is not active.*--repair`, file(catalog+damaged))
		u.run("keyspace activate a --repair --yes", 0, "keyspace a is repaired and active")
	})
}
