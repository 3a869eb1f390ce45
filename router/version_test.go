package router

import (
	"context"
	"errors"
	"reflect"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

// timestamps is a cluster whose nodes have ten times their id as their timestamp, and whose shards have 1000. All its rows have changed.
type timestamps struct {
	*world
	nodes       int
	silent      []base.StoreID
	silentShard base.ShardID
	loneShard   base.ShardID // has no replica on the nodes that respond
	lastPeer    base.StoreID
	unreadable  wire.Spans
	oldNode     base.StoreID // runs 0.7.0
	due, floor  uint64       // of probes
	leader      base.StoreID // which the nodes follow until failover
	failover    time.Time

	asked, probes, raised atomic.Int64
}

func raisesOnly(op *wire.Op) bool {
	renewal, _ := wire.RenewalOf(op)
	return renewal.End
}

// leaders lets node 1 lead all shards after the failover, except for the lone one.
func (s *timestamps) leaders(node base.StoreID, op *wire.Op) []byte {
	l := wire.Leaders{Readable: allKeys().Without(s.unreadable), Followed: []base.StoreID{1}}
	switch renewal, _ := wire.RenewalOf(op); {
	case !renewal.ListsLeaders, node == s.oldNode:
		return nil
	case time.Now().Before(s.failover):
		l.Followed[0] = s.leader
	case node == 1:
		for _, d := range s.shards {
			if d.Shard != s.loneShard {
				l.Led += l.Readable.Within(d.Start, d.End).Checksum()
			}
		}
	}
	return l.Append(nil)
}

func (s *timestamps) Members() (ids []base.StoreID) {
	for i := range s.nodes {
		ids = append(ids, base.StoreID(i+1))
	}
	return ids
}

func (s *timestamps) Send(_ context.Context, to base.StoreID, op *wire.Op, done func(wire.Response, error)) {
	resp := wire.Response{Version: op.Version}
	switch {
	case slices.Contains(s.silent, to), s.silentShard != 0 && op.Shard == s.silentShard:
		return
	case op.Past == wire.Timestamp && raisesOnly(op):
		s.raised.Add(1)
		resp.Payload = append(wire.NodeTime{Trusted: op.At}.Encode(), s.leaders(to, op)...)
	case op.Past == wire.Timestamp:
		s.asked.Add(1)
		resp.Payload = wire.NodeTime{Logged: 10 * uint64(to), Trusted: 10 * uint64(to), LastPeer: s.lastPeer}.Encode()
	case op.Past == wire.PastProbe:
		s.probes.Add(1)
		resp.Payload = wire.Probe{Settled: 1000, High: 1000, Logged: 1, Due: s.due, Floor: s.floor}.Encode()
	default:
		resp.Payload = wire.Timestamps{Before: op.At}.Append(nil)
	}
	done(resp, nil)
}

func allKeys() wire.Spans { return wire.Spans{{Start: base.UserStart(), End: base.UserEnd()}} }

func TestWhereAVersionComesFrom(t *testing.T) {
	for name, c := range map[string]struct {
		cluster       *timestamps
		version       uint64
		asked, probes int64
		most          time.Duration
	}{
		"all nodes":              {&timestamps{nodes: 3}, 30, 3, 0, 0},
		"all nodes but one":      {&timestamps{nodes: 3, silent: []base.StoreID{3}}, 20, 2, 0, 2 * silenceGrace},
		"a node of 0.7.0 leads":  {&timestamps{nodes: 3, silent: []base.StoreID{3}, oldNode: 1}, 20, 2, 0, 2 * silenceGrace},
		"two nodes are silent":   {&timestamps{nodes: 5, silent: []base.StoreID{4, 5}}, 1000, 3, 2, silenceGrace},
		"a node is unknown":      {&timestamps{nodes: 3, lastPeer: 4}, 1000, 3, 2, 0},
		"few shards, many nodes": {&timestamps{nodes: 1000}, 1000, 0, 2, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			s, began := c.cluster, time.Now()
			s.world = newWorld(0, 1)
			p := testutil.Result(New(Config{Directory: s, Sender: s}).OpenPast(t.Context(), allKeys(), Need{}))(t)
			defer p.Close()
			if took := time.Since(began); p.Version != c.version || s.asked.Load() != c.asked || s.probes.Load() != c.probes || took > c.most {
				t.Errorf("%s: version %d from %d nodes and %d probes, after %s", name, p.Version, s.asked.Load(), s.probes.Load(), took)
			}
			if raises := s.probes.Load() == 0; (s.raised.Load() > 0) != raises { // all shards have the same timestamp
				t.Errorf("%s: %d nodes have raised their floors", name, s.raised.Load())
			}
			testutil.Result(p.Get(t.Context(), [][]byte{key(0), key(1)}))(t)
		})
	}
}

func TestAnyNodeCanConfirmAClientsVersion(t *testing.T) {
	for name, c := range map[string]struct {
		cluster    *timestamps
		seen, want wire.Seen // want is zero for an error
		asked      int64
	}{
		"the issuer confirms":      {&timestamps{}, wire.Seen{Version: 15, Issuer: 2}, wire.Seen{Version: 15, Issuer: 2}, 1},
		"the issuer has forgotten": {&timestamps{}, wire.Seen{Version: 25, Issuer: 1}, wire.Seen{Version: 25, Issuer: 3}, 4},
		"the issuer is silent":     {&timestamps{silent: []base.StoreID{2}}, wire.Seen{Version: 25, Issuer: 2}, wire.Seen{Version: 25, Issuer: 3}, 2},
		"the version is made up":   {&timestamps{}, wire.Seen{Version: 99, Issuer: 7}, wire.Seen{Version: 30, Issuer: 3}, 3},
		"a silent node may know":   {&timestamps{silent: []base.StoreID{3}}, wire.Seen{Version: 25, Issuer: 3}, wire.Seen{}, 2},
		"an unknown node may know": {&timestamps{lastPeer: 4}, wire.Seen{Version: 35, Issuer: 4}, wire.Seen{}, 3},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := c.cluster
			s.world, s.nodes = newWorld(0), 3
			got, err := New(Config{Directory: s, Sender: s}).Verify(t.Context(), c.seen)
			if err != nil {
				got = wire.Seen{}
			}
			if got != c.want || s.asked.Load() != c.asked {
				t.Errorf("%s: %v after %d responses: %v", name, got, s.asked.Load(), err)
			}
		})
	}
}

// farAway is a cluster in which the nodes from 4 on respond late.
type farAway struct{ timestamps }

func (s *farAway) Send(ctx context.Context, to base.StoreID, op *wire.Op, done func(wire.Response, error)) {
	if sent := *op; to >= 4 {
		time.AfterFunc(3*silenceGrace, func() { s.timestamps.Send(ctx, to, &sent, done) })
		return
	}
	s.timestamps.Send(ctx, to, op, done)
}

func TestLateNodesCauseNoProbesOfManyShards(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		splits := make([]int, 300)
		for i := range splits {
			splits[i] = i + 1
		}
		s := &farAway{timestamps{world: newWorld(0, splits...), nodes: 5}}
		state := testutil.Result(New(Config{Directory: s, Sender: s}).FindState(t.Context(), allKeys()[0], Need{}))(t)
		if state.Version != 50 || s.probes.Load() != 0 {
			t.Errorf("version %d after %d probes", state.Version, s.probes.Load())
		}
	})
}

func TestAChoiceOfManyShardsWaitsForAFailoverAndProbesOnlyIfNoneComes(t *testing.T) {
	splits := make([]int, 3000)
	for i := range splits {
		splits[i] = i + 1
	}
	for _, leader := range []base.StoreID{4, 0} {
		for failover, probes := range map[time.Duration]int64{time.Second: 0, time.Hour: 3001} {
			synctest.Test(t, func(t *testing.T) {
				began := time.Now()
				s := &timestamps{world: newWorld(0, splits...), nodes: 4, silent: []base.StoreID{4}, leader: leader, failover: began.Add(failover)}
				testutil.Result(New(Config{Directory: s, Sender: s}).FindState(t.Context(), allKeys()[0], Need{}))(t)
				if took := time.Since(began); s.probes.Load() != probes || took < time.Second || took > 5*time.Second {
					t.Errorf("following %s for %s: %d probes after %s", leader, failover, s.probes.Load(), took)
				}
			})
		}
	}
}

func TestAReaderProbesOnlyTheKeysThatItMayRead(t *testing.T) {
	for name, c := range map[string]struct {
		nodes    int
		silent   []base.StoreID
		lastPeer base.StoreID
	}{
		"a node may lead":      {4, []base.StoreID{4}, 0},
		"two nodes are silent": {5, []base.StoreID{4, 5}, 0},
		"a large cluster":      {100, []base.StoreID{4, 5}, 0},
		"a node is unknown":    {3, nil, 4},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := &refusing{timestamps{world: newWorld(0, 1), nodes: c.nodes, silent: c.silent, lastPeer: c.lastPeer, leader: 4}, wire.FlagDenied}
			s.failover, s.unreadable = time.Now().Add(time.Hour), wire.Spans{{Start: key(1), End: base.UserEnd()}}
			state, err := New(Config{Directory: s, Sender: s}).FindState(t.Context(), allKeys()[0], Need{})
			if err != nil || state.Version != 1000 || !reflect.DeepEqual(state.Silent, s.unreadable) {
				t.Errorf("%s: version %d without %q: %v", name, state.Version, state.Silent, err)
			}
		})
	}
}

// elected is a cluster in which node 1 has just written above the ceiling. The other nodes have no replica of that shard.
type elected struct {
	timestamps
	wall, ceiling uint64
	trusts        uint64 // at least
	floors        map[base.StoreID]uint64
}

func (s *elected) Send(_ context.Context, to base.StoreID, op *wire.Op, done func(wire.Response, error)) {
	t := wire.NodeTime{Logged: s.wall, Trusted: s.ceiling, Wall: s.wall, Ceiling: s.ceiling}
	if to == 1 {
		t.Logged, t.Trusted = s.ceiling+1, s.ceiling+1
	}
	if op.Issuer == 1 {
		t.Trusted = s.ceiling + 1
	}
	t.Trusted = max(t.Trusted, s.trusts)
	if op.At <= t.Trusted {
		s.floors[to] = max(s.floors[to], op.At)
	}
	t.Visible = max(s.wall-1, min(s.floors[to], s.ceiling))
	done(wire.Response{Payload: t.Encode()}, nil)
}

func TestAPastReliesOnlyOnFloorsThatAllNodesHaveRaised(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &elected{wall: 100 * wire.TimestampSecond, ceiling: 104 * wire.TimestampSecond, floors: map[base.StoreID]uint64{}}
		s.world, s.nodes = newWorld(0, 1), 4
		p := testutil.Result(New(Config{Directory: s, Sender: s}).OpenPast(t.Context(), allKeys(), Need{Confirmable: true}))(t)
		defer p.Close()
		for _, node := range s.Members() {
			if p.earlier != s.ceiling || s.floors[node] < p.Version {
				t.Errorf("writes up to %d count as old, with the ceiling %d and the floor %d at %s", p.earlier, s.ceiling, s.floors[node], node)
			}
		}
	})
}

// busy is a cluster whose nodes log a write between any two requests. Node 2 is two writes behind in applying them.
type busy struct {
	timestamps
	logged uint64
}

func (s *busy) Send(_ context.Context, to base.StoreID, _ *wire.Op, done func(wire.Response, error)) {
	s.logged++
	t := wire.NodeTime{Logged: s.logged, Wall: s.logged, Visible: s.logged}
	if to == 2 {
		t.Visible -= 2
	}
	done(wire.Response{Payload: t.Encode()}, nil)
}

func TestOnlyWritesThatWereVisibleBeforeTheVersionWasChosenCountAsEarlier(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &busy{timestamps{world: newWorld(0, 1), nodes: 3}, 100}
		p := testutil.Result(New(Config{Directory: s, Sender: s}).OpenPast(t.Context(), allKeys(), Need{Confirmable: true}))(t)
		defer p.Close()
		if p.earlier != 100 || p.Version != 106 {
			t.Errorf("writes up to %d count as earlier than the version %d", p.earlier, p.Version)
		}
	})
}

func TestAShareableVersionTellsItsDue(t *testing.T) {
	const ms = wire.TimestampSecond / 1000
	const due = 1_800_000_000 * wire.TimestampSecond
	for version := uint64(due - 3*ms); version < due+20*wire.TimestampSecond; version += 4999 {
		shared := withDue(version, due)
		late := int64(due-dueOf(shared)) / ms
		switch {
		case shared < version || shared > max(version+dueBits, due-1):
			t.Fatalf("version %d has become %d", version, shared)
		case late < 0, version < due-ms && late != 0, version < due+5*wire.TimestampSecond && late > 150:
			t.Fatalf("version %d hides rows %d ms late", version, late)
		}
	}
}

// The version is seconds ahead of the clocks, and no node trusts a higher one.
func TestAShareableVersionIsNotRaisedBeyondWhatItsIssuerTrusts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &elected{wall: 100 * wire.TimestampSecond, ceiling: 104 * wire.TimestampSecond, floors: map[base.StoreID]uint64{}}
		s.world, s.nodes = newWorld(0, 1), 3
		state := testutil.Result(New(Config{Directory: s, Sender: s}).FindState(t.Context(), allKeys()[0], Need{Shareable: true}))(t)
		if state.Version != s.ceiling+1 {
			t.Errorf("version %d, want %d", state.Version, s.ceiling+1)
		}
	})
}

// A leader's clock says nothing of the next leader's versions.
func TestOnlyALoggedOrCoveredFloorSavesTheRaise(t *testing.T) {
	const due = 100 * wire.TimestampSecond
	for floor, raises := range map[uint64]bool{0: true, due - 1: false} {
		synctest.Test(t, func(t *testing.T) {
			s := &timestamps{world: newWorld(0), nodes: 3, due: due, floor: floor}
			testutil.Result(New(Config{Directory: s, Sender: s}).FindState(t.Context(), allKeys()[0], Need{Shareable: true}))(t)
			if got := s.probes.Load(); (got > 1) != raises {
				t.Errorf("with the floor %d, the shard has got %d probes", floor, got)
			}
		})
	}
}

// The other reader may have raised the floors of other shards only.
func TestABorrowedVersionRaisesTheFloors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &elected{wall: 100 * wire.TimestampSecond, ceiling: 104 * wire.TimestampSecond, floors: map[base.StoreID]uint64{}}
		s.world, s.nodes, s.trusts = newWorld(0, 1), 3, 105*wire.TimestampSecond
		testutil.Result(New(Config{Directory: s, Sender: s}).FindState(t.Context(), allKeys()[0], Need{Version: s.trusts}))(t)
		for _, node := range s.Members() {
			if s.floors[node] < s.trusts {
				t.Errorf("%s has the floor %d", node, s.floors[node])
			}
		}
	})
}

func TestAReaderThatMayNotProbeAsksAllNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &refusing{timestamps{world: newWorld(0, 1), nodes: 100}, wire.FlagDenied}
		state := testutil.Result(New(Config{Directory: s, Sender: s}).FindState(t.Context(), allKeys()[0], Need{}))(t)
		if state.Version != 1000 || s.asked.Load() != 100 {
			t.Errorf("version %d from %d nodes", state.Version, s.asked.Load())
		}
	})
}

func TestAFailedChoiceNamesNoShardBoundary(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &refusing{timestamps{world: newWorld(0, 1), nodes: 1000}, 0}
		_, err := New(Config{Directory: s, Sender: s}).FindState(t.Context(), allKeys()[0], Need{})
		if e, ok := errors.AsType[*Error](err); !ok || string(e.Key) != string(base.UserStart()) {
			t.Errorf("%v, want an error that names the start of the span", err)
		}
	})
}

// refusing is a cluster whose second shard refuses all requests.
type refusing struct {
	timestamps
	flags uint8
}

func (s *refusing) Send(ctx context.Context, to base.StoreID, op *wire.Op, done func(wire.Response, error)) {
	if op.Shard == 3 {
		done(wire.Response{Code: wire.Invalid, Flags: s.flags}, nil)
		return
	}
	s.timestamps.Send(ctx, to, op, done)
}

func TestAShardThatWasSilentGivesNoOldRows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &timestamps{world: newWorld(0, 1), nodes: 1000, silentShard: 3}
		r := New(Config{Directory: s, Sender: s})
		p := testutil.Result(r.OpenPast(t.Context(), allKeys(), Need{}))(t)
		defer p.Close()
		if spans := testutil.Result(r.Responding(t.Context(), allKeys()))(t); len(spans) != 1 || spans.Covers(wire.SpanOf(key(1))) {
			t.Errorf("%q respond", spans)
		}
		s.silentShard = 0
		testutil.Result(p.Get(t.Context(), [][]byte{key(0)}))(t)
		if _, err := p.Get(t.Context(), [][]byte{key(1)}); !errors.Is(err, ErrUnavailable) {
			t.Errorf("%v, want ErrUnavailable", err)
		}
	})
}

// The descriptors say nothing of it, as if the shard had got new replicas since.
func TestAShardOfAMissingNodeAloneGivesNoRows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &timestamps{world: newWorld(0, 1), nodes: 4, silent: []base.StoreID{4}, silentShard: 3, loneShard: 3}
		r := New(Config{Directory: s, Sender: s})
		p := testutil.Result(r.OpenPast(t.Context(), allKeys(), Need{}))(t)
		defer p.Close()
		s.silentShard = 0
		testutil.Result(p.Get(t.Context(), [][]byte{key(0)}))(t)
		if _, err := p.Get(t.Context(), [][]byte{key(1)}); !errors.Is(err, ErrUnavailable) {
			t.Errorf("%v, want ErrUnavailable", err)
		}
	})
}

// zoneLost is a cluster in which the nodes 4 and 5 have just crashed. They are the quorum of all shards but the last two, and the last
// one needs a failover.
type zoneLost struct{ timestamps }

func (s *zoneLost) Send(ctx context.Context, to base.StoreID, op *wire.Op, done func(wire.Response, error)) {
	last := s.shards[len(s.shards)-1].Shard
	if op.Past != wire.PastProbe || op.Shard == last-1 || op.Shard == last && time.Now().After(s.failover) {
		s.timestamps.Send(ctx, to, op, done)
	} else if op.Shard == last {
		done(wire.Response{Code: wire.NotLeader}, nil)
	}
}

func TestProbesWaitForTheShardsThatHaveAQuorum(t *testing.T) {
	splits := make([]int, inFlight+10)
	for i := range splits {
		splits[i] = i + 1
	}
	synctest.Test(t, func(t *testing.T) {
		s := &zoneLost{timestamps{world: newWorld(0, splits...), nodes: 5, silent: []base.StoreID{4, 5}}}
		s.failover = time.Now().Add(2 * time.Second)
		healthy := len(s.shards) - 2
		for _, d := range s.shards[:healthy] {
			d.Replicas[1].Store, d.Replicas[2].Store = 4, 5
		}
		state := testutil.Result(New(Config{Directory: s, Sender: s}).FindState(t.Context(), allKeys()[0], Need{}))(t)
		if len(state.Silent) != 1 || string(state.Silent[0].End) != string(s.shards[healthy].Start) {
			t.Errorf("%q are silent", state.Silent)
		}
	})
}
