package main

import (
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/testcluster"
)

func TestTheLimitsOnRequestsAreSetAndImported(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		u := newKeyspaceUser(t, 1)
		for _, flag := range []string{"--max-txn-ops 4097", "--max-request-bytes 10485760", "--max-request-bytes 10"} {
			u.run("keyspace create a "+flag, cli.ExitUsage, "one batch of 4 MiB")
		}
		u.run("keyspace create a --max-txn-ops 0", cli.ExitUsage, "from 1 to 4096")
		u.run("keyspace create a --max-txn-ops 1024", 0, "requests of up to 1.5 MiB and 1,?024 operations")
		u.run("keyspace create a --max-txn-ops 1024", 0, "exists already")
		u.run("keyspace create a", cli.ExitConflict, "other limits")
		u.run("keyspace set a --max-request-bytes 3MiB", 0, "requests of up to 3.0 MiB and 1,?024 operations")
		u.run("keyspace show a -o json", 0, `"max_txn_ops": 1024,\s+"max_request_bytes": 3145728`)

		c, value := u.client("a"), strings.Repeat("v", 2<<20)
		c.put("big", value, 0)
		file := c.snapshot()
		u.run("import etcd --max-txn-ops 5", cli.ExitUsage, "needs --keyspace", file)
		u.run("import etcd --keyspace b --dry-run", 0, `(?s)warning: .*1 large key.*big.*--max-request-bytes 2049KiB`, file)
		u.run("import etcd --keyspace b", 0, "warning: ", file)
		code, _, warnings := u.site.execute(u.endpoints, "import", "etcd", file, "--keyspace", "c", "--max-request-bytes", "2049KiB")
		if code != 0 || strings.Contains(warnings, "warning") {
			t.Fatalf("with the limit that the warning names: exit code %d, %s", code, warnings)
		}
		u.client("c").put("big", value, 0)
	})
}
