package lint

import (
	"strings"
	"testing"
)

// The modules of one release of etcd compile only with each other. If go.mod required one of them, Go would force that version on
// each program that imports Shardd. Raft is the exception, because etcd's client does not use it. e2e/etcd/beside.sh builds such programs.
func TestTheModuleRequiresNoPartOfEtcdsClient(t *testing.T) {
	for line := range strings.Lines(string(read(t, "go.mod"))) {
		if strings.Contains(line, "go.etcd.io/etcd/") && !strings.Contains(line, "go.etcd.io/etcd/raft/v3 ") {
			t.Errorf("go.mod requires %s: import internal/etcd/protocol instead, and run go mod tidy", strings.TrimSpace(line))
		}
	}
}
