package pki

import (
	"crypto/x509"
	"fmt"
	"regexp"
	"strconv"
	"sync"

	"github.com/shardd/shardd/internal/base"
)

// PodIDStep is the distance between the node ids of one pod.
//
// An issuer such as cert-manager knows the name of a pod, but not the id of the node in it, which changes with the volume. Nodes must
// still check that a peer has the id that it claims. A table of names would have to reach every node before the first message, even
// one that needs this very peer to give the meta shard a quorum. So the name itself decides: the pod db-2 owns the ids 3, 1003, 2003
// and so on, and each new volume takes the first one that is unused.
//
// The name cannot tell the nodes of one pod apart. [Removals] does that by the time at which a certificate was issued.
const PodIDStep = 1000

var podName = regexp.MustCompile(`^[a-z0-9][a-z0-9.-]*-(0|[1-9][0-9]*)$`)

// PodIdentity returns the identity of a StatefulSet's pod.
func PodIdentity(cluster base.ClusterID, name string) (Identity, error) {
	if match := podName.FindStringSubmatch(name); match != nil && base.CheckNodeName(name) == nil {
		if ordinal, err := strconv.Atoi(match[1]); err == nil && ordinal < PodIDStep-1 {
			return Identity{Cluster: cluster, Node: base.StoreID(ordinal + 1), Pod: name}, nil
		}
	}
	return Identity{}, fmt.Errorf("want the name of a StatefulSet's pod, such as db-2, with an ordinal below %d", PodIDStep-1)
}

// SamePod reports whether two node ids belong to the same pod.
func SamePod(a, b base.StoreID) bool { return a%PodIDStep == b%PodIDStep }

// Covers reports whether the owner of a certificate may act as a node.
func (id Identity) Covers(node base.StoreID) bool {
	return id.Node == node || id.Pod != "" && SamePod(id.Node, node)
}

// Issued returns the start of a certificate's validity, in Unix seconds. It is at least 1.
func Issued(c *x509.Certificate) uint64 { return uint64(max(c.NotBefore.Unix(), 1)) }

// Removals knows which certificates of a pod belong to a node that was removed from the cluster.
//
// Suppose that n3 is removed from the pod db-2, and n1003 joins there. Both have certificates for db-2, so the key of n3 could act as
// n1003, or join again. A removal therefore comes with a time. A certificate of the pod that was issued until then counts as one that
// names n3 alone, and is refused wherever those are.
//
// The zero value and nil know no removal. It is safe for concurrent use.
type Removals struct {
	mu    sync.RWMutex
	byPod map[base.StoreID]removal // the latest, by the first id of the pod
}

type removal struct {
	node   base.StoreID
	issued uint64
}

// Add records that the certificates of a node's pod belong to that node, if Issued returns at most issued for them.
func (r *Removals) Add(node base.StoreID, issued uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if issued <= r.byPod[node%PodIDStep].issued {
		return
	}
	if r.byPod == nil {
		r.byPod = make(map[base.StoreID]removal)
	}
	r.byPod[node%PodIDStep] = removal{node, issued}
}

// Owner returns to whom a certificate that names id belongs.
func (r *Removals) Owner(id Identity, c *x509.Certificate) Identity {
	if r == nil || id.Pod == "" {
		return id
	}
	r.mu.RLock()
	defer r.mu.RUnlock()
	if last := r.byPod[id.Node]; Issued(c) <= last.issued {
		return Identity{Cluster: id.Cluster, Node: last.node}
	}
	return id
}
