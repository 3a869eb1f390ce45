package watch

import (
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

func TestTheBoundsOfAResetShowNoKeyOfAKeyspace(t *testing.T) {
	const rows, secret = "_etcd/k/0123abcd/", "_etcd/k/0123abcd/c/registry/secrets/a"
	hides := func(keys wire.Span) (bool, error) { return base.IsKeyspaceRow(keys.Start[1:]), nil }
	for given, want := range map[[2]string][2]string{
		{"A", secret}: {"A", rows}, {secret, "z"}: {"_etcd/k/0123abcd0", "z"}, {"A", "z"}: {"A", "z"},
	} {
		e := feed.Event{Key: base.UserKey([]byte(given[0])), Value: base.UserKey([]byte(given[1]))}
		err := hideBounds(&e, hides)
		if got := [2]string{string(e.Key[1:]), string(e.Value[1:])}; got != want || err != nil {
			t.Errorf("%q becomes %q: %v", given, got, err)
		}
	}
}
