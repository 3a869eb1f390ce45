package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"syscall"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/rpc"
)

// searchTimeout bounds each step of searchFailed. It outlasts an attempt to connect.
const searchTimeout = rpc.DialTimeout + time.Second

// search is what this machine has found out about the nodes that were named as failed.
type search struct {
	alive     []string // a sentence for each node that responds
	unchecked []string // the reasons why a node may be running although it did not respond
}

// searchFailed calls the failed nodes from this machine. A survivor cannot tell a lost majority from one that it is cut off from,
// and a recovery would destroy the latter. The calls use no tunnel, because that would only repeat the survivor's view.
func searchFailed(ctx context.Context, o *env.Conn, failed []uint64) (s search, err error) {
	a, err := o.OpenDirect()
	if err != nil {
		return s, err
	}
	defer a.Close()
	survivor, addrs, err := knownAddresses(ctx, a, failed)
	if err != nil {
		return s, o.Explain(ctx, err)
	}
	type reply struct {
		status *sharddv1.NodeStatusResponse
		err    error
	}
	// An endpoint may be a forwarded port to a failed node. The survivor's address shows whether this machine reaches any node.
	targets := slices.AppendSeq(append(slices.Clone(o.Endpoints), survivor.GetAddress()), maps.Values(addrs))
	ask, cancel := context.WithTimeout(ctx, searchTimeout)
	defer cancel()
	replies := ctxutil.Gather(targets, func(addr string) reply {
		st, err := a.At(addr).NodeStatus(ask)
		return reply{st, err}
	})
	replyAt := func(addr string) reply { return replies[slices.Index(targets, addr)] }
	is := func(r reply, id uint64) bool {
		return r.status.GetClusterId() == survivor.GetClusterId() && r.status.GetNodeId() == id
	}
	for _, id := range failed {
		name, addr := render.NodeName(id), addrs[id]
		switch at := slices.IndexFunc(replies, func(r reply) bool { return is(r, id) }); {
		case at >= 0:
			s.alive = append(s.alive, fmt.Sprintf("%s is alive: it answers this machine at %s, although the other nodes cannot reach it",
				name, targets[at]))
		case addr == "":
			s.unchecked = append(s.unchecked, fmt.Sprintf("%s: %s did not report its address", name, render.NodeName(survivor.GetNodeId())))
		case !is(replyAt(survivor.GetAddress()), survivor.GetNodeId()):
			s.unchecked = append(s.unchecked, fmt.Sprintf("%s at %s: even %s, which is running, cannot be reached at its own address from here",
				name, addr, render.NodeName(survivor.GetNodeId())))
		case rejects(replyAt(addr).err):
			s.unchecked = append(s.unchecked, fmt.Sprintf("%s: a process runs at %s, but does not say which node it is: %s",
				name, addr, env.DialReason(replyAt(addr).err.Error())))
		case isSilence(replyAt(addr).err):
			s.unchecked = append(s.unchecked, fmt.Sprintf("%s: nothing responds at %s, but this machine may be cut off from it too", name, addr))
		}
	}
	return s, o.Explain(ctx, ctx.Err())
}

// rejects reports whether an error shows that a server is running.
func rejects(err error) bool { return err != nil && (!env.Retryable(err) || rpc.TLSMismatch(err)) }

// isSilence reports whether a call has failed without the word of the other machine that no process listens. gRPC keeps only the text
// of that error.
func isSilence(err error) bool {
	return err != nil && !strings.Contains(err.Error(), syscall.ECONNREFUSED.Error())
}

// knownAddresses returns a member of the cluster, and the addresses that it has for some nodes. It needs no quorum.
func knownAddresses(ctx context.Context, a *admin.Client, of []uint64) (*sharddv1.NodeStatusResponse, map[uint64]string, error) {
	// Only a member serves this call, and the client accepts only nodes of its cluster afterwards.
	if _, err := a.RecoveryStatus(ctx); err != nil && !errors.Is(err, admin.ErrNotFound) {
		return nil, nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, searchTimeout)
	defer cancel()
	report, err := a.Diagnose(ctx, 0)
	addrs := make(map[uint64]string)
	for _, p := range report.GetPeers() {
		if slices.Contains(of, p.GetNodeId()) {
			addrs[p.GetNodeId()] = p.GetAddress()
		}
	}
	return report.GetStatus(), addrs, err
}

// warning returns the text that precedes a plan if the search proves nothing about some nodes.
func (s search) warning() string {
	if len(s.unchecked) == 0 {
		return ""
	}
	return "WARNING: this machine cannot check that the failed nodes are down.\n" + render.Indent(s.unchecked) +
		"If they are only cut off, a recovery destroys the writes that they have acknowledged since.\n" +
		"Make sure that they are switched off, or add an address or a forwarded port for each to --endpoints.\n\n"
}
