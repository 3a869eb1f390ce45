package verdict

import (
	"fmt"
	"strings"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/keyfile"
)

// Encryption describes under which keys the files of a node are, and what the node is doing about it.
func Encryption(r *pb.EncryptionResponse) string {
	var parts []string
	for _, u := range r.GetUses() {
		parts = append(parts, fmt.Sprintf("%.1f MiB %s", float64(u.GetBytes())/(1<<20), underKey(u.GetKey())))
	}
	text := strings.Join(parts, ", ")
	switch {
	case r.GetBlocked() != "":
		return text + "; the conversion is blocked: " + r.GetBlocked()
	case r.GetUnconvertedBytes() > 0:
		return text + "; converting until all is " + underKey(r.GetCurrentKey())
	}
	return text
}

func underKey(id string) string {
	if id == keyfile.None {
		return "in clear"
	}
	return "under the key " + id
}
