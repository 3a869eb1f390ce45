package shard

import (
	"bytes"
	"fmt"
	"testing"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// A page over deleted rows ends when its work is done, with the key to go on from.
func TestAPageOverDeletedRowsIsBoundedInItsWork(t *testing.T) {
	c := newCluster(t, 1, func(cfg *Config) { cfg.ScanWork = engine.Work{Keys: 10} })
	c.create(desc(7, "", "", 1))
	for i := range 60 {
		c.put(7, fmt.Sprintf("q%02d", i), "v")
	}
	n, done := c.leader(7), newResponses(t)
	for i := range 50 {
		c.write(n, op(wire.OpDelete, 7, fmt.Sprintf("q%02d", i), ""), done, 0)
	}
	c.settle()
	scan := op(wire.OpScan, 7, "p", string(base.UserKey([]byte("r"))))
	var row wire.Row
	rows, empty := 0, 0
	for more := true; more; {
		var resp wire.Response
		if _, err := wire.DecodeResponse(n.store.Read(&scan, nil), &resp); err != nil {
			t.Fatal(err)
		}
		found, next := resp.Page()
		if len(found) == 0 {
			empty++
		}
		for len(found) > 0 {
			rest, err := wire.DecodeRow(found, &row)
			if err != nil || string(row.Key[1:]) != fmt.Sprint("q", 50+rows) {
				t.Fatalf("row %d is %q: %v", rows, row.Key, err)
			}
			found, rows = rest, rows+1
		}
		if more = resp.Flags&wire.FlagMore != 0; more {
			if bytes.Compare(next, scan.Key) < 0 {
				t.Fatalf("page from %q ended at %q", scan.Key, next)
			}
			scan.Key = append(bytes.Clone(next), 0)
		}
	}
	if rows != 10 || empty < 3 {
		t.Errorf("%d rows with %d pages before the first, want 10 with some", rows, empty)
	}
}

func TestACappedPageHasNoRowThatExceedsItsSize(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.create(desc(7, "", "", 1))
	c.put(7, "q", string(make([]byte, 1000)))
	for capped, wantsRow := range map[bool]bool{false: true, true: false} {
		sent := op(wire.OpScan, 7, "q", string(base.UserKey([]byte("r"))))
		sent.Arg, sent.Capped = wire.ScanArg(0, 500), capped
		var scan wire.Op
		if _, _, err := wire.DecodeOp(sent.AppendScanTag(sent.Append(nil), 0), &scan); err != nil {
			t.Fatal(err)
		}
		scan.TakeScanTag()
		var resp wire.Response
		_, err := wire.DecodeResponse(c.leader(7).store.Read(&scan, nil), &resp)
		if err != nil || resp.Code != wire.OK || (len(resp.Payload) > 0) != wantsRow || (resp.Flags&wire.FlagMore != 0) == wantsRow {
			t.Errorf("capped %t: %s with %d bytes and the flags %d, %v", capped, resp.Code, len(resp.Payload), resp.Flags, err)
		}
	}
}
