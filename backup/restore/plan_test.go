package restore

import (
	"bytes"
	"fmt"
	"testing"

	"github.com/shardd/shardd/backup"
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
		p, got := newPlan(m, nil, []byte("x"), func(uint64) SplitRules { return rules }), ""
		for _, piece := range p.pieces {
			got += fmt.Sprintf("%s:%d ", piece.Start[1:], len(p.filesOf(piece)))
		}
		if got != want {
			t.Errorf("starts and files of the pieces: %s, want %s", got, want)
		}
	}
}
