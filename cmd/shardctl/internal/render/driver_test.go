package render

import (
	"testing"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

func TestOrdinaryWorkIsNoProblem(t *testing.T) {
	b := &sharddv1.BalanceStatusResponse{Problems: []*sharddv1.Count{
		{What: "misplaced", Count: 3}, {What: "short of voters", Count: 1}, {What: "to split", Count: 2},
	}}
	if work, problems := DriverNeeds(b); work != "2 to split" || problems != "3 misplaced, 1 short of voters" {
		t.Errorf("an idle driver has the work %q and the problems %q", work, problems)
	}
	b.Running = []*sharddv1.Operator{{Kind: "move"}}
	if work, problems := DriverNeeds(b); work != "3 misplaced, 2 to split" || problems != "1 short of voters" {
		t.Errorf("a busy driver has the work %q and the problems %q", work, problems)
	}
}
