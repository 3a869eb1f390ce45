// Package raftseed makes the election timeouts of etcd's Raft library repeatable. Only tests import it.
package raftseed

import (
	"math/rand"
	"sync"
	_ "unsafe" // for linkname

	_ "go.etcd.io/etcd/raft/v3" // globalRand
)

// lockedRand has the layout of raft's type of that name.
type lockedRand struct {
	mu   sync.Mutex
	rand *rand.Rand
}

// raftRand is the hidden source of raft's election jitter.
//
//go:linkname raftRand go.etcd.io/etcd/raft/v3.globalRand
var raftRand *lockedRand

// Set seeds the election jitter of all Raft groups in the process.
func Set(seed int64) {
	raftRand.mu.Lock()
	defer raftRand.mu.Unlock()
	raftRand.rand = rand.New(rand.NewSource(seed))
}
