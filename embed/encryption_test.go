package embed_test

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/shardd/shardd/embed"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

func TestAnEncryptedNodeStartsOnlyWithItsKey(t *testing.T) {
	inWorld(t, 1, func(w *world) {
		file := testutil.WriteFile(w, filepath.Join(w.TempDir(), "keys"), strings.Repeat("1", 64))
		without := w.on(0, embed.Config{})
		with := without
		with.Configure = func(c *node.Config) {
			without.Configure(c)
			c.Settings.StoreKeyFile = file
		}
		for count := range int64(2) {
			n := testutil.Result(embed.Start(with))(w)
			w.count(w.client(n), count+1)
			w.must(n.Close())
			if _, err := embed.Start(without); engine.ExitCode(err) != engine.ExitKey {
				w.Fatalf("without the key: %v", err)
			}
		}
	})
}
