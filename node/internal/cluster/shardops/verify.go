package shardops

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/shard"
)

// A verification compares the replicas of a shard in three steps:
//
//	start    the leader proposes an entry, and every replica computes checksums of its data at that index (checksums.go)
//	collect  the client polls the members until each has a result or stops making progress
//	compare  the client compares the checksums, span by span in key order
//
// Only two checksums that disagree are a difference. A replica without a checksum proves nothing. If it may have one the next time,
// the verification starts again. That is the case for a replica that a split has not created yet, and for one that has skipped the
// entry because of a Raft snapshot. A learner that has not received its data yet has nothing to compare.

const (
	verifyAttempts = 3
	// The interval between polls doubles from minVerifyPoll to maxVerifyPoll, so that a small shard finishes quickly.
	minVerifyPoll = 5 * time.Millisecond
	maxVerifyPoll = 100 * time.Millisecond
	// A long comparison is polled less often, up to slowVerifyPoll, because one node polls those of the whole cluster.
	slowVerifyPoll = time.Second
	// skippedAfterPolls is the number of polls for which a replica may be past the index without a checksum before it counts
	// as having skipped the entry. A checksum is registered shortly after the index is applied.
	skippedAfterPolls = 5
	// verifyStallTimeout is how long a replica may make no progress.
	verifyStallTimeout = 30 * time.Second
	// missingTimeout is how long one attempt waits for a node to create its replica.
	missingTimeout = 10 * time.Second
)

// Verify compares all replicas of a shard, and returns a line for each difference. If some replica could not be compared, it
// returns an error that says why, together with the differences between the others. rate limits the bytes per second that each
// node reads; 0 leaves that to the node's governor. report may be nil.
func (c *Client) Verify(ctx context.Context, id base.ShardID, rate uint64, report func(placement.VerifyProgress)) (
	differences []string, err error) {
	for attempt := 1; ; attempt++ {
		run, err := c.startVerification(ctx, id, rate)
		if err != nil {
			return nil, err
		}
		if err := run.collect(ctx, report); err != nil {
			return nil, err
		}
		if run.incomplete() == nil {
			return run.compare(), nil
		}
		now, err := c.Status(ctx, id)
		if err != nil {
			return run.compare(), err
		}
		run.dropDeparted(now.Desc)
		differences = run.compare()
		again := slices.ContainsFunc(run.members, func(p *verifiedReplica) bool { return p.again })
		if !again || len(differences) > 0 || attempt == verifyAttempts {
			return differences, run.incomplete()
		}
	}
}

// Verify implements InternalService. It proposes the entry at which the replicas compute their checksums.
func (s *Server) Verify(ctx context.Context, req *pb.VerifyRequest) (*pb.VerifyResponse, error) {
	id, index, err := s.store.Verify(ctx, base.ShardID(req.ShardId), req.BytesPerSecond)
	if refused, ok := errors.AsType[*shard.ChangeError](err); ok && refused.Retry || errors.Is(err, shard.ErrAmbiguousChange) {
		// An extra checksum is harmless, so the caller may retry even if the entry was proposed.
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	if err != nil {
		leader, err := redirect(cluster.LeadStatus(err))
		return &pb.VerifyResponse{NotLeader: true, Leader: leader}, err
	}
	return &pb.VerifyResponse{VerifyId: id, Index: index}, nil
}

// verification is one attempt to compare the replicas of a shard.
type verification struct {
	shards   *Client
	shard    base.ShardID
	id       uint64
	index    uint64
	desc     *base.Descriptor
	members  []*verifiedReplica
	interval time.Duration // until the next poll
}

// verifiedReplica is the progress of one replica in a verification.
type verifiedReplica struct {
	replica base.ReplicaDesc
	resp    *pb.ChecksumResponse
	why     string // why the replica has no checksum
	again   bool   // another attempt may get a checksum
	empty   bool   // the replica is a learner without data
	over    bool   // the replica needs no more polls

	moved   time.Duration // Boot time of the last progress
	unknown int           // polls that found the replica past the index without a checksum
	lastErr string
}

func (p *verifiedReplica) String() string {
	return fmt.Sprintf("replica %s on %s", p.replica.Replica, p.replica.Store)
}

func (c *Client) startVerification(ctx context.Context, id base.ShardID, rate uint64) (*verification, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*cluster.LeaderTimeout)
	defer cancel()
	v := &verification{shards: c, shard: id}
	req := &pb.VerifyRequest{ClusterId: c.clusterID(), ShardId: uint64(id), BytesPerSecond: rate}
	for v.desc == nil {
		resp, at, err := cluster.CallLeader(ctx, c.Routes, id, req, c.Local.Verify, pb.InternalServiceClient.Verify)
		if err != nil {
			return nil, err
		}
		v.id, v.index = resp.VerifyId, resp.Index
		if v.desc, err = c.appliedDescriptor(ctx, at, id); err != nil {
			ctxutil.Sleep(ctx, cluster.PollInterval) // the node no longer leads, or is down
		}
	}
	for _, r := range v.desc.Replicas {
		v.members = append(v.members, &verifiedReplica{replica: r, moved: c.Peers.Clock.Boot()})
	}
	return v, nil
}

// collect polls the members until each has a result or has failed.
func (v *verification) collect(ctx context.Context, report func(placement.VerifyProgress)) error {
	pauses := ctxutil.Backoff{First: minVerifyPoll, Most: maxVerifyPoll}
	for began := time.Now(); ; {
		v.interval = pauses.Next()
		var wg sync.WaitGroup
		for _, p := range v.members {
			if !p.over {
				wg.Go(func() { v.poll(ctx, p) })
			}
		}
		wg.Wait()
		open := 0
		var progress placement.VerifyProgress
		for _, p := range v.members {
			if !p.over {
				open++
				progress.Waiting = progress.Waiting || p.resp.GetState() != "running"
			}
			if p.resp != nil {
				progress.Done += p.resp.Bytes
				progress.Total += max(p.resp.TotalBytes, p.resp.Bytes)
			}
		}
		if report != nil {
			report(progress)
		}
		if open == 0 {
			return nil
		}
		if !ctxutil.Sleep(ctx, max(v.interval, min(time.Since(began)/32, slowVerifyPoll))) {
			return fmt.Errorf("verify %s: %w", v.shard, ctx.Err())
		}
	}
}

// poll updates the progress of one member.
func (v *verification) poll(ctx context.Context, p *verifiedReplica) {
	resp, err := v.checksumAt(ctx, p.replica.Store)
	now := v.shards.Peers.Clock.Boot()
	missing := status.Code(err) == codes.NotFound || err == nil && resp.Applied == 0
	switch {
	case missing && p.replica.Role == base.RoleLearner:
		p.over, p.empty = true, true
	case missing && now-p.moved > missingTimeout:
		p.over, p.again, p.why = true, true, "the node has not received the shard's data yet"
	case status.Code(err) == codes.FailedPrecondition:
		p.over, p.why = true, status.Convert(err).Message()
	case err != nil:
		p.lastErr = status.Convert(err).Message()
	default:
		if p.resp == nil || p.resp.State != resp.State || p.resp.Bytes != resp.Bytes || p.resp.Applied != resp.Applied ||
			resp.State == "waiting" { // the node is reading other shards first
			p.moved = now
		}
		p.resp, p.lastErr = resp, ""
		switch resp.State {
		case "done":
			p.over = true
		case "failed":
			p.over, p.why = true, resp.Error
		case "unknown":
			if resp.Applied >= v.index && v.interval == maxVerifyPoll {
				p.unknown++
			}
			if p.unknown >= skippedAfterPolls {
				p.over, p.again = true, true
				p.why = fmt.Sprintf("the replica has no checksum, because it restarted or received a Raft snapshot past index %d",
					v.index)
			}
		}
	}
	if !p.over && now-p.moved > verifyStallTimeout {
		p.over = true
		p.why = fmt.Sprintf("no progress for %s", verifyStallTimeout)
		switch {
		case p.lastErr != "":
			p.why += ": " + p.lastErr
		case p.resp != nil && p.resp.State == "unknown":
			p.why += fmt.Sprintf(": the replica has applied index %d of %d", p.resp.Applied, v.index)
		}
	}
}

func (v *verification) checksumAt(ctx context.Context, at base.StoreID) (*pb.ChecksumResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, cluster.CallTimeout)
	defer cancel()
	req := &pb.ChecksumRequest{ClusterId: v.shards.clusterID(), ShardId: uint64(v.shard), VerifyId: v.id}
	return callNode(ctx, v.shards.Peers, at, req, v.shards.Checksums.Checksum, pb.InternalServiceClient.Checksum)
}

// dropDeparted ignores the members that have left the shard meanwhile. If no two are left to compare, the voters that have replaced
// them count as not compared.
func (v *verification) dropDeparted(now *base.Descriptor) {
	v.members = slices.DeleteFunc(v.members, func(p *verifiedReplica) bool {
		_, listed := now.Replica(p.replica.Replica)
		return !listed
	})
	compared := slices.DeleteFunc(slices.Clone(v.members), func(p *verifiedReplica) bool { return p.empty })
	if len(compared) >= 2 || len(now.Replicas) < 2 {
		return
	}
	for _, r := range now.Replicas {
		isCompared := func(p *verifiedReplica) bool { return p.replica.Replica == r.Replica }
		if r.Role != base.RoleLearner && !slices.ContainsFunc(compared, isCompared) {
			v.members = append(v.members, &verifiedReplica{replica: r, again: true, why: "it received its data during the comparison"})
		}
	}
}

// incomplete returns an error that names the replicas which have data but no checksum, or nil if there are none.
func (v *verification) incomplete() error {
	var reasons []string
	for _, p := range v.members {
		if p.why != "" {
			reasons = append(reasons, fmt.Sprintf("%s: %s", p, p.why))
		}
	}
	if reasons == nil {
		return nil
	}
	return errors.New(strings.Join(reasons, ", and "))
}

// compare groups the replicas with equal checksums. It returns a line for each group other than the largest.
func (v *verification) compare() (findings []string) {
	var groups [][]*verifiedReplica
	for _, p := range v.members {
		if p.why != "" || p.empty {
			continue
		}
		equal := func(g []*verifiedReplica) bool { return firstDifference(g[0].resp.Spans, p.resp.Spans) < 0 }
		if i := slices.IndexFunc(groups, equal); i >= 0 {
			groups[i] = append(groups[i], p)
		} else {
			groups = append(groups, []*verifiedReplica{p})
		}
	}
	best := 0
	for i := range groups {
		if len(groups[i]) > len(groups[best]) {
			best = i
		}
	}
	for i, g := range groups {
		if i == best {
			continue
		}
		var tie string
		if len(g) == len(groups[best]) {
			tie = "; no majority shows which side is right"
		}
		a, b := groups[best][0].resp.Spans, g[0].resp.Spans
		at := firstDifference(a, b)
		if (at == len(a) || a[at].Rows == 0) && (at == len(b) || b[at].Rows == 0) {
			findings = append(findings, fmt.Sprintf("%s at index %d: %s differs from %s in its sessions or locks; the rows are equal%s",
				v.shard, v.index, names(g), names(groups[best]), tie))
			continue
		}
		lo, hi := v.desc.Start, v.desc.End
		if at > 0 {
			lo = a[at-1].Last
		}
		if at < len(a) && at < len(b) {
			hi = a[at].Last
			if bytes.Compare(b[at].Last, hi) > 0 {
				hi = b[at].Last
			}
		}
		findings = append(findings, fmt.Sprintf(
			"%s at index %d: %s differs from %s, first in the key range %s to %s (%d rows versus %d in total)%s",
			v.shard, v.index, names(g), names(groups[best]), keyText(lo), keyText(hi), g[0].resp.Rows,
			groups[best][0].resp.Rows, tie))
	}
	return findings
}

// firstDifference returns the index of the first span that differs, or -1 if all spans are equal.
func firstDifference(a, b []*pb.SpanSum) int {
	for i := range max(len(a), len(b)) {
		if i >= len(a) || i >= len(b) || a[i].Sum != b[i].Sum || a[i].Rows != b[i].Rows ||
			!bytes.Equal(a[i].Last, b[i].Last) {
			return i
		}
	}
	return -1
}

func names(ps []*verifiedReplica) string {
	var out []string
	for _, p := range ps {
		out = append(out, p.String())
	}
	return strings.Join(out, " and ")
}

// keyText formats a routing key as the user's key, or as the start or the end of the key space.
func keyText(k []byte) string {
	switch {
	case bytes.Equal(k, base.UserEnd()) || bytes.Equal(k, base.SystemEnd()):
		return "the end"
	case len(k) == 1:
		return "the start"
	}
	return fmt.Sprintf("%q", k[1:])
}
