package backups

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/longjob"
)

// A round avoids the nodes that have failed at the destination, because their followers have the same changes. Probes beside the
// rounds find out when such a node can write again. If the coordinator is such a node, it gives the meta shard to one that can.

const (
	// A node is probed after probeInterval. That time doubles up to maxProbePause if it passes probes, but then fails in rounds.
	probeInterval = 2 * time.Second
	maxProbePause = 5 * time.Minute
	// surveyInterval is how often the other nodes are probed, because one that leads no shard fails in no round.
	surveyInterval = time.Minute
	// maxNodeErrors bounds the size of the catalog.
	maxNodeErrors = 8
)

// shippers is what the coordinator remembers about the nodes, from round to round.
type shippers struct {
	mu struct {
		sync.Mutex
		timeline uint64
		nodes    map[base.StoreID]shipperState
	}
}

type shipperState struct {
	failure  string        // empty unless the node is avoided
	failedAt time.Duration // when it was first avoided
	relapses int

	keys     *pb.CheckBackupLocationResponse // nil if they are not known
	keyError string
}

// reset forgets all nodes if the timeline has changed.
func (s *shippers) reset(timeline uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.timeline != timeline {
		s.mu.timeline, s.mu.nodes = timeline, nil
	}
}

// polled takes the nodes of the cluster, and the responses of some.
func (s *shippers) polled(nodes []base.StoreID, polls map[base.StoreID]*pb.PollArchiveResponse) {
	s.mu.Lock()
	defer s.mu.Unlock()
	states := make(map[base.StoreID]shipperState)
	for _, node := range nodes {
		state := s.mu.nodes[node]
		if poll := polls[node]; poll != nil {
			state.keys, state.keyError = poll.Keys, poll.KeyError
		}
		states[node] = state
	}
	s.mu.nodes = states
}

func (s *shippers) change(node base.StoreID, f func(*shipperState)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if state, ok := s.mu.nodes[node]; ok {
		f(&state)
		s.mu.nodes[node] = state
	}
}

func (s *shippers) copyStates() map[base.StoreID]shipperState {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.mu.nodes)
}

// note takes the outcome of a node's writes in a round. Unavailable is not about the destination, and polls find the nodes that are down.
func (s *shippers) note(node base.StoreID, err error, now time.Duration) {
	if status.Code(err) == codes.Unavailable {
		return
	}
	s.change(node, func(state *shipperState) {
		if err == nil {
			state.relapses = 0
		} else if state.failure == "" {
			state.failedAt = now
		}
		state.failure = errorText(err)
	})
}

// avoided returns the nodes that have failed.
func (s *shippers) avoided() map[base.StoreID]bool {
	nodes := make(map[base.StoreID]bool)
	for node, state := range s.copyStates() {
		if state.failure != "" {
			nodes[node] = true
		}
	}
	return nodes
}

func (s *shippers) keys() nodeKeys {
	keys := make(nodeKeys)
	for node, state := range s.copyStates() {
		if state.keys != nil {
			keys[node] = state.keys.KeyIds
		}
	}
	return keys
}

// commonKey returns the first of some keys that all nodes with a key file have, so that no key is lost with one machine. If there is
// none, it returns the first.
func (s *shippers) commonKey(ids []string) string {
	files := slices.Collect(maps.Values(s.keys()))
	for _, id := range ids {
		if !slices.ContainsFunc(files, func(file []string) bool { return len(file) > 0 && !slices.Contains(file, id) }) {
			return id
		}
	}
	return ids[0]
}

// describe returns the failures for the status.
func (s *shippers) describe() (lines []string) {
	if err := s.keys().check(); err != nil {
		lines = append(lines, errorText(err))
	}
	states := s.copyStates()
	for _, node := range slices.Sorted(maps.Keys(states)) {
		if why := cmp.Or(states[node].keyError, states[node].failure); why != "" {
			lines = append(lines, fmt.Sprintf("%s cannot write to the archive: %s", node, why))
		}
	}
	if more := len(lines) - maxNodeErrors; more > 1 {
		lines = append(lines[:maxNodeErrors], fmt.Sprintf("%d more nodes cannot write to the archive", more))
	}
	return lines
}

// runProbes works whenever this node coordinates an archive, until ctx ends.
func (s *Service) runProbes(ctx context.Context) {
	var surveyAt time.Duration
	for pause := idlePoll; ctxutil.Sleep(ctx, clock.UntilAligned(pause)); {
		a := s.shown().GetArchive()
		if a == nil {
			pause, surveyAt = idlePoll, 0
			continue
		}
		if now := s.cfg.Clock.Boot(); now >= surveyAt && s.owned.Load() == a.Timeline {
			avoided := s.shippers.avoided()
			surveyAt = now + surveyInterval
			s.probe(ctx, a, slices.DeleteFunc(s.nodes(), func(node base.StoreID) bool { return avoided[node] }))
		}
		pause = probeInterval
		s.probeAvoided(ctx, a)
	}
}

func (s *Service) probeAvoided(ctx context.Context, a *pb.ArchiveState) {
	var due []base.StoreID
	for node, state := range s.shippers.copyStates() {
		pauses := ctxutil.Backoff{First: probeInterval, Most: maxProbePause}
		if state.failure != "" && s.cfg.Clock.Boot()-state.failedAt >= pauses.At(state.relapses) {
			due = append(due, node)
		}
	}
	self := s.cfg.Node
	if !slices.Contains(due, self) {
		s.probe(ctx, a, due)
		return
	}
	able := s.probe(ctx, a, s.nodes())
	// The second probe tells a fault of this node from an outage that has just ended.
	if len(able) == 0 || slices.Contains(able, self) || len(s.probe(ctx, a, []base.StoreID{self})) > 0 {
		return
	}
	for _, node := range able {
		call, cancel := context.WithTimeout(ctx, callTimeout)
		_, err := s.cfg.Transfer(call, base.MetaShard, node)
		cancel()
		if err == nil {
			s.cfg.Logger.Warn("this node cannot write to the archive, so it has given the meta shard to another", "to", node.String())
			return
		}
	}
}

// probe returns those of the nodes that can write, which are then no longer avoided.
func (s *Service) probe(ctx context.Context, a *pb.ArchiveState, nodes []base.StoreID) (able []base.StoreID) {
	req := &pb.CheckBackupLocationRequest{Url: a.Target.Url, Timeline: a.Timeline, Round: a.Round}
	for _, r := range longjob.Bind(s.peers(), s.CheckBackupLocation, peerClient.CheckBackupLocation).AskAll(ctx, archiveTimeout, nodes, req) {
		if r.Err != nil {
			if status.Code(r.Err) == codes.FailedPrecondition {
				s.shippers.note(r.Node, r.Err, s.cfg.Clock.Boot())
			}
			continue
		}
		able = append(able, r.Node)
		s.shippers.change(r.Node, func(state *shipperState) {
			if state.failure != "" {
				state.failure, state.relapses = "", state.relapses+1
			}
		})
	}
	return able
}

// serveProbe is a node's side of a probe. Its errors are FailedPrecondition, unlike those of a node that does not respond.
func (s *Service) serveProbe(ctx context.Context, req *pb.CheckBackupLocationRequest) error {
	err := backup.Use(req.Url, backup.WithTimeout(s.cfg.Access, archiveTimeout/2), func(st backup.Storage) error {
		t := backup.Timeline(req.Timeline)
		if req.Round > 0 {
			if err := checkLocation(ctx, st, t); err != nil {
				return err
			}
		}
		return backup.Probe(ctx, st, t, req.Round)
	})
	if err != nil {
		return failedPrecondition("%s", longjob.Text(err))
	}
	return nil
}
