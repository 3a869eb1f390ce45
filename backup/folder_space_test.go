package backup

import (
	"errors"
	"syscall"
	"testing"

	"github.com/shardd/shardd/internal/freespace"
)

func TestAFolderOnTheDiskOfTheStoreLeavesItsSpace(t *testing.T) {
	space := &freespace.Account{
		Measure:  func() (free, low, critical uint64) { return 5500, 4000, 2000 },
		Replaced: func() uint64 { return 0 },
	}
	dir, rows := t.TempDir(), (&Writer{ID: "id"}).newPath()
	for _, c := range []struct {
		store, name string
		bytes       int
		want        error
	}{
		{dir, rows, 1000, nil}, {dir, rows, 1001, syscall.ENOSPC}, {"/dev", rows, 1001, nil},
		{dir, "id/" + manifestName, 1001, syscall.ENOSPC}, {dir, "id/other", 1001, nil},
		{dir, "archive/1/data/0/1.changes", 1001, syscall.ENOSPC}, {dir, "archive/1/data/0/1.end", 1001, nil},
	} {
		err := Use("new/folder", Access{Dir: t.TempDir()}.Beside(c.store, space), func(s Storage) error {
			return s.Put(t.Context(), c.name, make([]byte, c.bytes))
		})
		if !errors.Is(err, c.want) || space.Reserved() > 0 {
			t.Errorf("%+v: %v; %d bytes stay reserved", c, err, space.Reserved())
		}
	}
}
