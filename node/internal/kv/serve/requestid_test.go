package serve

import (
	"fmt"
	"testing"

	"github.com/shardd/shardd/internal/wire"
)

// Nodes of different releases must give a repeat the same hash.
func TestTheHashOfARequestNeverChanges(t *testing.T) {
	put := wire.Op{Code: wire.OpPut, Flags: wire.FlagIfVersion, Arg: 7, Key: []byte("\x02key"), Value: []byte("value")}
	if got, want := fmt.Sprintf("%x", hashRequest("shop", "id", &put)), "2d41101a0528eea7e493f6b9b08ec116"; got != want {
		t.Errorf("the hash is %s, want %s", got, want)
	}
}

func TestTheHashOfARequestCoversItsContentsButNotItsClaim(t *testing.T) {
	key, seen := []byte("k"), map[wire.RequestID]int{}
	for i, h := range []wire.RequestID{
		hashRequest("a", "b", &wire.Op{Code: wire.OpPut, Key: key}),
		hashRequest("", "ab", &wire.Op{Code: wire.OpPut, Key: key}),
		hashRequest("a", "b", &wire.Op{Code: wire.OpDelete, Key: key}),
		hashRequest("a", "b", &wire.Op{Code: wire.OpPut, Key: key, Value: key}),
		hashRequest("a", "b", &wire.Op{Code: wire.OpPut, Key: []byte("kk")}),
		hashRequest("a", "b", &wire.Op{Code: wire.OpPut, Key: key, Flags: wire.FlagIfVersion}),
		hashRequest("a", "b", &wire.Op{Code: wire.OpPut, Key: key, Flags: wire.FlagIfVersion, Arg: 1}),
	} {
		if other, ok := seen[h]; ok {
			t.Errorf("the requests %d and %d have the same hash", other, i)
		}
		seen[h] = i
	}
	if hashRequest("a", "b", &wire.Op{Code: wire.OpBatch, Arg: 1}) != hashRequest("a", "b", &wire.Op{Code: wire.OpBatch}) {
		t.Error("a commit without its claim is another request")
	}
}
