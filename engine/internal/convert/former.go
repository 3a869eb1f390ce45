package convert

import (
	"log/slog"
	"slices"
	"strings"

	"github.com/shardd/shardd/engine/internal/storefs"
)

// FormerKeysName is the file that lists the ids of the keys that the store has had files under, one on each line.
//
// Once a conversion has ended, the headers cannot tell a key file whose second line is the old key from one to which a new key has
// been appended by mistake. Only in the first case may the second key be destroyed. The store never depends on this file. If it is
// lost or torn, a key is merely not known to be an old one.
const FormerKeysName = "FORMER_KEYS"

// recordFormerKeys adds the keys that Begin has found to the former keys. It forgets those that have left the key file.
func (c *Converter) recordFormerKeys() {
	path := c.Dir.File(FormerKeysName)
	text, _ := storefs.ReadFile(c.Stored, path)
	recorded, st := strings.Fields(string(text)), c.Status()
	var former []string
	for _, id := range st.Keys {
		hadFiles := slices.ContainsFunc(c.atStart, func(u KeyUse) bool { return u.Key == id })
		if id != st.Current && (hadFiles || slices.Contains(recorded, id)) {
			former = append(former, id)
		}
	}
	c.update(func(st *Status) { st.Former = former })
	if slices.Equal(former, recorded) {
		return
	}
	// This bypasses the guard, which would stop the store if the disk is full. The next survey syncs the directory.
	if err := storefs.WriteFile(c.Stored, path, []byte(strings.Join(former, "\n"))); err != nil {
		c.Events.Log(slog.LevelWarn, "cannot record the store's former keys", slog.String("error", err.Error()))
	}
}
