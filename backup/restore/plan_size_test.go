package restore

import (
	"fmt"
	"testing"

	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/test/testutil"
	planner "github.com/shardd/shardd/placement/plan"
)

// planOf plans the restore of equal shards with equal files into three empty nodes.
func planOf(t *testing.T, shards, files int, fileBytes int64) (pieces, ingestions int) {
	m := &backup.Manifest{Shards: make([]backup.Shard, shards)}
	key := func(i int) []byte { return fmt.Appendf(nil, "%06d", i) }
	for i := range shards * files {
		sh, span := &m.Shards[i/files], backup.Span{Start: key(i), End: key(i + 1)}
		sh.Span = backup.Span{Start: key(i / files * files), End: span.End}
		sh.Files = append(sh.Files, backup.File{Span: span, Data: backup.Object{Size: fileBytes}})
	}
	p := newPlan(m, nil, nil)
	testutil.Must(t, p.divide(t.Context(), nil, func(restored uint64) SplitRules {
		return func(key []byte) ([]byte, uint64) { return key, planner.GrownSplitBytes(restored) }
	}))
	for _, left := range p.pieces {
		for ; string(left.Start) < string(left.End); ingestions++ {
			span, _, err := p.firstIngestion(t.Context(), nil, left)
			testutil.Must(t, err)
			left.Start = span.End
		}
	}
	return len(p.pieces), ingestions
}

func TestTheNumberOfPiecesFollowsTheBytes(t *testing.T) {
	for _, c := range []struct {
		shards, files      int
		fileBytes          int64
		pieces, ingestions int
	}{
		{64, 1, 5 << 10, 64, 64},
		{8192, 1, 5 << 10, 32, 32},
		{8192, 1, 1 << 20, 2048, 2048},
		{1024, 64, 16 << 20, 1602, 4290}, // a terabyte; a fixed split size of 256 MiB would make 6,144 pieces
	} {
		if pieces, ingestions := planOf(t, c.shards, c.files, c.fileBytes); pieces != c.pieces || ingestions != c.ingestions {
			t.Errorf("%+v: got %d pieces and %d ingestions", c, pieces, ingestions)
		}
	}
}
