package diagnose

import (
	"testing"

	"github.com/shardd/shardd/internal/verdict"
)

func TestWhyWritesNamesASlowNode(t *testing.T) {
	got := checksOfWrites([]verdict.Check{
		{Where: "n1", Name: "speed", OK: true}, {Where: "n2", Name: "speed", Detail: "a slow disk"}, {Where: "n3", Name: "certificate"},
	})
	if len(got) != 1 || got[0].Where != "n2" || got[0].Detail != "a slow disk" {
		t.Errorf("it shows %+v", got)
	}
}
