package render

import (
	"cmp"
	"fmt"
	"strings"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
)

// DriverState is the driver's state with its reason: "running", "waiting: for reports of n2".
func DriverState(b *sharddv1.BalanceStatusResponse) string {
	s := cmp.Or(b.GetState(), "unknown")
	if d := strings.TrimSpace(b.GetDetail()); d != "" && !strings.HasPrefix(d, "paused: ") { // the pauses have their own line
		s += ": " + Printable(d)
	}
	return s
}

// DriverNeeds lists the counts that the driver reports, as in "3 short of voters, 1 misplaced". It tells ordinary work from problems.
// A shard that is only in the wrong place is waiting for its turn while the driver is busy, and is a problem if the driver is not.
func DriverNeeds(b *sharddv1.BalanceStatusResponse) (work, problems string) {
	var toDo, wrong []string
	for _, p := range b.GetProblems() {
		list := &wrong
		switch p.GetWhat() {
		case "to split", "to merge":
			list = &toDo
		case "misplaced", "badly spread", "led from the wrong node", "too many replicas":
			if len(b.GetRunning()) > 0 {
				list = &toDo
			}
		}
		if p.GetCount() > 0 {
			*list = append(*list, fmt.Sprintf("%d %s", p.GetCount(), p.GetWhat()))
		}
	}
	return strings.Join(toDo, ", "), strings.Join(wrong, ", ")
}

// OperatorName is a job's name, or t1, t2 and so on for a transfer; an operator that is about to begin has none yet.
func OperatorName(id uint64) string {
	switch {
	case id == 0:
		return "-"
	case id >= admin.FirstTransfer:
		return fmt.Sprintf("t%d", id-admin.FirstTransfer)
	}
	return JobName(id)
}

type CandidateJSON struct {
	What    string  `json:"what"`
	Verdict string  `json:"verdict"` // chosen, or the filter that rejected it
	Detail  string  `json:"detail,omitempty"`
	Score   float64 `json:"score,omitempty"`
}

func ToCandidatesJSON(candidates []*sharddv1.Candidate) []CandidateJSON {
	return ListOf(candidates, func(k *sharddv1.Candidate) CandidateJSON {
		return CandidateJSON{What: k.GetWhat(), Verdict: k.GetVerdict(), Detail: k.GetDetail(), Score: k.GetScore()}
	})
}

// CandidateTable lists the candidates that the placement driver considered, if there are any.
func CandidateTable(candidates []*sharddv1.Candidate, indent string) string {
	if len(candidates) == 0 {
		return ""
	}
	return candidateColumns.Indented(candidates, indent)
}

var candidateColumns = Columns[*sharddv1.Candidate]{
	{Header: "CANDIDATE", Value: func(k *sharddv1.Candidate) string { return Printable(k.GetWhat()) }},
	{Header: "VERDICT", Value: (*sharddv1.Candidate).GetVerdict},
	{Header: "SCORE", Value: func(k *sharddv1.Candidate) string {
		return fmt.Sprintf("%.3g", k.GetScore())
	}, OnlyIf: scored, ShowIf: Any(scored)},
	{Header: "DETAIL", Value: func(k *sharddv1.Candidate) string { return Printable(k.GetDetail()) }},
}

func scored(k *sharddv1.Candidate) bool { return k.GetScore() != 0 }

// ProblemCounts returns the number of shards with each kind of problem.
func ProblemCounts(b *sharddv1.BalanceStatusResponse) map[string]uint64 {
	counts := map[string]uint64{}
	for _, p := range b.GetProblems() {
		counts[p.GetWhat()] = p.GetCount()
	}
	return counts
}
