package watch

import (
	"testing"

	"github.com/shardd/shardd/keyspace/internal/versions"
	"github.com/shardd/shardd/keyspace/rows"
)

func TestASteadyLoadKeepsOnlyRecentChangesInMemory(t *testing.T) {
	const keys, perSecond, seconds = 5, 10, 100
	reader := versions.NewReader(rows.Tables{}, versions.NewCache(32<<20), 1, nil)
	f := NewFeed(&rows.Head{Revision: 1}, Config{Versions: reader, RecentBytes: func() int { return 32 << 20 }})
	var latest [keys]rows.Position
	for i := range int64(perSecond * seconds) {
		at := rows.Position{Rev: i + 2}
		e := rows.Entry{Key: []byte{byte(i % keys)}, Value: []byte("value"), Meta: rows.Meta{At: at, Version: 1}, Loaded: true}
		f.Publish(at.Rev-1, at.Rev, 1, []*rows.Change{{Entry: e, PrevAt: latest[i%keys], Unix: i / perSecond}})
		latest[i%keys] = at

		recent, _, ok := f.recentFrom(max(2, at.Rev-recentSeconds*perSecond))
		if !ok {
			t.Fatalf("at revision %d, the feed has forgotten a change of the last %d seconds", at.Rev, recentSeconds)
		}
		if _, cached := reader.Cached(recent[0].PrevAt); !cached && recent[0].PrevAt.Rev != 0 {
			t.Fatalf("at revision %d, the previous value of revision %d is not cached", at.Rev, recent[0].At.Rev)
		}
		cached := 0
		for rev := int64(2); rev <= at.Rev; rev++ {
			if _, ok := reader.Cached(rows.Position{Rev: rev}); ok {
				cached++
			}
		}
		const most = (2*recentSeconds + 1) * perSecond
		if changes, versions := len(f.recent), cached; changes > most || versions > most+keys {
			t.Fatalf("at revision %d, the node holds %d changes and %d versions", at.Rev, changes, versions)
		}
	}
}
