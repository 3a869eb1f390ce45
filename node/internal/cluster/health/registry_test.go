package health

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

func summary(checks []*pb.HealthCheck) string {
	var out []string
	for _, c := range checks {
		out = append(out, fmt.Sprintf("%s=%v", c.Name, c.Ok))
	}
	return strings.Join(out, " ")
}

func TestTheScopeDecidesWhereAFailureAppears(t *testing.T) {
	var r Registry
	fail := func() Result { return Fail("broken") }
	r.Add("ready", Readiness, fail)
	r.Add("tolerated", Readiness, func() Result { return Result{Detail: "broken", Tolerated: true} })
	r.Add("absent", Readiness, func() Result { return Result{} })
	r.Add("advisory", Advisory|Placement, fail)
	r.Add("node", Node, fail)
	r.Add("finding", Finding, fail)
	r.Add("both", Finding|Metric, fail)
	for _, tc := range []struct{ got, want string }{
		{summary(r.Readiness()), "ready=false tolerated=true advisory=true"},
		{r.Readiness()[2].Detail, "not counted: broken"},
		{r.Ready().Error(), "ready: broken"},
		{r.Unfit(), "advisory: broken"},
		{summary(r.Checks()), "ready=false tolerated=false advisory=false node=false"},
		{summary(r.Findings()), "finding=false both=false"},
	} {
		if tc.got != tc.want {
			t.Errorf("got %q, want %q", tc.got, tc.want)
		}
	}
	reg := prometheus.NewRegistry()
	reg.MustRegister(&r)
	families, err := reg.Gather()
	if err != nil || len(families[0].Metric) != 5 || families[0].Metric[0].Gauge.GetValue() != 1 {
		t.Errorf("metrics: %v, %v", families, err)
	}
}

func TestASilentMetaShardMakesANodeUnreadyOnlyAtItsStartOrIfItIsCutOff(t *testing.T) {
	const s = time.Second
	for _, tc := range []struct {
		lastReport, now       time.Duration
		leader, ok, tolerated bool
	}{
		{0, time.Hour, true, false, false},
		{2 * s, 3 * s, true, true, false},
		{2 * s, 4*s + metaSilence, false, false, true},
		{2 * s, time.Hour, true, false, true},
		{2 * s, 4*s + cutOffAfter, false, false, false},
	} {
		r := Meta(tc.lastReport, tc.now, s, func() error { return nil }, func() bool { return tc.leader })
		if r.OK != tc.ok || r.Tolerated != tc.tolerated {
			t.Errorf("%+v: %+v", tc, r)
		}
	}
}
