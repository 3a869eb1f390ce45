package doctor

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/verdict"
)

// sound returns three nodes with default settings and nothing to find.
func sound() *Cluster {
	c := &Cluster{Status: &pb.ClusterStatusResponse{}, Driver: &pb.BalanceStatusResponse{}}
	for id := uint64(1); id <= 3; id++ {
		r := &pb.DiagnoseResponse{
			Status:   &pb.NodeStatusResponse{Tls: &pb.TLS{Mode: "off"}},
			Disk:     &pb.DiskStats{SyncMicros: []uint64{900, 40_000, 800}, CapacityBytes: 100 << 30, FreeBytes: 7 << 30, LowBytes: 3 << 30, FileSystem: "xfs"},
			System:   &pb.SystemStats{OpenFiles: 50, MaxFiles: 65536, MemoryBytes: 8 << 30, ResidentBytes: 1 << 30, Cpus: 4, MaxProcs: 4},
			Settings: map[string]string{},
		}
		for _, s := range config.Table(new(config.Config)) {
			r.Settings[s.Name] = s.Value.String()
		}
		for _, peer := range slices.DeleteFunc([]uint64{1, 2, 3}, func(p uint64) bool { return p == id }) {
			r.Peers = append(r.Peers, &pb.PeerProbe{NodeId: peer, RoundTripMicros: 300, ClockOffsetMicros: new(int64(20))})
		}
		c.Nodes = append(c.Nodes, &Node{ID: id, Name: fmt.Sprint("db-", id), Version: "0.2.0", Report: r})
	}
	return c
}

func TestEachFaultIsOneFindingWithEvidenceAndACommand(t *testing.T) {
	var c *Cluster
	var n *Node // n1
	var r *pb.DiagnoseResponse
	ahead := func(micros int64) {
		for i, p := range r.Peers {
			*p.ClockOffsetMicros, *c.Nodes[i+1].Report.Peers[0].ClockOffsetMicros = -micros, micros
		}
	}
	set := func(name, value string) {
		for _, n := range c.Nodes {
			n.Report.Settings[name] = value
		}
	}
	const allUnsafe = "settings.unsafe n1 warn, settings.unsafe n2 warn, settings.unsafe n3 warn"
	const differUnknown = "settings.differ cluster skipped"
	for _, tc := range []struct {
		want, says string
		fault      func()
	}{
		{"", "", func() {}},
		{"node.answers n1 bad, " + differUnknown, "remove n1 --dead", func() {
			n.Report, n.Error = nil, "refused"
			c.Nodes[1].Report.Peers[0], c.Nodes[2].Report.Peers[0] = &pb.PeerProbe{NodeId: 1, Error: "x"}, &pb.PeerProbe{NodeId: 1, Error: "x"}
		}},
		{"node.answers n1 warn", "only through b:1", func() { n.Relay = "b:1" }},
		{"node.health n1 warn", "backups: old", func() { r.Checks = []*pb.HealthCheck{{Name: "backups", Ok: true, Detail: "warning: old"}} }},
		{"node.health n1 bad", "damage: 7.sst", func() { r.Checks = []*pb.HealthCheck{{Name: "damage", Detail: "7.sst"}} }},
		{"cluster.shards cluster warn", "a replica down", func() { c.Status.ShardsUnderReplicated = 1 }},
		{"cluster.shards cluster bad", "writes: full", func() { c.Status.Findings = []*pb.HealthCheck{{Name: "writes", Detail: "full"}} }},
		{"cluster.shards cluster warn", "names the nodes", func() { c.Status.ShardsUnderReplicated = 1 }},
		{"cluster.shards cluster warn", "balance status", func() {
			c.Status.Findings = []*pb.HealthCheck{{Name: verdict.ZoneToSpare, Ok: true, Detail: verdict.SpreadingPrefix}}
		}},
		{"cluster.meta cluster bad", "no leader", func() { c.MetaError = "no leader" }},
		{"disk.sync n1 warn", "median 12.3ms", func() { r.Disk.SyncMicros[0] = 12_345 }},
		{"disk.sync n1 bad", "300ms", func() { r.Disk.SyncMicros = []uint64{300_000} }},
		{"disk.sync n1 bad", "hangs", func() { r.Disk.SyncError = "hangs" }},
		{"disk.space n1 warn", "5.0 GiB of 100", func() { r.Disk.FreeBytes = 5 << 30 }},
		{"disk.space n1 bad", "3.0 GiB (disk-low)", func() { r.Disk.FreeBytes, r.Status.DiskLevel = 3<<30+1, "low" }},
		{"disk.space n1 bad", "0 B of", func() { r.Disk.FreeBytes = 0 }},
		{"node.health n1 bad, disk.space n1 bad", "3 free inodes", func() { r.Checks = []*pb.HealthCheck{{Name: "space", Detail: "3 free inodes"}} }},
		{"disk.filesystem n1 bad", "tmpfs", func() { r.Disk.FileSystem = "tmpfs" }},
		{"disk.filesystem n1 bad", "nobarrier", func() { r.Disk.UnsafeOptions = []string{"nobarrier"} }},
		{"disk.filesystem n1 warn", "nfs4", func() { r.Disk.FileSystem = "nfs4" }},
		{"disk.filesystem n1 warn", "container", func() { r.Disk.FileSystem = "overlay" }},
		{"clock.offset n1 warn", "2s ahead of n2", func() { ahead(2e6) }},
		{"clock.offset n1 bad", "1h0m0s behind n2", func() { ahead(-3600e6) }},
		{"network.latency n1 bad", "2s, to n2", func() { // the slow link explains the offset
			ahead(900e3)
			r.Peers[0].RoundTripMicros, r.Peers[1].RoundTripMicros = 2e6, 2e6
		}},
		{"network.latency n1 warn", "--tick 300ms", func() { r.Peers[1].RoundTripMicros = 150e3 }},
		{"", "", func() { r.Peers[1].RoundTripMicros = 150e3; set("tick", "300ms") }},
		{"network.reach n1 bad", "n3 at c:1 (no route)", func() { r.Peers[1] = &pb.PeerProbe{NodeId: 3, Address: "c:1", Error: "no route"} }},
		{"network.reach n1 bad", "certs show", func() { r.Peers[1].Error = "a new one fails: TLS: x509: unknown authority" }},
		{"node.answers n1 bad", "certs show", func() { n.Relay, n.DirectError = "b:1", "TLS: x509: unknown authority" }},
		{"node.answers n1 bad, " + differUnknown, "certs show", func() {
			n.Report, n.Error = nil, "the other end refuses the certificate shown by this one"
		}},
		{"node.answers n1 bad, cluster.meta cluster bad, " + differUnknown + ", settings.names cluster skipped, " +
			"settings.versions cluster skipped", "", func() { *n, c.MetaError = Node{ID: 1, Error: "refused"}, "no leader" }},
		{"settings.driver cluster warn", "balance resume", func() { c.Driver.Paused = []string{"merge", "repair"} }},
		{"settings.driver cluster warn", "balance resume", func() { c.Driver.State, c.Driver.Paused = "paused", []string{"all"} }},
		{"settings.driver cluster warn", "--balance=true", func() { c.Driver.State = "paused" }},
		{"settings.driver cluster warn", "down-after is 10s", func() { c.Driver.Limits = &pb.BalanceLimits{DownAfterMs: 10_000} }},
		{"limits.files n1 warn", "ulimit -n 65536", func() { r.System.MaxFiles = 1024 }},
		{"limits.files n1 bad", "ulimit -n 131072", func() { r.System.OpenFiles = 65000 }},
		{"limits.memory n1 bad", "--cache 1024MiB", func() { r.Settings["cache"] = "8GiB" }},
		{"limits.memory n1 warn", "swapped", func() { r.System.SwappedBytes = 1 << 29 }},
		{"limits.cpu n1 warn", "40 %", func() { r.System.CpuPeriods, r.System.CpuThrottledPeriods = 100, 40 }},
		{"limits.cpu n1 warn", "load average 9.0", func() { r.System.LoadAverage = 9 }},
		{"limits.cpu n1 warn", "uses 1 of 4", func() { r.System.MaxProcs = 1 }},
		{"limits.files n1 skipped, limits.memory n1 skipped, limits.cpu n1 skipped", "cannot measure", func() { r.System = nil }},
		{"settings.unsafe n1 warn", "no TLS on :7400", func() { r.Settings["listen"] = ":7400" }},
		{"", "", func() { r.Settings["listen"], r.Status.Tls.Mode = ":7400", "require" }},
		{allUnsafe, "--clock-margin 0.05 --balance=true", func() { set("balance", "false"); set("clock-margin", "0.001") }},
		{"settings.differ cluster bad", "restart n1 with `shardd start --tick=100ms`", func() { r.Settings["tick"] = "1s" }},
		{"settings.differ cluster warn", "true on n2 n3; false on n1", func() { r.Settings["leases"] = "false" }},
		{"settings.differ cluster warn", "--archive-interval=5s", func() { r.Settings["archive-interval"], r.Settings["merge-age"] = "1s", "0s" }},
		{"settings.differ cluster warn", "--leases=true", func() { r.Settings["leases"], c.Nodes = "false", c.Nodes[:2] }},
		{"", "", func() { n.Version += " go1.26.1 linux/arm64" }},
		{"settings.names cluster warn", "db-3 on n1 n3", func() { n.Name = "DB-3" }},
		{"settings.versions cluster warn", "0.1.0 on n1", func() { n.Version = "0.1.0" }},
	} {
		c = sound()
		n, r = c.Nodes[0], c.Nodes[0].Report
		tc.fault()
		var got []string
		for _, f := range Judge(c) {
			if f.State == OK {
				continue
			}
			got = append(got, fmt.Sprint(f.Name, " ", f.Where, " ", f.State))
			if strings.HasPrefix(f.Evidence, "not known of n1;") { // n1 has its own finding
				continue
			}
			if !strings.Contains(f.Evidence+f.Remedy, tc.says) || f.State != Skipped && !strings.Contains(f.Remedy, "`") {
				t.Errorf("%+v: want %q and a command", f, tc.says)
			}
		}
		if strings.Join(got, ", ") != tc.want {
			t.Errorf("found %q, want %q", got, tc.want)
		}
	}
}

func resultsOf(c *Cluster, name string) []Result {
	return slices.DeleteFunc(Judge(c), func(r Result) bool { return r.Name != name })
}

func TestRetiredNodesAreNamedWithoutAWarning(t *testing.T) {
	c := sound()
	c.Status.RetiredNodes = []*pb.NodeInfo{{NodeId: 7}}
	if r := resultsOf(c, "cluster.meta")[0]; r.State != OK || !strings.Contains(r.Evidence, "`shardctl nodes remove n7 --dead`") {
		t.Errorf("%+v", r)
	}
}

func TestASelectionThatNeedsTheMetaShardShowsItsFailure(t *testing.T) {
	c := sound()
	c.Status, c.Driver, c.MetaError = nil, nil, "no leader"
	meta := resultsOf(c, "cluster.meta")[0]
	for name, want := range map[string]bool{"cluster.shards": true, "settings.driver": true, "disk.sync": false} {
		if got := meta.Explains(resultsOf(c, name)); got != want {
			t.Errorf("%s: %t, want %t", name, got, want)
		}
	}
}

func TestChecksAndTheManualAgree(t *testing.T) {
	page, err := os.ReadFile("../../../../docs/howto/diagnose.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range Names() {
		if !strings.Contains(string(page), "| `"+name+"` |") {
			t.Errorf("the page has no row for %s", name)
		}
	}
}
