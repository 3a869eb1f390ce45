package shares

import (
	"strings"
	"testing"
)

func TestOwnersTakeTurns(t *testing.T) {
	var q Queue[string]
	for range 2 {
		for item := range strings.FieldsSeq("a1 a2 a3 b1 c1 c2") {
			q.Push(item[:1], item)
		}
		if got := strings.Join(q.Drain(), " "); got != "a1 b1 c1 a2 c2 a3" || len(q.lanes) > 0 {
			t.Errorf("got %s, and %d lanes are left", got, len(q.lanes))
		}
	}
}
