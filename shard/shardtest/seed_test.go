package shardtest

import (
	"math/rand"
	"sync"
	"testing"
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

func seedRaft(seed int64) {
	raftRand.mu.Lock()
	defer raftRand.mu.Unlock()
	raftRand.rand = rand.New(rand.NewSource(seed))
}

// fewerIfShort returns n, or a third of it with -short.
func fewerIfShort(n int) int {
	if testing.Short() {
		return (n + 2) / 3
	}
	return n
}
