package health

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/shardd/shardd/engine"
)

// SyncLimit is how long a sync may take before the disk counts as stalled (rule L2).
const SyncLimit = time.Second

// DiskStall returns an error while a sync has been waiting for longer than SyncLimit.
func DiskStall(eng *engine.Engine) error {
	if age := eng.SyncAge(); age > SyncLimit {
		return fmt.Errorf("the oldest sync has waited for %s: the disk is stalled or overloaded", age.Round(time.Millisecond))
	}
	return nil
}

// Space fails when the disk is so full that the node rejects writes. When space is only low, it passes with a warning.
func Space(eng *engine.Engine) Result {
	switch level, free, low, critical := eng.Space(); level {
	case engine.SpaceCritical:
		return Fail("%d bytes are free, and the critical limit is %d, so the store accepts only writes that free space; "+
			"free disk space or drain the node", free, critical)
	case engine.SpaceLow:
		return Pass("%d bytes are free, and the low limit is %d, so leaders reject writes that add data", free, low)
	}
	return Pass("ok")
}

// Damage fails if the engine has found corrupt files, or if replicas have stopped after a fault. The other replicas still serve.
func Damage(eng *engine.Engine, stoppedReplicas int) Result {
	var files, says []string
	kinds := make(map[string]bool)
	for _, f := range eng.CorruptFiles() {
		if name := filepath.Base(f.Path); !slices.Contains(files, name) {
			files, kinds[filepath.Ext(name)] = append(files, name), true
		}
	}
	if len(files) == 0 && stoppedReplicas == 0 {
		if n := eng.RepairedFiles(); n > 0 {
			return Pass("none left; damaged files repaired since the start: %d. If damage comes back, replace the disk", n)
		}
		return Pass("none found")
	}
	if len(files) > 0 {
		says = append(says, "damaged files: "+strings.Join(files, " "))
	}
	if kinds[".sst"] {
		says = append(says, "A restart of the node rewrites the readable parts of damaged tables")
	}
	if kinds[".blob"] {
		says = append(says, "The node deletes a damaged blob file once the replicas that lost rows in it are replaced. "+
			"If a shard has no other replica, overwrite, delete or restore those rows, which the process log names")
	}
	if stoppedReplicas > 0 {
		says = append(says, fmt.Sprintf("%d replicas have stopped: wait for the placement driver to replace them, or remove "+
			"them and add them again", stoppedReplicas))
	}
	if len(files) > 0 {
		says = append(says, "If damage comes back, replace the disk and start the node on an empty directory with --join")
	}
	return Fail("%s", strings.Join(says, ". "))
}
