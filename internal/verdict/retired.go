package verdict

import (
	"fmt"
	"strings"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

// Retired names the retired nodes, and says how to remove them. It returns "" if there are none.
func Retired(nodes []*pb.NodeInfo) string {
	var names []string
	for _, n := range nodes[:min(len(nodes), FewNodes)] {
		names = append(names, base.StoreID(n.GetNodeId()).String())
	}
	if more := len(nodes) - len(names); more > 0 {
		names = append(names, fmt.Sprintf("and %d more", more))
	}
	switch len(nodes) {
	case 0:
		return ""
	case 1:
		return fmt.Sprintf("%s is retired, and can return with its volume; to prevent that, run `shardctl nodes remove %[1]s --dead`", names[0])
	}
	return fmt.Sprintf("%s are retired, and can return with their volumes; to prevent that, run `shardctl nodes remove NODE --dead`",
		strings.Join(names, " "))
}
