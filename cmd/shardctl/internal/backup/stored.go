package backup

import (
	"fmt"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
)

// describeStored says what the cluster has found in the storage of its backups.
func describeStored(catalog *sharddv1.BackupCatalog, now time.Time) (lines []string) {
	if b := catalog.GetNewest(); b != nil {
		lines = append(lines, fmt.Sprintf("newest backup of all keys: %s at %s; taken: %s; last seen in the storage: %s",
			b.Id, b.Target.GetUrl(), render.Age(b.MomentMs, now), render.Age(b.CheckedMs, now)))
	}
	for _, b := range catalog.GetStored() {
		if b.Problem != "" {
			lines = append(lines, fmt.Sprintf("%s: %s%s", b.Target.GetUrl(), b.Problem, render.Either(b.Error == "", "", "\n  error: "+b.Error)))
		}
	}
	return lines
}
