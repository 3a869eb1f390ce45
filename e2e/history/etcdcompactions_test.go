package history

import (
	"fmt"
	"strings"
	"testing"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// In the example, the put of revision 3 begins at 2 s, and a read that returns at 8.5 s finds revision 2 compacted. The four versions
// that exist by then have 98 bytes each.
func TestOnlyItsLimitsLetAKeyspaceCompactItself(t *testing.T) {
	const unexplained = "neither a client nor a limit"
	refuseRead := func(e *etcdExample, at float64, rev int64) {
		e.calls[fmt.Sprint("refused read of ", rev)] = &EtcdCall{
			Call: second(at), Return: second(at + 0.1), Request: txnOf(rangeAt(rev)), Err: etcdpb.ErrCompacted,
		}
	}
	for _, c := range []struct {
		name   string
		limits EtcdLimits
		change func(*etcdExample)
		want   string // empty if the history is valid
	}{
		{name: "no limits", want: unexplained},
		{name: "an old revision", limits: EtcdLimits{HistoryAge: second(6)}},
		{name: "a young revision", limits: EtcdLimits{HistoryAge: second(7)}, want: unexplained},
		{name: "near the quota", limits: EtcdLimits{Quota: 5 * 98}},
		{name: "far from the quota", limits: EtcdLimits{Quota: 10 * 98}, want: unexplained},
		{
			name: "the quota counts no version that is known to be compacted", limits: EtcdLimits{Quota: 5 * 98}, want: unexplained,
			change: func(e *etcdExample) {
				refuseRead(e, 20.5, 5)
				refuseRead(e, 23, 6)
			},
		},
		{
			name: "a watch of a young revision", limits: EtcdLimits{HistoryAge: second(6)}, want: unexplained,
			change: func(e *etcdExample) { e.ofA.Responses = append(e.ofA.Responses[:1], compactedAt(9, 4)) },
		},
		{
			name: "a compacted revision comes back", limits: EtcdLimits{HistoryAge: second(6)}, want: "read of the compacted revision 2",
			change: func(e *etcdExample) { e.move("past read", 9) },
		},
	} {
		e := newEtcdExample()
		delete(e.calls, "compact")
		e.limits = c.limits
		if c.change != nil {
			c.change(e)
		}
		if err := e.check(); (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got %v, want %q", c.name, err, c.want)
		}
	}
}
