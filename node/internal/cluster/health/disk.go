package health

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/freespace"
	"github.com/shardd/shardd/shard"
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

// Space fails while the node rejects writes for lack of disk space. Shortly before that, it passes with a warning.
func Space(eng *engine.Engine) Result {
	const remedy = "Free disk space, delete rows or add nodes"
	switch level, free, low, _ := eng.Space(); {
	case level != engine.SpaceOK:
		r := Fail("disk space is %s, so the node rejects writes that add data: %s. %s", level, eng.DescribeSpace(), remedy)
		r.Tolerated = level == engine.SpaceLow // it still replicates, and can lead if all disks are low
		return r
	case free < freespace.Margin(low):
		return Pass("the node is close to disk-low, with less than %d MiB free: %s. %s", freespace.Margin(low)>>20, eng.DescribeSpace(), remedy)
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
		says = append(says, fmt.Sprintf("%s stopped: `shardctl why SHARD` says whether the placement driver "+
			"can replace a stopped replica", base.CountWith(stoppedReplicas, "replica has", "replicas have")))
	}
	if len(files) > 0 {
		says = append(says, "If damage comes back and other nodes have the same shards, replace the disk and start the node on an "+
			"empty directory with --join")
	}
	return Fail("%s", strings.Join(says, ". "))
}

// lostPressure is the pressure at which admission control has lost hold of the compaction backlog.
const lostPressure = 3

// Admission reports whether writes are throttled, and for which node's compactions. Throttling is normal, for example during a
// bulk load. The check fails only if the backlog has grown far beyond its target anyway.
func Admission(self base.StoreID, a shard.Admission) Result {
	rate := func(r float64) string { return fmt.Sprintf("%.1f MiB/s", r/(1<<20)) }
	b := &a.Backlog
	backlog := fmt.Sprintf("L0 has %d sublevels (target %d), and the compaction debt is %d MiB (limit %d)",
		b.Sublevels, shard.TargetSublevels, b.DebtBytes>>20, b.DebtLimit>>20)
	var says []string
	switch {
	case b.Blocked != "":
		says = append(says, fmt.Sprintf("compactions cannot run (%s), so writes are not limited; %s", b.Blocked, backlog))
	case a.Off:
		says = append(says, "admission control is off (--admission=false); "+backlog)
	case a.Rate > 0 && a.FlushCapacity > 0:
		says = append(says, fmt.Sprintf("this node takes %s of writes, because memtable flushes are behind and can handle only %s "+
			"(if this lasts, add nodes, or give this node a faster disk or more CPUs); %d memtables wait for a flush",
			rate(a.Rate), rate(a.FlushCapacity), b.FullMemTables))
	case a.Rate > 0:
		says = append(says, fmt.Sprintf("this node takes %s of writes, because compactions are behind and can handle only %s "+
			"(if this lasts, add nodes, or give this node a faster disk or more CPUs); %s", rate(a.Rate), rate(a.Capacity), backlog))
	case a.Pressure >= 1:
		says = append(says, "compactions are behind, and their rate is being measured; "+backlog)
	}
	var others []string
	for _, l := range a.Limits {
		if l.Store != self {
			others = append(others, fmt.Sprintf("%s takes %s", l.Store, rate(l.Rate)))
		}
	}
	if len(others) > 0 {
		says = append(says, "followers are behind with compactions, so the leaders on this node limit writes: "+strings.Join(others, ", "))
	}
	if a.Wait > 0 {
		says = append(says, fmt.Sprintf("writes wait %s on this node", a.Wait.Round(time.Millisecond)))
	}
	if a.Shedding {
		says = append(says, "this node rejects some writes, because they arrive faster than its shards can commit them (if this lasts, "+
			"write more slowly, give bulk loads low priority, or add nodes)")
	}
	if len(says) == 0 {
		says = append(says, "writes are not limited")
	}
	if a.LowRate > 0 {
		says = append(says, fmt.Sprintf("low-priority writes yield to foreground requests and get at most %s", rate(a.LowRate)))
	}
	if a.LowBytes > 0 {
		says = append(says, fmt.Sprintf("%d KiB of low-priority writes are waiting", (a.LowBytes+1023)>>10))
	}
	if a.Pausing {
		says = append(says, "a backup, restore or expiry sweep is pausing, because foreground requests are slow")
	}
	return Result{OK: a.Pressure < lostPressure, Detail: strings.Join(says, "; ")}
}

// WriteAheadLog reports how writes reach the disk, and whether they wait for space in the write-ahead log. A burst may fill
// the log for a moment, so the check fails only after a second of waiting.
func WriteAheadLog(w engine.WALStatus, overlap bool) Result {
	says := fmt.Sprintf("values are logged once, in %d of at most %d segments (%d MiB)", w.Segments, w.MaxSegments, w.Bytes>>20)
	if overlap {
		says += "; shards keep working during a sync"
	} else {
		says += "; shards wait for each sync (--overlap-syncs=false)"
	}
	if w.Full > 0 {
		says += fmt.Sprintf("; writes have waited for %s, because syncs or flushes are behind: check the disk",
			w.Full.Round(time.Millisecond))
	}
	return Result{OK: w.Full < time.Second, Detail: says}
}
