package keyspace

import "testing"

func TestASteadyLoadKeepsOnlyRecentChangesInMemory(t *testing.T) {
	const keys, perSecond, seconds = 5, 10, 100
	reader := newVersionReader(rows{}, newVersionCache(32<<20), 1)
	f := newFeed(&head{revision: 1}, feedConfig{Versions: reader, RecentBytes: func() int { return 32 << 20 }})
	var latest [keys]position
	for i := range int64(perSecond * seconds) {
		at := position{rev: i + 2}
		e := entry{key: []byte{byte(i % keys)}, value: []byte("value"), meta: meta{at: at, version: 1}, loaded: true}
		f.publish(at.rev-1, at.rev, 1, []*change{{entry: e, prevAt: latest[i%keys], unix: i / perSecond}})
		latest[i%keys] = at

		recent, _, ok := f.recentFrom(max(2, at.rev-recentSeconds*perSecond))
		if !ok {
			t.Fatalf("at revision %d, the feed has forgotten a change of the last %d seconds", at.rev, recentSeconds)
		}
		if _, cached := reader.cached(recent[0].prevAt); !cached && recent[0].prevAt.rev != 0 {
			t.Fatalf("at revision %d, the previous value of revision %d is not cached", at.rev, recent[0].at.rev)
		}
		cached := 0
		for rev := int64(2); rev <= at.rev; rev++ {
			if _, ok := reader.cached(position{rev: rev}); ok {
				cached++
			}
		}
		const most = (2*recentSeconds + 1) * perSecond
		if changes, versions := len(f.recent), cached; changes > most || versions > most+keys {
			t.Fatalf("at revision %d, the node holds %d changes and %d versions", at.rev, changes, versions)
		}
	}
}
