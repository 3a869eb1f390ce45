package diagnose

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/doctor"
	"github.com/shardd/shardd/internal/verdict"
)

// survey is what all nodes have measured, and the way to each of them.
type survey struct {
	doctor.Cluster
	endpoint map[*doctor.Node]string // of the nodes that are endpoints, which may differ from their addresses
}

// takeSurvey has every node measure, within the time-out. It asks the endpoints first, and then the members that the meta
// shard or the endpoints know of. It fails only if no endpoint answers or the caller is denied.
func takeSurvey(ctx context.Context, o *env.Conn, a *admin.Client) (*survey, error) {
	ctx, cancel := context.WithTimeout(ctx, o.Timeout)
	defer cancel()
	first, cancel := context.WithTimeout(ctx, o.Timeout*2/5)
	defer cancel()
	s := &survey{endpoint: make(map[*doctor.Node]string)}
	var listed []*sharddv1.NodeInfo
	var wg sync.WaitGroup
	wg.Go(func() {
		var err error
		if listed, err = a.ListNodes(first); err != nil {
			s.MetaError = cause(err)
			return
		}
		s.Driver, _ = a.BalanceStatus(first) // without it, its check is skipped
	})
	endpoints, errs := make([]*doctor.Node, len(o.Endpoints)), make([]error, len(o.Endpoints))
	for i, e := range o.Endpoints {
		wg.Go(func() { endpoints[i], errs[i] = surveyEndpoint(first, a, e) })
	}
	wg.Wait()
	if i := slices.IndexFunc(errs, env.DeniedByRules); i >= 0 {
		return nil, errs[i]
	}
	if !slices.Contains(errs, nil) && !errors.Is(ctx.Err(), context.Canceled) {
		return nil, o.Unreachable(errs[0])
	}

	members := make(map[uint64]*doctor.Node)
	var relay *doctor.Node
	for i, n := range endpoints {
		s.endpoint[n] = o.Endpoints[i]
		if n.ID != 0 {
			members[n.ID] = n
			if n.Report != nil {
				relay = cmp.Or(relay, n)
			}
		}
	}
	for _, n := range listed {
		if id := n.GetNodeId(); members[id] == nil && !render.Removed(n) {
			members[id] = &doctor.Node{ID: id, Name: n.GetName(), Address: n.GetAddress(), Version: n.GetVersion(),
				WayOut: verdict.WayOut(n)}
		}
	}
	for _, n := range endpoints {
		for _, p := range n.Report.GetPeers() {
			if id := p.GetNodeId(); members[id] == nil && s.MetaError != "" {
				members[id] = &doctor.Node{ID: id, Address: p.GetAddress()}
			}
		}
	}
	for _, n := range members {
		s.Nodes = append(s.Nodes, n)
		if s.endpoint[n] == "" {
			wg.Go(func() { surveyMember(ctx, a, n, s.endpoint[relay], o.Timeout/5) })
		}
	}
	wg.Wait()
	slices.SortFunc(s.Nodes, func(a, b *doctor.Node) int { return cmp.Compare(a.ID, b.ID) })
	for _, n := range endpoints {
		if n.ID == 0 && !slices.ContainsFunc(s.Nodes, func(m *doctor.Node) bool { return m.Address == n.Address }) {
			s.Nodes = append(s.Nodes, n)
		}
	}
	if errors.Is(ctx.Err(), context.Canceled) {
		return nil, ctx.Err()
	}
	return s, nil
}

// surveyEndpoint queries the node at an address. The node has an id only if it has answered.
func surveyEndpoint(ctx context.Context, a *admin.Client, address string) (*doctor.Node, error) {
	r, err := a.At(address).Diagnose(ctx, 0)
	st := r.GetStatus()
	if errors.Is(err, admin.ErrUnsupported) {
		st, err = a.At(address).NodeStatus(ctx)
	}
	if err != nil {
		return &doctor.Node{Address: address, Error: cause(err)}, err
	}
	n := &doctor.Node{ID: st.GetNodeId(), Address: st.GetAddress()}
	takeReport(n, st, r)
	return n, nil
}

// surveyMember asks a node at its address or, if it does not answer there within timeout, through the endpoint relay.
func surveyMember(ctx context.Context, a *admin.Client, n *doctor.Node, relay string, timeout time.Duration) {
	direct, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if st, err := a.At(n.Address).NodeStatus(direct); err != nil || st.GetNodeId() != n.ID {
		n.Relay = relay
		if err != nil {
			n.DirectError = cause(err)
		}
	}
	r, err := a.At(cmp.Or(n.Relay, n.Address)).Diagnose(ctx, n.ID)
	if err == nil {
		takeReport(n, r.GetStatus(), r)
	} else if !errors.Is(err, admin.ErrUnsupported) {
		n.Error = cause(err)
	}
}

func takeReport(n *doctor.Node, st *sharddv1.NodeStatusResponse, r *sharddv1.DiagnoseResponse) {
	n.Name, n.Version, n.Report = st.GetName(), st.GetVersion(), r
	for _, p := range r.GetPeers() {
		if why, ok := strings.CutPrefix(p.GetError(), verdict.NoNewConnection); ok {
			p.Error = verdict.NoNewConnection + env.DialReason(why)
		} else {
			p.Error = env.DialReason(p.GetError())
		}
	}
}

// cause is what a node or its connection has said, without the advice of the admin client.
func cause(err error) string {
	if errors.Is(err, admin.ErrTimedOut) {
		return "timed out"
	}
	if e := new(admin.Error); errors.As(err, &e) && e.Err != nil {
		return env.DialReason(strings.TrimPrefix(e.Err.Error(), strings.Join(e.Endpoints, ", ")+": "))
	}
	return env.DialReason(err.Error())
}
