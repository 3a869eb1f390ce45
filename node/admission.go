package node

import (
	"fmt"
	"strings"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/shard/admission"
)

// lostPressure is the pressure from which admission does not hold the backlog where it should.
const lostPressure = 3

// admissionFinding says whether writes are held back, and for whose compactions. A store that limits writes works as it
// should, as under every bulk load. The finding fails only if the backlog has grown far beyond that all the same.
func admissionFinding(self base.StoreID, a shard.Admission) *pb.HealthCheck {
	rate := func(r float64) string { return fmt.Sprintf("%.1f MiB/s", r/(1<<20)) }
	b := &a.Backlog
	backlog := fmt.Sprintf("L0 has %d sublevels of %d, the debt is %d MiB of %d", b.Sublevels, admission.TargetSublevels,
		b.DebtBytes>>20, b.DebtLimit>>20)
	var says []string
	switch {
	case b.Blocked != "":
		says = append(says, fmt.Sprintf("compactions cannot run, %s: writes are not limited for them; %s", b.Blocked, backlog))
	case a.Off:
		says = append(says, "off (--admission=false); "+backlog)
	case a.Rate > 0:
		says = append(says, fmt.Sprintf("this node takes %s of writes, as compactions have fallen behind and keep up with %s "+
			"(if it lasts, add nodes, or give this one a faster disk or more processors); %s", rate(a.Rate), rate(a.Capacity), backlog))
	case a.Pressure >= 1:
		says = append(says, "compactions are behind, and their rate is being measured; "+backlog)
	}
	var others []string
	for _, l := range a.Limits {
		if l.Store != self {
			others = append(others, fmt.Sprintf("%s takes %s", l.Store, rate(l.Rate)))
		}
	}
	if len(others) > 0 {
		says = append(says, "followers are behind with compactions: from the leaders here "+strings.Join(others, ", "))
	}
	if a.Wait > 0 {
		says = append(says, fmt.Sprintf("writes wait here for %s", a.Wait.Round(time.Millisecond)))
	}
	if len(says) == 0 {
		says = append(says, "writes are not limited")
	}
	return &pb.HealthCheck{Name: "admission", Ok: a.Pressure < lostPressure, Detail: strings.Join(says, "; ")}
}
