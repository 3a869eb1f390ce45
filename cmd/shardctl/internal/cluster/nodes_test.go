package cluster

import (
	"strings"
	"testing"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

func TestRetiredNodesAddNoRowForScripts(t *testing.T) {
	resp := &sharddv1.ListNodesResponse{
		Nodes:        []node{{NodeId: 1, Alive: true, MetaLeader: true}},
		RetiredNodes: []node{{NodeId: 3, Commission: "retired"}},
	}
	if nodes, text := nodeList(resp, false, false); len(nodes) != 1 || text != nodeTable(resp.Nodes) {
		t.Errorf("piped:\n%s", text)
	}
	if nodes, text := nodeList(resp, true, false); len(nodes) != 2 || strings.Count(text, "\n") != 3 || !strings.Contains(text, "retired") {
		t.Errorf("piped, with --all:\n%s", text)
	}
	if nodes, text := nodeList(resp, false, true); len(nodes) != 1 || !strings.Contains(text, "`shardctl nodes remove n3 --dead`") {
		t.Errorf("on a terminal:\n%s", text)
	}
}
