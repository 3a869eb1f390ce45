package render

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/cli"
)

// NodeTitle returns "n3 (db-3)", or "n3" for a node without a name.
func NodeTitle(id, name string) string { return Either(name == "", id, id+" ("+name+")") }

// nodeJSON is a node in JSON output.
type nodeJSON struct {
	ID          string            `json:"id"`
	Name        string            `json:"name,omitempty"`
	Address     string            `json:"address"`
	HTTPAddress string            `json:"http_address,omitempty"`
	Alive       bool              `json:"alive"`
	LastSeenMS  uint64            `json:"last_seen_ms"`
	Replicas    uint32            `json:"replicas"`
	Leaders     uint32            `json:"leaders"`
	MetaLeader  bool              `json:"meta_leader"`
	Incarnation uint64            `json:"incarnation"`
	DiskBytes   uint64            `json:"disk_bytes"`
	DiskFree    uint64            `json:"disk_free_bytes"`
	DiskLevel   string            `json:"disk_level"` // ok, low or critical
	Draining    string            `json:"draining"`   // none, leaders or replicas
	Unhealthy   string            `json:"unhealthy,omitempty"`
	HeapBytes   uint64            `json:"go_heap_bytes"`
	Commission  string            `json:"commission"` // none, decommissioning, decommissioned, removed or retired
	ShardBytes  uint64            `json:"shard_bytes"`
	CPUMillis   uint64            `json:"cpu_millis"` // thousandths of a core
	Load        *loadJSON         `json:"load,omitempty"`
	Labels      map[string]string `json:"labels,omitempty"`
	Version     string            `json:"version"`
	Supports    *VersionsJSON     `json:"cluster_versions,omitempty"` // nil if the node has not reported
	TLS         *tlsJSON          `json:"tls,omitempty"`
}

func ToNodeJSON(n *sharddv1.NodeInfo) nodeJSON {
	var supported *VersionsJSON
	if Reported(n) {
		supported = new(ToVersionsJSON(n.GetVersions()))
	}
	return nodeJSON{ID: NodeName(n.GetNodeId()), Name: n.GetName(), Address: n.GetAddress(), HTTPAddress: n.GetHttpAddress(),
		Alive: n.GetAlive(), LastSeenMS: n.GetLastSeenMs(),
		Replicas: n.GetReplicas(), Leaders: n.GetLeaders(), MetaLeader: n.GetMetaLeader(),
		Incarnation: n.GetIncarnation(), DiskBytes: n.GetDiskBytes(), HeapBytes: n.GetGoHeapBytes(), Labels: n.GetLabels(),
		Version: n.GetVersion(), DiskFree: n.GetDiskFreeBytes(), DiskLevel: cmp.Or(n.GetDiskLevel(), "ok"),
		Draining: cmp.Or(n.GetDraining(), "none"), Unhealthy: n.GetUnhealthy(),
		Commission: cmp.Or(n.GetCommission(), "none"), ShardBytes: n.GetShardBytes(), CPUMillis: n.GetCpuMillis(),
		Load: ToLoadJSON(n.GetLoad()), Supports: supported, TLS: toTLSJSON(n.GetTls())}
}

// NodeName returns "n3", or "-" for the ID 0.
func NodeName(id uint64) string { return Either(id == 0, "-", fmt.Sprintf("n%d", id)) }

// Reported reports whether the meta shard's leader has a report from the node. It has none if the node has been down since that
// leader was elected.
func Reported(n *sharddv1.NodeInfo) bool {
	return n.GetLastSeenMs() > 0 || n.GetDiskBytes() > 0 || n.GetReplicas() > 0 || n.GetVersions() != nil
}

// A reason of more than LongReason bytes is printed below the table of nodes, since it would make the table too wide.
const LongReason = 40

// NodeState returns "up" or "down", followed by any special conditions of the node.
func NodeState(n *sharddv1.NodeInfo) string {
	if Removed(n) {
		return "removed"
	}
	if Retired(n) {
		return "retired"
	}
	state := "up"
	if !n.GetAlive() {
		state = "down"
		if n.GetLastSeenMs() > 0 {
			state += ", seen " + ago(n.GetLastSeenMs())
		}
	}
	if n.GetMetaLeader() {
		state += ", leads meta"
	}
	if k := n.GetCommission(); k != "" {
		state += ", " + k
	}
	if d := n.GetDraining(); d != "" && d != "none" {
		state += ", draining of " + d
	}
	if u := n.GetUnhealthy(); len(u) > LongReason {
		name, _, _ := strings.Cut(u, ":")
		state += ", UNHEALTHY: " + name[:min(len(name), LongReason)]
	} else if u != "" {
		state += ", UNHEALTHY: " + u
	}
	return state
}

// Removed reports whether a node was removed from the cluster. Lists still show it, and no count includes it.
func Removed(n *sharddv1.NodeInfo) bool { return n.GetCommission() == "removed" }

// Retired reports whether another node has replaced a node. It is no member until it returns.
func Retired(n *sharddv1.NodeInfo) bool { return n.GetCommission() == "retired" }

// NodesUp counts the members that are up, and all members.
func NodesUp(nodes []*sharddv1.NodeInfo) (up, all int) {
	for _, n := range nodes {
		if !Removed(n) && !Retired(n) {
			all++
		}
		if n.GetAlive() && !Removed(n) {
			up++
		}
	}
	return up, all
}

// NodeCPU returns the CPU use of a node, as a percentage of one core.
func NodeCPU(n *sharddv1.NodeInfo) string {
	if n.GetCpuMillis() == 0 {
		return "-" // not reported
	}
	return Cores(float64(n.GetCpuMillis()) / 1000)
}

// DiskFree is the free space, followed by the disk's level if that is not ok.
func DiskFree(n *sharddv1.NodeInfo) string {
	if n.GetDiskFreeBytes() == 0 && n.GetDiskLevel() == "" {
		return "-" // not reported
	}
	free := cli.Bytes(n.GetDiskFreeBytes())
	if l := n.GetDiskLevel(); l != "" && l != "ok" {
		free += " " + strings.ToUpper(l)
	}
	return free
}

// tlsJSON is a node's TLS in JSON output.
type tlsJSON struct {
	Mode    string     `json:"mode"`              // off, accept or require
	Expires *time.Time `json:"expires,omitempty"` // of the certificate
	// PlainAgoMS is how long ago a connection without TLS came, in mode accept.
	PlainAgoMS uint64 `json:"plain_ago_ms,omitempty"`
}

func toTLSJSON(t *sharddv1.TLS) *tlsJSON {
	if t == nil {
		return nil
	}
	out := &tlsJSON{Mode: t.GetMode(), PlainAgoMS: t.GetPlainAgoMs()}
	if ms := t.GetExpiresMs(); ms != 0 {
		out.Expires = new(time.UnixMilli(int64(ms)).UTC())
	}
	return out
}

// NodeNames returns "n1 n2".
func NodeNames(ids []uint64) string { return strings.Join(ListOf(ids, NodeName), " ") }

type VersionsJSON struct {
	Least    uint32 `json:"least"`
	Greatest uint32 `json:"greatest"`
	Accepted uint32 `json:"accepted"` // a release that does not support this version rejects the data directory
}

func ToVersionsJSON(v *sharddv1.Versions) VersionsJSON {
	return VersionsJSON{v.GetLeast(), v.GetGreatest(), v.GetAccepted()}
}
