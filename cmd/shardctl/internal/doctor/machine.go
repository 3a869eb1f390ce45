package doctor

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/freespace"
)

const (
	// Every write waits for a sync. A node calls its disk stalled when one takes a second, and badSync is close to that.
	slowSync, badSync = 10 * time.Millisecond, 250 * time.Millisecond
	// wantedFiles is the limit below which a node warns at its start.
	wantedFiles = 4096
)

func diskSync(_ *Cluster, n *Node) Result {
	remedy := fmt.Sprintf("check with `iostat -x 1` whether the disk is busy, and give the data directory its own SSD; until "+
		"then, `shardctl nodes drain %s` moves the leaders away", n)
	d := n.Report.GetDisk()
	if d.GetSyncError() != "" {
		return result(Bad, remedy, "%s", d.GetSyncError())
	}
	all := slices.Sorted(slices.Values(d.GetSyncMicros()))
	if len(all) == 0 {
		return unknown()
	}
	median, worst := micros(all[len(all)/2]), micros(all[len(all)-1])
	return result(grade(median > slowSync || worst > badSync, median > badSync), remedy, "median %s, worst %s of %d syncs", median, worst, len(all))
}

func diskSpace(_ *Cluster, n *Node) Result {
	d := n.Report.GetDisk()
	free, all, low := d.GetFreeBytes(), d.GetCapacityBytes(), d.GetLowBytes()
	if all == 0 {
		return unknown()
	}
	level := n.Report.GetStatus().GetDiskLevel() // it stays low until a little more than the threshold is free
	for _, c := range n.Report.GetChecks() {
		if c.Name == "space" && !c.Ok && free >= freespace.Recovery(low) { // only the node knows in which other way the disk is full
			return result(Bad, "on the node, `df -i` shows the free inodes, and `quota` the quotas of its user", "%s", c.Detail)
		}
	}
	return result(grade(free < freespace.Margin(low), free < low || level == "low" || level == "critical"),
		fmt.Sprintf("grow the disk, or add a node and move data off this one: `shardctl nodes drain %s --replicas`", n),
		"%s of %s free; warnings begin below %s, and writes stop below %s (disk-low)",
		cli.Bytes(free), cli.Bytes(all), cli.Bytes(freespace.Margin(low)), cli.Bytes(low))
}

func fileSystem(_ *Cluster, n *Node) Result {
	const move = "stop the node, move its data directory to a local ext4 or XFS volume, and run `shardd start --data-dir DIR`"
	// The directory may vanish when its container stops.
	replace := fmt.Sprintf("add a node with a persistent volume, and run `shardctl nodes decommission %s --wait` before you stop this one", n)
	d := n.Report.GetDisk()
	switch fs := d.GetFileSystem(); {
	case fs == "":
		return unknown()
	case fs == "tmpfs" || fs == "ramfs":
		return result(Bad, replace, "%s keeps the data in memory: a reboot loses it", fs)
	case fs == "overlay":
		return result(grade(true, len(d.GetUnsafeOptions()) > 0), replace, "%s: the data is lost with the container",
			strings.Join(append([]string{fs}, d.GetUnsafeOptions()...), ", "))
	case len(d.GetUnsafeOptions()) > 0:
		return result(Bad, "run `mount -o remount,barrier MOUNTPOINT`, and remove the unsafe option from /etc/fstab",
			"%s is mounted with %s: a loss of power loses synced writes", fs, strings.Join(d.GetUnsafeOptions(), ","))
	case strings.HasPrefix(fs, "fuse") || slices.Contains([]string{"nfs", "nfs4", "cifs", "smb3", "9p", "ceph", "virtiofs", "vboxsf"}, fs):
		return result(Warn, move, "%s is not a local file system, so syncs and locks depend on its server", fs)
	default:
		return result(OK, "", "%s", fs)
	}
}

func files(_ *Cluster, n *Node) Result {
	open, most := n.Report.GetSystem().GetOpenFiles(), n.Report.GetSystem().GetMaxFiles()
	if most == 0 {
		return unknown()
	}
	evidence := fmt.Sprintf("%d descriptors allowed", most)
	if open > 0 {
		evidence += fmt.Sprintf(", %d open", open)
	}
	return result(grade(most < wantedFiles || open*10 > most*7, open*10 > most*9), fmt.Sprintf("restart the node after `ulimit "+
		"-n %d`, with LimitNOFILE=%[1]d under systemd, or with --ulimit nofile=%[1]d in a container", max(2*most, 1<<16)), "%s", evidence)
}

func memory(_ *Cluster, n *Node) Result {
	s := n.Report.GetSystem()
	most, used := s.GetMemoryBytes(), s.GetResidentBytes()
	if most == 0 {
		return unknown()
	}
	size := func(name string) uint64 {
		b, _ := config.ParseBytes(n.Report.GetSettings()[name])
		return uint64(max(b, 0))
	}
	caches := max(size("cache"), size("cache-max")) + size("entry-cache") + size("row-cache") +
		4*max(size("memtable"), size("memtable-max"))
	evidence := fmt.Sprintf("%s allowed, %s for caches and memtables", cli.Bytes(most), cli.Bytes(caches))
	if used > 0 {
		evidence += ", " + cli.Bytes(used) + " resident"
	}
	state := grade(caches*4 > most*3 || used*10 > most*9, caches > most)
	if state == OK && s.GetSwappedBytes()*10 > used {
		return result(Warn, "disable swap with `swapoff -a`, or with MemorySwapMax=0 under systemd", "%s, %s swapped out", evidence, cli.Bytes(s.GetSwappedBytes()))
	}
	part := func(oneIn uint64) uint64 { return max(most/oneIn>>20, 4) }
	return result(state, fmt.Sprintf("give the node more memory, or shrink its caches: `shardd start --cache %dMiB --entry-cache "+
		"%dMiB --row-cache %dMiB --memtable %dMiB`", part(8), part(16), part(32), min(part(32), 64)), "%s", evidence)
}

func cpu(_ *Cluster, n *Node) Result {
	s := n.Report.GetSystem()
	evidence := fmt.Sprintf("uses %d of %d processors", s.GetMaxProcs(), s.GetCpus())
	if s.GetLoadAverage() > 0 {
		evidence += fmt.Sprintf(", load average %.1f", s.GetLoadAverage())
	}
	switch periods := s.GetCpuPeriods(); {
	case s.GetCpus() == 0:
		return unknown()
	case periods > 0 && s.GetCpuThrottledPeriods()*10 > periods:
		return result(Warn, "raise the container's CPU limit, or run `systemctl set-property shardd CPUQuota=`",
			"%s; its CPU quota throttled the node in %d %% of the periods", evidence, s.GetCpuThrottledPeriods()*100/periods)
	case s.GetMaxProcs() < 2:
		return result(Warn, "give the node at least two CPUs, and run `unset GOMAXPROCS`", "%s: requests wait for compactions", evidence)
	}
	return result(grade(s.GetLoadAverage() > 2*float64(s.GetCpus()), false),
		"add nodes, or move other work off the machine; `shardctl top` shows the node's share of the load", "%s", evidence)
}
