package main

import (
	"testing"

	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/test/testcluster"
)

func TestWatchPrintsRowsAndChanges(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1))
		r := c.Client(t).Prefix([]byte("a/"))
		m, err := r.Mirror(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(m.Close)
		var cursor string
		for ev, err := range r.Watch(t.Context()) {
			if err != nil {
				t.Fatal(err)
			}
			if ev.Cursor != nil {
				cursor = ev.Cursor.String()
				break
			}
		}
		runScript(t, "testdata/watch-keys.txt", networkOf(c.Dial), map[string]string{"SHARDCTL_ENDPOINTS": c.Endpoints()[0], "CURSOR": cursor})
	})
}
