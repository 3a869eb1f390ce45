package backups

import (
	"testing"

	"github.com/shardd/shardd/internal/wire"
)

func TestARoundAsksNoNodeForAllShards(t *testing.T) {
	const nodes = 64
	r := &round{archiver: &archiver{}, span: wire.UserSpan(nil, nil), lagging: newManyShards().plan.Shards}
	r.reached = r.reached.Add(string(r.span.Start), string(r.span.End), 1)
	for _, sh := range r.lagging {
		sh.Stamp = 2
		sh.Nodes = []uint64{sh.ShardId % nodes, (sh.ShardId + 1) % nodes, (sh.ShardId + 2) % nodes}
	}
	each := len(r.lagging) / nodes
	if got := len(r.byReplica(2)[7].Pieces); got != each {
		t.Errorf("a follower is asked for %d pieces, want %d", got, each)
	}
	if got, want := len(r.piecesFor(7)), 3*each+maxStrayPieces; got != want {
		t.Errorf("in a lap, a node is asked for %d pieces, want %d", got, want)
	}
}
