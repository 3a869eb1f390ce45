package restore

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"testing"

	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/placement"
)

func TestPiecesFollowTheSizeOfShardsAndTheGroupsOfKeys(t *testing.T) {
	m := &backup.Manifest{Shards: make([]backup.Shard, 1)}
	bounds := []string{"", "a/1", "a/2", "a/3", "a/4", "b/1", "c/1", ""}
	for i, end := range bounds[1:] {
		m.Shards[0].Files = append(m.Shards[0].Files,
			backup.File{Span: backup.Span{Start: []byte(bounds[i]), End: []byte(end)}, Data: backup.Object{Size: 30}})
	}
	for want, rules := range map[string]SplitRules{
		"x:2 xa/2:2 xa/4:2 xc/1:1 ": func(key []byte) ([]byte, uint64) { return key, 100 },
		"x:1 xa/:5 xb/:3 ":          func(key []byte) ([]byte, uint64) { return bytes.TrimRight(key, "1234"), 100 },
	} {
		p, got := newPlan(m, nil, []byte("x")), ""
		testutil.Must(t, p.divide(t.Context(), nil, func(uint64) SplitRules { return rules }))
		for _, piece := range p.pieces {
			_, files, err := p.firstIngestion(t.Context(), nil, piece)
			testutil.Must(t, err)
			got += fmt.Sprintf("%s:%d ", piece.Start[1:], len(files))
		}
		if got != want {
			t.Errorf("starts and files of the pieces: %s, want %s", got, want)
		}
	}
}

// sortedRows is a meta shard that can only be scanned backwards.
type sortedRows struct {
	placement.KV
	rows    []placement.Row
	longest int // of the results
}

func (kv *sortedRows) Scan(_ context.Context, lo, hi []byte, limit int, _ bool) (rows []placement.Row, _ error) {
	for _, row := range slices.Backward(kv.rows) {
		if bytes.Compare(row.Key, lo) >= 0 && bytes.Compare(row.Key, hi) < 0 && (limit == 0 || len(rows) < limit) {
			rows = append(rows, row)
		}
	}
	kv.longest = max(kv.longest, len(rows))
	return rows, nil
}

func TestTheRecordsOfIngestionsAreReadInPages(t *testing.T) {
	kv, prefix := new(sortedRows), []byte{base.SpaceSystem, recordTag}
	for i := range 3 * recordsAtOnce {
		kv.rows = append(kv.rows, placement.Row{Key: fmt.Appendf(nil, "%s%05d", prefix, i), Version: uint64(i + 1)})
	}
	next := uint64(len(kv.rows))
	for row, err := range scanRecords(t.Context(), kv, prefix) {
		if err != nil || row.Version != next {
			t.Fatalf("record %d, %v; want %d", row.Version, err, next)
		}
		next--
	}
	if next != 0 || kv.longest > recordsAtOnce {
		t.Errorf("%d records are left after pages of %d", next, kv.longest)
	}
}
