package shard

import (
	"bytes"
	"fmt"
	"testing"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// A page over deleted rows ends when its work is done: with the key to go on from after ReadPage, and with a row after Read.
func TestAPageOverDeletedRowsIsBoundedInItsWork(t *testing.T) {
	c := newCluster(t, 1, func(cfg *Config) { cfg.ScanWork = engine.Work{Keys: 10} })
	c.create(desc(7, "", "", 1))
	for i := range 60 {
		c.put(7, fmt.Sprintf("q%02d", i), "v")
	}
	n, done := c.leader(7), newAnswers(t)
	for i := range 50 {
		c.write(n, op(wire.OpDelete, 7, fmt.Sprintf("q%02d", i), ""), done, 0)
	}
	c.settle()
	scan := op(wire.OpScan, 7, "q", string(base.UserKey([]byte("r"))))
	read := func(method func(*wire.Op, []byte) []byte) (a wire.Answer) {
		t.Helper()
		if _, err := wire.DecodeAnswer(method(&scan, nil), &a); err != nil {
			t.Fatal(err)
		}
		return a
	}
	var row wire.Row
	a := read(n.store.Read)
	if _, err := wire.DecodeRow(a.Payload, &row); err != nil || string(row.Key[1:]) != "q50" || a.Flags&wire.FlagNext != 0 {
		t.Errorf("a whole page: %q, flags %d, %v", row.Key, a.Flags, err)
	}
	scan.Key = base.UserKey([]byte("p"))
	rows, empty := 0, 0
	for more := true; more; {
		a = read(n.store.ReadPage)
		found, next := a.Page()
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
		if more = a.Flags&wire.FlagMore != 0; more {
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
		var a wire.Answer
		_, err := wire.DecodeAnswer(c.leader(7).store.ReadPage(&scan, nil), &a)
		if err != nil || a.Code != wire.OK || (len(a.Payload) > 0) != wantsRow || (a.Flags&wire.FlagMore != 0) == wantsRow {
			t.Errorf("capped %t: %s with %d bytes and the flags %d, %v", capped, a.Code, len(a.Payload), a.Flags, err)
		}
	}
}
