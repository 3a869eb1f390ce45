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
		parts = append(parts, size(u.GetBytes())+" "+underKey(u.GetKey()))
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

// size rounds up, so that a few bytes in clear never look like none.
func size(bytes uint64) string {
	if bytes < 1<<20 {
		return fmt.Sprint((bytes+1<<10-1)>>10, " KiB")
	}
	return fmt.Sprint((bytes+1<<20-1)>>20, " MiB")
}

func underKey(id string) string {
	if id == keyfile.None {
		return "in clear"
	}
	return "under the key " + id
}
