package rowsort

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
)

// sortedRows returns rows with a common prefix, keys that are prefixes of others, and a few large values. A third expire at 10 or 20.
func sortedRows(n int) []backup.Row {
	var rows []backup.Row
	for i := range n {
		row := backup.Row{Key: fmt.Appendf(nil, "user/%d%s", i/3, strings.Repeat("\x00", i%3*5)), Value: fmt.Append(nil, "secret", i)}
		if i%3 == 0 {
			row.Expiry = uint64(10 + i%2*10)
		}
		if i%9000 == 1 {
			row.Value = bytes.Repeat(row.Value, 10_000)
		}
		rows = append(rows, row)
	}
	slices.SortFunc(rows, func(a, b backup.Row) int { return bytes.Compare(a.Key, b.Key) })
	return rows
}

// sortAll adds rows in an order of their own for each runBytes.
func sortAll(t *testing.T, rows []backup.Row, runBytes int, now uint64) (*Sorter, *pb.BulkPlan, error) {
	s := testutil.Result(New(t.Context(), t.TempDir(), runBytes))(t)
	t.Cleanup(s.Close)
	for _, i := range rand.New(rand.NewPCG(1, uint64(runBytes))).Perm(len(rows)) {
		testutil.Must(t, s.Add(i+1, rows[i].Key, rows[i].Value, rows[i].Expiry))
	}
	plan, err := s.Finish(now, func(float64) {})
	return s, plan, err
}

func readRange(t *testing.T, s *Sorter, start, end []byte) (rows []backup.Row) {
	var d backup.BlockDecoder
	testutil.Must(t, s.Rows(start, end, func(blocks []byte) error {
		for len(blocks) > 0 {
			blocks = testutil.Result(d.Load(blocks))(t)
			for row := testutil.Result(d.Next())(t); row != nil; row = testutil.Result(d.Next())(t) {
				rows = append(rows, backup.Row{Key: bytes.Clone(row.Key), Value: bytes.Clone(row.Value), Expiry: row.Expiry})
			}
		}
		return nil
	}))
	return rows
}

func equalRows(a, b backup.Row) bool {
	return bytes.Equal(a.Key, b.Key) && bytes.Equal(a.Value, b.Value) && a.Expiry == b.Expiry
}

func TestAnyRangeComesBackInOrder(t *testing.T) {
	all := sortedRows(30_000)
	live := slices.DeleteFunc(slices.Clone(all), func(r backup.Row) bool { return r.Expiry == 10 })
	for runBytes, levels := range map[int]int{RunBytes: 1, 1 << 20: 1, 100 << 10: 2, 30 << 10: 3} {
		s, plan, err := sortAll(t, all, runBytes, 15)
		testutil.Must(t, err)
		if len(s.levels) < levels || s.isTooWide(s.allRuns()) {
			t.Errorf("buffers of %d bytes leave %d runs in %d levels", runBytes, len(s.allRuns()), len(s.levels))
		}
		rest := live
		for i, part := range plan.Parts {
			if len(rest) < int(part.Rows) || bytes.Compare(rest[0].Key, part.StartKey) < 0 {
				t.Fatalf("buffers of %d bytes: part %d is %v", runBytes, i, part)
			}
			rest = rest[part.Rows:]
		}
		if got := readRange(t, s, plan.StartKey, plan.EndKey); len(rest) > 0 || !slices.EqualFunc(got, live, equalRows) {
			t.Errorf("buffers of %d bytes: got %d of %d rows, and the plan lacks %d", runBytes, len(got), len(live), len(rest))
		}
		for from := len(live) - 701; from >= 0; from -= 1999 {
			if got := readRange(t, s, live[from].Key, live[from+700].Key); !slices.EqualFunc(got, live[from:from+700], equalRows) {
				t.Errorf("buffers of %d bytes: got %d rows from %q on", runBytes, len(got), live[from].Key)
			}
		}
	}
}

func TestAPlanIsIdentifiedByItsRowsAlone(t *testing.T) {
	rows := sortedRows(1000)
	identity := func(runBytes int, now uint64) string {
		_, plan, err := sortAll(t, rows, runBytes, now)
		testutil.Must(t, err)
		return fmt.Sprintf("%q %q %x", plan.StartKey, plan.EndKey, plan.Checksum)
	}
	first := identity(1<<20, 0)
	if later := identity(8<<10, 99); later != first {
		t.Errorf("in another order and after rows have expired, %s became %s", first, later)
	}
	rows[500].Value[0]++
	if identity(1<<20, 0) == first {
		t.Error("another value leaves the checksum as it is")
	}
}

func TestALongStretchOfExpiredRowsIsNotSilent(t *testing.T) {
	rows := slices.DeleteFunc(sortedRows(3000), func(r backup.Row) bool { return r.Expiry == 0 })
	s, plan, err := sortAll(t, rows, 4<<10, 99)
	messages := 0
	testutil.Must(t, err, s.Rows(plan.StartKey, nil, func(blocks []byte) error {
		messages += min(len(blocks), 1) // a message without blocks would end the range
		return nil
	}))
	if got := readRange(t, s, plan.StartKey, nil); messages < 3 || len(got) > 0 {
		t.Errorf("%d messages have %d rows", messages, len(got))
	}
}

func TestARepeatedKeyIsNamedWithItsLines(t *testing.T) {
	rows := sortedRows(1000)
	for _, runBytes := range []int{4 << 10, 1 << 20} {
		_, _, err := sortAll(t, append(rows, rows[6]), runBytes, 0)
		if e, ok := errors.AsType[*RepeatedKeyError](err); !ok || e.First != 7 || e.Second != 1001 || !bytes.Equal(e.Key, rows[6].Key) {
			t.Errorf("buffers of %d bytes: %v", runBytes, err)
		}
	}
}

func TestAPlanEndsAtAValidKey(t *testing.T) {
	for key, end := range map[string]string{"a": "a\x00", "a" + strings.Repeat("\xff", base.MaxKeySize-1): "b", strings.Repeat("\xff", base.MaxKeySize): ""} {
		if _, plan, err := sortAll(t, []backup.Row{{Key: []byte(key)}}, 1<<20, 0); err != nil || string(plan.EndKey) != end {
			t.Errorf("after %.8q: %.8q, %v", key, plan.GetEndKey(), err)
		}
	}
	if _, plan, err := sortAll(t, nil, 1<<20, 0); plan != nil || err != nil {
		t.Errorf("without rows: %v, %v", plan, err)
	}
}

func TestTheFilesHaveNoNameAndNoClearText(t *testing.T) {
	s, plan, err := sortAll(t, sortedRows(100), 1<<20, 0)
	testutil.Must(t, err)
	file := s.levels[0].file
	stored := testutil.Result(io.ReadAll(file))(t)
	if names := testutil.Result(os.ReadDir(s.dir))(t); len(names) > 0 || len(stored) == 0 || bytes.Contains(stored, []byte("secret")) {
		t.Errorf("the directory has %v, and the file %.100q", names, stored)
	}
	testutil.Result(file.WriteAt([]byte{^stored[50]}, 50))(t)
	if err := s.Rows(plan.StartKey, nil, func([]byte) error { return nil }); !errors.As(err, new(FileError)) {
		t.Errorf("a damaged file gives %v", err)
	}
}
