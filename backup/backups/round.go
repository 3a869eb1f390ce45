package backups

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
)

// A round brings the archive's frontier up to a cut.
//
//	Poll     each node returns a bookmark; if no node has new records, there is nothing to do
//	Cut      the views find each shard's timestamp at one instant
//	Ship     the leaders write the changes up to those timestamps, and then any node writes what is still missing
//	Image    where no node has the changes, the leader writes the rows themselves
//	Commit   archive.go; the round is a restore point only if the frontier equals the cut (H3)
//	Release  with the next poll, the nodes free the records before their bookmarks (H4)
//
// An archive that is far behind commits several rounds on its way to one cut.

const (
	// pollTimeout is short, since a node that is down delays every round by it.
	pollTimeout = time.Second
	// shipSilence is how long a node that ships changes may say nothing.
	shipSilence = 5 * time.Second
	// shipTimeout gives up a node whose way to the destination hangs. It leaves the last file of a call 50 s for its upload.
	shipTimeout = 6 * shipTime
	// applyWait is how long followers get to apply the changes that their leader has no records of. A new node has none until its
	// first poll, and a busy follower defers its apply for about 2 s.
	applyWait = 3 * time.Second
	// holeWait is how long missing changes are expected from a node that does not respond.
	holeWait = time.Minute
	// maxStrayPieces is for how many pieces a node is asked although it has no replica of them, in case that it had one before.
	maxStrayPieces = 256
)

// round is the way to one cut.
type round struct {
	*archiver
	storage backup.Storage
	keyID   string
	span    wire.Span        // the routing keys of the archive
	asked   *pb.ArchiveState // the catalog's state before the cut, or after the last commit since
	began   time.Time        // before the poll

	nodes   []base.StoreID
	polls   map[base.StoreID]*pb.PollArchiveResponse // of the nodes that have responded
	cut     *pb.ViewPlan
	lagging []*pb.ViewShard // at least those shards of the cut that the archive has not reached
	overlay backup.Stream
	unsent  map[base.StoreID][]*pb.ViewShard // the overlay that leaders have yet to write
	failed  map[base.StoreID]bool            // nodes whose calls have failed; they get no more
	avoided map[base.StoreID]bool            // nodes that have failed before, and are asked only for what no other has
	failure error                            // of the last call that has failed
}

// shipment is what is asked of each node in one wave.
type shipment map[base.StoreID]*pb.ShipChangesRequest

// run returns whether the next round should follow at once.
func (r *round) run(ctx context.Context) (hurry bool, _ error) {
	clock := r.s.cfg.Clock
	if r.isQuiet() {
		r.currentAt = r.began
		r.releaseBookmarks()
		if r.asked.NextBase == "" && r.asked.Error == "" && clock.Boot()-r.closedAt < idleInterval {
			if queried, err := backup.IsQueried(ctx, r.storage, r.timeline(), r.asked.Round); !queried {
				return false, r.atDestination(err)
			}
		}
	}
	r.settled = nil
	if err := r.commitProgress(ctx); err != nil { // nothing more is uploaded until the files of a failed round are safe
		return false, err
	}
	if err := r.respondToQuery(ctx); err != nil {
		return false, err
	}
	nextBase := backup.Base{ID: r.asked.NextBase, Start: r.asked.NextBaseStart, KeyID: r.asked.NextBaseKeyId}
	var err error
	target := r.asked.Target
	if r.cut, err = r.s.cfg.Cut(ctx, []*pb.ViewRange{{Start: target.StartKey, End: target.EndKey}}); err != nil {
		return false, err
	}
	at := timeOf(cmp.Or(r.cut.MomentMs, r.s.nowMS()+1))
	if err := r.begin(ctx); err != nil {
		return false, err
	}
	if err := r.shipFromLeaders(ctx); err != nil {
		return false, err
	}
	everyNodeAsked, err := r.shipTheRest(ctx)
	if err != nil {
		return false, err
	}
	holes := r.byLeader()
	// A leader that could not write its changes may well have them, so only the pieces of the others are holes.
	onlyHoles := len(holes) > 0 && !slices.ContainsFunc(r.nodes, func(node base.StoreID) bool { return r.failed[node] && holes[node] != nil })
	imaged := onlyHoles && (everyNodeAsked || r.holeSince != 0 && clock.Boot()-r.holeSince >= holeWait) && r.image(ctx, holes)
	complete := len(r.byLeader()) == 0

	index := r.nextIndex()
	closes := complete && len(r.unsent) == 0 && r.isAtCut()
	if closes {
		index.Overlay = r.overlay
		unchanged := r.last != nil && r.last.Point().Round == r.last.Number && len(index.Waves)+len(r.overlay) == 0
		index.Close(at, !unchanged && at.Sub(r.currentAt) > graceTime+3*r.s.cfg.ArchiveInterval)
		if nextBase.ID != "" { // H7: the backup had finished before the cut began
			nextBase.Named = index.Point()
			index.Base = nextBase
		}
	}
	if complete || imaged || len(r.waves) > 0 {
		if err := r.commit(ctx, index); err != nil {
			return false, err
		}
	}
	if complete {
		r.holeSince = 0
	} else if onlyHoles && r.holeSince == 0 {
		r.holeSince = clock.Boot()
	}
	if complete || imaged { // the records of a span that gets an image are of no use
		r.releaseBookmarks()
	}
	if closes {
		r.closedAt, r.currentAt, r.settled = clock.Boot(), at, r.lastChanges()
		return false, nil
	} else if imaged {
		return true, nil
	}
	return false, cmp.Or(r.failure, errors.New("some changes are only on a node that does not respond"))
}

// poll also makes the nodes record their changes, and passes on what they may release.
func (r *round) poll(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	s := r.s
	r.nodes, r.polls = s.nodes(), make(map[base.StoreID]*pb.PollArchiveResponse)
	poll := longjob.Bind(s.peers(), s.PollArchive, peerClient.PollArchive)
	for _, reply := range longjob.CallAll(r.nodes, func(node base.StoreID) (*pb.PollArchiveResponse, error) {
		return poll(ctx, node, &pb.PollArchiveRequest{
			Timeline: r.asked.Timeline, Release: r.release[node], Unconfirmed: s.owned.Load() != r.asked.Timeline, CurrentMs: r.currentAt.UnixMilli(),
		})
	}).Wait() {
		if reply.Err == nil {
			r.polls[reply.Node] = reply.Resp
		}
	}
	s.shippers.polled(r.nodes, r.polls)
}

func (r *round) lastChanges() map[base.StoreID]uint64 {
	last := make(map[base.StoreID]uint64)
	for node, poll := range r.polls {
		last[node] = poll.LastChange
	}
	return last
}

// isQuiet reports whether the last restore point is known to have all changes.
func (r *round) isQuiet() bool {
	return r.settled != nil && len(r.polls) == len(r.nodes) && maps.Equal(r.settled, r.lastChanges())
}

// releaseBookmarks is for after a commit that has all that the nodes had applied when they were polled.
func (r *round) releaseBookmarks() {
	r.release = make(map[base.StoreID]uint64)
	for node, poll := range r.polls {
		r.release[node] = poll.Bookmark
	}
}

// keysOf returns the routing keys that a shard of the cut shares with the archive.
func (r *round) keysOf(sh *pb.ViewShard) (start, end string) {
	return max(string(sh.Start), string(r.span.Start)), min(string(sh.End), string(r.span.End))
}

func leaderOf(sh *pb.ViewShard) base.StoreID { return base.StoreID(sh.Nodes[0]) }

// begin compares the cut with the frontier. The first cut of a timeline is its first frontier.
func (r *round) begin(ctx context.Context) error {
	r.reached, r.unsent, r.failed = slices.Clone(r.frontier), make(map[base.StoreID][]*pb.ViewShard), make(map[base.StoreID]bool)
	r.lagging = slices.Clone(r.cut.Shards)
	r.avoided = r.s.shippers.avoided()
	if r.avoided[r.s.cfg.Node] { // the destination has probably been down for all, and the round needs this node anyway
		r.avoided = nil
	}
	for _, sh := range r.cut.Shards {
		start, end := r.keysOf(sh)
		if r.last == nil {
			if r.polls[leaderOf(sh)] == nil {
				return fmt.Errorf("%s has not begun to record its changes", leaderOf(sh))
			}
			r.reached = r.reached.Add(start, end, sh.Stamp)
			continue
		}
		if slices.ContainsFunc(r.frontier.Within(start, end), func(p feed.Piece[uint64]) bool { return p.Value > sh.Stamp }) {
			return r.fork(ctx, r.asked.Round, fmt.Sprintf("%s has lost writes that the archive has", base.ShardID(sh.ShardId)))
		}
		if len(sh.Parts) > 0 {
			r.unsent[leaderOf(sh)] = append(r.unsent[leaderOf(sh)], sh)
		}
	}
	return nil
}

// byLeader returns a request to each leader for the pieces that are behind the cut.
func (r *round) byLeader() shipment { return r.byReplica(0) }

// byReplica is byLeader for the node at a position in each shard's list.
func (r *round) byReplica(position int) shipment {
	all := make(shipment)
	for _, sh := range r.lagging {
		if pieces := r.behind(sh); len(pieces) > 0 && position < len(sh.Nodes) {
			node := base.StoreID(sh.Nodes[position])
			if all[node] == nil {
				all[node] = &pb.ShipChangesRequest{}
			}
			all[node].Pieces = append(all[node].Pieces, pieces...)
		}
	}
	return all
}

// behind returns the pieces of a shard that have not reached the cut.
func (r *round) behind(sh *pb.ViewShard) (pieces []*pb.ArchivePiece) {
	for _, p := range r.reached.Within(r.keysOf(sh)) {
		if p.Value < sh.Stamp {
			pieces = append(pieces, &pb.ArchivePiece{Start: []byte(p.Start), End: []byte(p.End), At: p.Value, Goal: sh.Stamp})
		}
	}
	return pieces
}

// dropReached updates the list of the shards that are behind the cut.
func (r *round) dropReached() {
	r.lagging = slices.DeleteFunc(r.lagging, func(sh *pb.ViewShard) bool { return len(r.behind(sh)) == 0 })
}

// piecesFor returns the pieces behind the cut of a node's replicas, and the first of the others.
func (r *round) piecesFor(node base.StoreID) (pieces []*pb.ArchivePiece) {
	strays := 0
	for _, sh := range r.lagging {
		if slices.Contains(sh.Nodes, uint64(node)) {
			pieces = append(pieces, r.behind(sh)...)
		} else if strays < maxStrayPieces {
			some := r.behind(sh)
			pieces = append(pieces, some...)
			strays += len(some)
		}
	}
	return pieces
}

// isAtCut reports whether no image has taken the frontier beyond the cut (H3).
func (r *round) isAtCut() bool {
	return !slices.ContainsFunc(r.cut.Shards, func(sh *pb.ViewShard) bool {
		return slices.ContainsFunc(r.reached.Within(r.keysOf(sh)), func(p feed.Piece[uint64]) bool { return p.Value != sh.Stamp })
	})
}

func (r *round) shipFromLeaders(ctx context.Context) error {
	next := r.byLeader()
	maps.DeleteFunc(next, func(node base.StoreID, _ *pb.ShipChangesRequest) bool { return r.avoided[node] })
	for leader, shards := range r.unsent {
		next[leader] = cmp.Or(next[leader], &pb.ShipChangesRequest{})
		next[leader].ViewId, next[leader].Overlay, next[leader].ReturnOverlay = r.cut.ViewId, shards, r.avoided[leader]
	}
	return r.shipFromReplicas(ctx, 0, next)
}

// shipFromFollowers asks the followers of many shards at the same time, each only for its own.
func (r *round) shipFromFollowers(ctx context.Context) error {
	for position := 1; ; position++ {
		next := r.byReplica(position)
		if len(next) == 0 {
			return nil
		}
		maps.DeleteFunc(next, func(node base.StoreID, _ *pb.ShipChangesRequest) bool { return !r.mayAsk(node) })
		if err := r.shipFromReplicas(ctx, position, next); err != nil {
			return err
		}
	}
}

func (r *round) mayAsk(node base.StoreID) bool {
	return r.polls[node] != nil && !r.failed[node] && !r.avoided[node]
}

// shipFromReplicas sends requests of byReplica, and repeats those that end early.
func (r *round) shipFromReplicas(ctx context.Context, position int, next shipment) error {
	for len(next) > 0 {
		cursors, _, _ := r.wave(ctx, next)
		r.dropReached()
		next = r.byReplica(position)
		maps.DeleteFunc(next, func(node base.StoreID, _ *pb.ShipChangesRequest) bool { return cursors[node] == 0 })
		for node, req := range next {
			req.Cursor = cursors[node]
		}
		if len(next) > 0 {
			if err := r.commitProgress(ctx); err != nil {
				return err
			}
		}
	}
	return nil
}

// shipTheRest gets what the leaders have not shipped: from the other nodes, which may have yet to apply it, and then from the avoided ones.
func (r *round) shipTheRest(ctx context.Context) (everyNodeAsked bool, err error) {
	everyNodeAsked, err = r.shipFromAnyNode(ctx)
	missing := func() bool { return err == nil && len(r.byLeader()) > 0 }
	for pause := applyWait / 6; pause <= applyWait/2 && missing() && r.holeSince == 0 && len(r.failed) < len(r.polls); pause += applyWait / 6 {
		ctxutil.Sleep(ctx, pause) // the three pauses add up to applyWait
		everyNodeAsked, err = r.shipFromAnyNode(ctx)
	}
	if missing() && len(r.avoided) > 0 {
		r.avoided = nil
		return r.shipFromAnyNode(ctx)
	}
	return everyNodeAsked, err
}

// shipFromAnyNode asks one node after the other for what is missing, until a whole lap brings nothing. A former replica may be
// the only one with some records, and the records of one span may alternate between nodes.
func (r *round) shipFromAnyNode(ctx context.Context) (everyNodeAsked bool, _ error) {
	if len(r.nodes) > 3 { // otherwise a lap is just as short
		if err := r.shipFromFollowers(ctx); err != nil {
			return false, err
		}
	}
	nodes := slices.DeleteFunc(slices.Clone(r.nodes), func(node base.StoreID) bool { return !r.mayAsk(node) })
	everyNodeAsked = len(nodes) == len(r.nodes)
	var cursor uint64
	for turn, fruitless := 0, 0; fruitless < len(nodes); {
		node := nodes[turn%len(nodes)]
		req := &pb.ShipChangesRequest{Cursor: cursor, Pieces: r.piecesFor(node)}
		if len(req.Pieces) == 0 {
			break
		}
		if r.failed[node] {
			turn, fruitless = turn+1, fruitless+1
			continue
		}
		cursors, advanced, ok := r.wave(ctx, shipment{node: req})
		if everyNodeAsked = everyNodeAsked && ok; advanced {
			fruitless = 0
		}
		if cursor = cursors[node]; cursor == 0 {
			turn, fruitless = turn+1, fruitless+1
		} else if err := r.commitProgress(ctx); err != nil {
			return false, err
		}
	}
	return everyNodeAsked, nil
}

// image has the leaders write rows in place of the changes that are lost. It reports whether all of them have done so.
func (r *round) image(ctx context.Context, holes shipment) bool {
	spans := 0
	for _, req := range holes {
		req.Image, spans = true, spans+len(req.Pieces)
	}
	r.s.cfg.Logger.Warn("the archive lacks some changes, and copies the rows of their shards instead; this is expected after a restore, "+
		"or after an outage that exceeded archive-disk-limit", "spans", spans)
	_, _, ok := r.wave(ctx, holes)
	return ok
}

// wave has nodes ship at the same time. ok is false if one of them has failed, which only leaves its pieces behind.
func (r *round) wave(ctx context.Context, reqs shipment) (cursors map[base.StoreID]uint64, advanced, ok bool) {
	var streams []backup.Stream
	cursors, ok = make(map[base.StoreID]uint64), true
	for _, reply := range longjob.CallAll(slices.Collect(maps.Keys(reqs)), func(node base.StoreID) (*pb.ShipChangesResponse, error) {
		return r.shipAt(ctx, node, reqs[node])
	}).Wait() {
		node, resp, err := reply.Node, reply.Resp, reply.Err
		var files, overlay backup.Stream
		if err == nil {
			err = errors.Join(json.Unmarshal(resp.FilesJson, &files), json.Unmarshal(resp.OverlayJson, &overlay))
		}
		if !reqs[node].ReturnOverlay && (err != nil || len(files) > 0) {
			r.s.shippers.note(node, err, r.s.cfg.Clock.Boot())
		}
		if err != nil {
			r.failed[node], r.failure, ok = true, errcode.AtNode(node, err), false
			continue
		}
		for _, p := range resp.Pieces {
			r.reached.Set(string(p.Start), string(p.End), p.At)
		}
		if len(files) > 0 {
			streams = append(streams, files)
		}
		if len(reqs[node].Overlay) > 0 {
			r.overlay = append(r.overlay, overlay...)
			delete(r.unsent, node)
		}
		cursors[node], advanced = resp.Cursor, advanced || len(resp.Pieces) > 0
	}
	if len(streams) > 0 {
		r.waves = append(r.waves, streams)
	}
	return cursors, advanced, ok
}

func (r *round) shipAt(ctx context.Context, node base.StoreID, req *pb.ShipChangesRequest) (last *pb.ShipChangesResponse, _ error) {
	ctx, cancel := context.WithTimeout(ctx, shipTimeout)
	defer cancel()
	req.Url, req.KeyId, req.Timeline, req.Round = r.asked.Target.Url, r.keyID, r.asked.Timeline, r.asked.Round+1
	ship := longjob.BindStream(r.s.peers(), shipSilence, r.s.shipChanges, peerClient.ShipChanges)
	var events []byte
	err := ship(ctx, node, req, func(resp *pb.ShipChangesResponse) error {
		last, events = resp, append(events, resp.OverlayEvents...)
		return nil
	})
	if err != nil || last.GetDone() {
		return last, err
	}
	return r.s.ship(ctx, req, events) // the node has returned its overlay
}

// nextIndex returns the index for the waves since the last commit.
func (r *round) nextIndex() *backup.Round {
	index := &backup.Round{
		Timeline: r.timeline(), Number: 1, Cluster: r.s.cfg.Cluster.String(), Schedule: r.asked.Schedule, Begun: timeOf(r.asked.BegunMs),
		Previous: backup.Timeline(r.asked.PreviousTimeline), Span: spanOf(r.asked.Target),
	}
	if r.last != nil {
		index = r.last.Next()
	}
	index.Waves = r.waves
	return index
}

// commitProgress commits the files so far in a round that is no restore point.
func (r *round) commitProgress(ctx context.Context) error {
	if len(r.waves) == 0 {
		return ctx.Err()
	}
	return r.commit(ctx, r.nextIndex())
}
