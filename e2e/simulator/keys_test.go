package simulator

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/keyfile"
)

// storeKeys is the key file of one node. Its dice are its own, so that a seed has the same faults with and without encryption.
type storeKeys struct {
	dice  dice
	path  string
	lines []string // empty if the node starts without a key file
}

// encryptsStores reports whether the nodes of a seed may have key files.
func encryptsStores(seed int64) bool { return seed%2 == 1 }

// newStoreKeys gives two in three nodes a key. The others may get one later.
func (c *cluster) newStoreKeys() *storeKeys {
	if c.scenario.keySeed == 0 {
		return nil
	}
	k := &storeKeys{dice: newDice(c.scenario.keySeed<<16 + uint64(c.added)), path: filepath.Join(c.t.TempDir(), "store.keys")}
	if !k.dice.oneIn(3) {
		c.setKeys(k, []string{k.newKey()})
	}
	return k
}

func (k *storeKeys) newKey() string { return fmt.Sprintf("%064x", k.dice.Uint64()) }

// file returns the value of store-key-file.
func (k *storeKeys) file() string {
	if k == nil {
		return ""
	}
	if len(k.lines) == 0 {
		return keyfile.None
	}
	return k.path
}

func (c *cluster) setKeys(k *storeKeys, lines []string) {
	k.lines = lines
	if err := os.WriteFile(k.path, []byte(strings.Join(lines, "\n")), 0o600); err != nil {
		c.timeline.Errorf("write a key file: %v", err)
	}
}

// changeKeys may turn encryption on or off, or rotate the key, of a node that is about to start. The last conversion need not have ended.
func (c *cluster) changeKeys(m *member) {
	k := m.keys
	if k == nil || !k.dice.oneIn(2) {
		return
	}
	c.setKeys(k, slices.Insert(k.lines, 0, pick(k.dice, k.newKey(), k.newKey(), k.newKey(), keyfile.None)))
	c.timeline.Logf("%s gets a new first line in its key file, which now has %d (encrypted: %t)", m, len(k.lines), k.lines[0] != keyfile.None)
}

// destroyOldKeys waits until each node says that it needs only its first key, and then takes it at its word.
func (c *cluster) destroyOldKeys() {
	for _, m := range c.all() {
		if m.keys == nil || len(m.keys.lines) == 0 || m.hasDamagedFile() {
			continue
		}
		c.await(m.String()+" converts its files", baselineWithin, func(ctx context.Context) error {
			r, err := admin.Read(ctx, c.admin.At(m.Addr()), "encryption", pb.AdminServiceClient.Encryption, &pb.EncryptionRequest{})
			if r.GetUnconvertedBytes() > 0 || len(r.GetOtherFiles()) > 0 {
				return fmt.Errorf("it reports %v", r)
			}
			return err
		})
		if len(m.keys.lines) > 1 {
			c.timeline.Logf("%d old keys of %s are destroyed", len(m.keys.lines)-1, m)
			c.setKeys(m.keys, m.keys.lines[:1])
		}
	}
}
