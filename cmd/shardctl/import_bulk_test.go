package main

import (
	"bytes"
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestABulkImportIsForAdminsAndNamesWhatIsWrong(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s, _ := newSiteIn(t, 1, "east", "")
		s.apply("- {name: shop, grants: [{on: {prefix: shop/}, may: [read, write]}]}\n")
		const rows = "key,value,shardd_expires\nshop/9,b,2100-01-01T00:00:00Z\nshop/1,a,\nshop/5,old,1999-01-01T00:00:00Z\n"
		bulk := func(text string) string { return "import --bulk " + s.file("rows.csv", text) }
		s.run("shop", cli.ExitDenied, "admin", bulk(rows))
		s.run("ops", cli.ExitUsage, "leave out --overwrite", bulk(rows)+" --overwrite")
		s.run("ops", cli.ExitUsage, `lines 3 and 5 have the same key "shop/1".*Nothing was imported`, bulk(rows+"shop/1,c,\n"))
		s.run("shop", cli.ExitUsage, "lines 3 and 5", bulk(rows+"shop/1,c,\n")+" --dry-run")
		s.run("ops", cli.ExitUsage, "line 5: the row has no key", bulk(rows+",c,\n"))
		s.run("ops", cli.ExitUsage, "line 5: .*keyspaces", bulk(rows+"_etcd/a,c,\n"))
		s.run("ops", 0, "has no rows", bulk("key,value\n"))
		s.run("ops", 0, "checked 2 rows", bulk(rows)+" --dry-run")
		s.run("shop", 0, "^exported 0 rows", "export shop/ --prefix")

		s.run("ops", 0, "imported 2 rows.*rows that expire: 1\n.*expired already: 1\n", bulk(rows))
		s.run("shop", 0, "^key[^\n]*\nshop/1,a,,,\nshop/9,b,,,2100-01-01T00:00:00Z\nexported", "export shop/ --prefix --format csv")
		s.run("ops", cli.ExitConflict, `not empty: it has the key "shop/1".*without --bulk[^\n]*\n$`, bulk(rows))

		audited := regexp.MustCompile(`"BulkImport"[^\n]*"rows":2`)
		testutil.Poll{Limit: time.Minute, Every: time.Second}.Succeeds(t, func() error {
			if log, _ := os.ReadFile(filepath.Join(s.dir, "n1.log")); !audited.Match(log) {
				return errors.New("the audit log is " + string(log))
			}
			return nil
		})
	})
}

// interruptedConn interrupts a command instead of sending the word INTERRUPT.
type interruptedConn struct {
	net.Conn
	interrupt func()
}

func (c interruptedConn) Write(b []byte) (int, error) {
	if bytes.Contains(b, []byte("INTERRUPT")) {
		c.interrupt()
		return 0, net.ErrClosed
	}
	return c.Conn.Write(b)
}

func TestAnInterruptedBulkImportIsShownUntilItIsAbandoned(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		u := backupUser{t, s, s.startNodes(1)[0]}
		u.run("init", 0, "")
		ctx, interrupt := context.WithCancel(t.Context())
		defer interrupt()
		dial := func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := s.Dial(ctx, addr)
			return interruptedConn{conn, interrupt}, err
		}
		vars := map[string]string{"SHARDCTL_ENDPOINTS": u.endpoints, "SHARDCTL_CONFIG": os.DevNull}
		root, errOut := newRoot(func(name string) string { return vars[name] }, networkOf(dial)), new(locked)
		cli.Execute(ctx, root, []string{"import", "-", "--bulk"}, strings.NewReader(`{"key":"k","value":"INTERRUPT"}`), new(locked), errOut)
		if !strings.Contains(errOut.b.String(), "again with the same rows") {
			t.Errorf("the command has printed %s", &errOut.b)
		}
		time.Sleep(time.Second)

		u.run("get k", cli.ExitUsage, "bulk import or restore of these keys is not finished")
		u.run("backup status", 0, "(?s)bulk import [0-9a-f]{8}: stopped.*with the same rows.*backup abandon")
		u.run("backup abandon --yes", 0, "abandoned the bulk import into .*, and deleted its rows")
		u.run("get k", cli.ExitNotFound, "")
	})
}
