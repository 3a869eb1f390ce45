package browser

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/node/internal/port/console"
)

// These tests check that the console shows no more than it knows. Above nine nodes, it gets only some of the checks.
func withFourAndTenNodes(t *testing.T, test func(t *testing.T, nodes int)) {
	for _, nodes := range []int{4, 10} {
		t.Run(fmt.Sprint(nodes), func(t *testing.T) { test(t, nodes) })
	}
}

func TestWhatTheConsoleKnowsOfRealNodes(t *testing.T) {
	withFourAndTenNodes(t, func(t *testing.T, nodes int) {
		c := newCluster(t)
		small := []string{"--memtable", "8MiB", "--cache", "16MiB", "--disk-reserve=-1"}
		p := openTab(t, c.start(small...).console)
		c.ctl("init", "--split", "m")
		c.ctl("put", "a", "1")

		// One node cannot have three replicas, and its checks accept that.
		p.visit("jobs")
		p.shows("#shortage", `3 shards waiting for a new replica\s+The check "replicas wanted" passes: .* more replicas than there are nodes`)
		p.holds(`document.querySelector('#shortage .badge.dim')`)
		p.shoot("1 shortage")

		keys := filepath.Join(c.dir, "store.keys")
		if err := os.WriteFile(keys, []byte(strings.Repeat("0123456789abcdef", 4)+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}
		c.start(append(small, "--store-key-file", keys, "--backup-key-file", "none")...)
		c.start(small...)
		p.visit("map")
		p.shows(".nodes", "(3 replicas[^]*){3}")
		c.ctl("balance", "pause")
		for len(c.nodes) < nodes {
			c.start(small...)
			p.shows(".node", fmt.Sprintf("n%d db-%[1]d", len(c.nodes)))
		}
		p.shows("#verdict", "Healthy")

		checkDialogs(c, p)
		checkBackups(c, p)

		c.ctl("shards", "transfer-leader", "s1", "--to", "n1")
		c.nodes[2].kill()
		p.visit("encryption")
		p.shows("#page h2", fmt.Sprintf("Nodes: 1 encrypted, %d not encrypted, 1 unknown", nodes-2))
		p.shows("#page tr", `n2 db-2\s+encrypted\s+[0-9a-f]{16}`)
		p.shows("#page tr", `n3 db-3\s+unknown`)
		p.shoot(fmt.Sprint(nodes, " encryption"))
		p.visit("jobs")
		p.shows("#shortage", `The check "replicas" fails`)
		p.holds(`document.querySelector('#shortage .badge.warn')`)
		p.shoot(fmt.Sprint(nodes, " shortage"))
		p.visit("health")
		p.shows("#checks-cluster tr", `replicas wanted\s+ok\s+.*only if those that are down are counted`)

		p.visit("map")
		p.shows(".figures", fmt.Sprintf(`ON DISK\s+[\d.]+ .iB\s+on %d nodes`, nodes-1))
		p.search("n3")
		p.shows("#panel", `free, as of \d+ s ago\s+process\s+unknown`)
		c.ctl("shards", "transfer-leader", "s1", "--to", "n2") // this leader has never heard from the node
		p.shows("#panel", `disk\s+unknown\s+process\s+unknown`)
		p.lacks("#panel table", `\b0 B`)
		p.shoot(fmt.Sprint(nodes, " down"))
	})
}

func checkDialogs(c *cluster, p tab) {
	c.ctl("shards", "transfer-leader", "s2", "--to", "n1")
	p.search("s2")
	p.MustEval(`async () => { window.state = (await import('/console/static/state.js')).state; }`)
	p.holds(`state.shards.get(2)?.leader === 1`) // the dialog does not offer the leader
	p.find("[data-action=transfer-leader]").MustClick()
	p.find("#dialog [name=to]").MustSelect("n3")
	p.find("#dialog .primary:enabled").MustClick()
	p.shows("#outcome", "the leadership of s2 has moved from n1 to n3")
	p.escape()
	p.shows("#activity", "Moved the leadership of s2 from n1 to n3 · requested by")

	p.find("[data-action=split]").MustClick() // the shard has only one key
	p.find("#dialog .primary:enabled").MustClick()
	p.shows("#outcome", `Job j\d+ has failed[^]*fewer than two keys`)
	p.shoot(fmt.Sprint(len(c.nodes), " failed job"))
	p.escape()
	p.find("[data-action=verify]").MustClick()
	p.run("shardctl verify --shard s2")
}

func checkBackups(c *cluster, p tab) {
	p.visit("backups")
	id := regexp.MustCompile(`\d{8}-\d{6}\.\d{3}`).FindString(c.ctl("backup", "create", "all"))
	p.shows("#page h2", `newest backup of all keys is \d+ s old`)
	c.ctl("backup", "create", "some", "a", "--prefix")
	c.ctl("backup", "delete", "all", id, "--yes")
	p.shows("#page", `no backup of all keys[^]*`+id+` was deleted[^]*backed up only the keys a \.\. b`)
	p.shows("#page tr", id+`\s+deleted\s+full`)
	p.shoot(fmt.Sprint(len(c.nodes), " deleted backup"))
}

// staged is a cluster in the states that real nodes leave too soon for a test: a conversion, its warning, a gap in the heat map,
// and a job whose state cannot be read.
type staged struct {
	grpc.ClientConnInterface
	self, count uint64
	job         *atomic.Pointer[pb.Job] // nil: the meta leader does not respond
}

func (s staged) Identify(*http.Request) (console.Viewer, error) {
	return console.Viewer{Admin: true, Client: pb.NewAdminServiceClient(s)}, nil
}

func (staged) OpenStream(*http.Request) (func(), error) { return func() {}, nil }

func (s staged) Peer(address string) (pb.AdminServiceClient, error) {
	_, err := fmt.Sscanf(address, "db-%d", &s.self)
	return pb.NewAdminServiceClient(s), err
}

func (s staged) Invoke(_ context.Context, method string, req, reply any, _ ...grpc.CallOption) error {
	const converting, blocked = 2, 3
	var nodes []*pb.NodeInfo
	for id := uint64(1); id <= s.count; id++ {
		name := fmt.Sprint("db-", id)
		nodes = append(nodes, &pb.NodeInfo{NodeId: id, Name: name, Address: name + ".example:7400", Alive: true, DiskBytes: 1 << 30})
	}
	switch out := reply.(type) {
	case *pb.NodeStatusResponse:
		out.ClusterId, out.NodeId = "staged", s.self
	case *pb.ClusterStatusResponse:
		out.ClusterId, out.Nodes = "staged", nodes
	case *pb.TopResponse:
		out.Nodes, out.Total = nodes, &pb.Load{}
	case *pb.ListNodesResponse:
		out.Nodes = nodes
	case *pb.HealthResponse:
		out.Checks = []*pb.HealthCheck{{Name: "engine", Ok: true}}
		if s.self == converting {
			out.Checks = append(out.Checks, &pb.HealthCheck{Name: "encryption", Ok: true, Detail: "warning: 3.0 GiB left to convert"})
		}
	case *pb.EncryptionResponse:
		out.CurrentKey, out.Uses = "4f1c09d2a7b3e855", []*pb.KeyUse{{Key: "4f1c09d2a7b3e855", Bytes: 1 << 30}}
		switch req.(*pb.EncryptionRequest).NodeId {
		case converting:
			out.UnconvertedBytes, out.Uses = 3<<30, append(out.Uses, &pb.KeyUse{Key: "none", Bytes: 3 << 30})
		case blocked:
			out.UnconvertedBytes, out.Uses = 1<<30, append(out.Uses, &pb.KeyUse{Key: "b07e55c1d4a2f390", Bytes: 1 << 30})
			out.Blocked = "the disk is full"
		}
	case *pb.HotMapResponse: // by requests, only the second row has a gap; by bytes, the first row begins later than the second
		out.Unit, out.Bounds = "requests per second", [][]byte{{2}, key(1), key(2)}
		out.Cells = slices.Repeat([]float64{5}, 40)
		for column := range uint64(20) {
			out.Times = append(out.Times, 1e12+column*15_000)
		}
		switch req.(*pb.HotMapRequest).By {
		case "requests":
			out.Cells[30] = -1
		case "bytes":
			copy(out.Cells, slices.Repeat([]float64{-1}, 10))
		}
	case *pb.StartJobResponse:
		out.Job = s.job.Load()
	case *pb.GetJobResponse:
		if out.Job = s.job.Load(); out.Job == nil {
			return status.Error(codes.Unavailable, "the meta shard has no leader")
		}
	default:
		return status.Error(codes.Unimplemented, method)
	}
	return nil
}

func TestWhatTheConsoleKnowsOfTransientStates(t *testing.T) {
	withFourAndTenNodes(t, func(t *testing.T, nodes int) {
		s := staged{self: 1, count: uint64(nodes), job: new(atomic.Pointer[pb.Job])}
		p := openTab(t, serve(t, s))
		p.shows("#verdict", `Healthy, with 1 warning[^]*n2 encryption: warning: 3.0 GiB`)
		p.visit("health")
		p.shows("#checks-n2 summary", map[int]string{4: `db-2 1 warn \d ok$`, 10: `db-2 1 warn$`}[nodes])
		p.shows("#checks-n2 tr", `encryption\s+warn`)
		p.shoot(fmt.Sprint(nodes, " warning"))

		p.visit("encryption")
		p.shows("#page h2", fmt.Sprintf("Nodes: %d encrypted, 1 encrypting, 1 changing its key", nodes-2))
		p.shows("#page tr", `n2 db-2\s+encrypting\s+4f1c09d2a7b3e855\s+3.0 GiB of 4.0 GiB left`)
		p.shows("#page", `n3 db-3\s+changing its key[^]*n3: the disk is full`)
		p.shoot(fmt.Sprint(nodes, " conversion"))

		p.visit("heat")
		p.shows("#page", "Black: not recorded")
		p.shoot(fmt.Sprint(nodes, " gap"))
		for by, hasGap := range map[string]bool{"bytes": true, "cpu": false} {
			p.find(`#page a[href*="by=` + by + `"]`).MustClick()
			p.holds(`document.querySelector('#page [aria-current]').href.includes(args[0]) && document.querySelector('#heat')?.width === 20`, by)
			p.holds(`document.querySelector('#page').innerText.includes('not recorded') === args[0]`, hasGap)
		}

		s.job.Store(&pb.Job{JobId: 7, State: "running"})
		p.search("n2")
		p.find("[data-action=drain]").MustClick()
		p.find("#dialog .primary:enabled").MustClick()
		p.shows("#outcome .busy", "Job j7 is running")
		s.job.Store(nil)
		p.shows("#outcome", "The state of job j7 is unknown: the meta shard has no leader")
		s.job.Store(&pb.Job{JobId: 7, State: "cancelled", Error: "n2 stays marked as draining"})
		p.shows("#outcome", "Job j7 is cancelled[^]*stays marked")
	})
}
