package report

import (
	"context"
	"maps"
	"reflect"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/shard"
)

func TestSmallChangesAreNotReported(t *testing.T) {
	told := replicaReport{replica: 3, leads: true, term: 7, put: 100 << 20, size: 64 << 20, at: time.Hour}
	detail := reportDetail{load: shard.Load{Reads: 1000, Writes: 500, ReadBytes: 1 << 20, WriteBytes: 1 << 19, CPUMicros: 9000}}
	told.detail = &detail
	for name, c := range map[string]struct {
		change func(*replicaReport)
		want   bool
	}{
		"nothing":                 {func(*replicaReport) {}, false},
		"time":                    {func(r *replicaReport) { r.at += time.Hour }, false},
		"a little more data":      {func(r *replicaReport) { r.size += 1 << 20; r.put += 1 << 20; r.at += time.Second }, false},
		"a little, a while ago":   {func(r *replicaReport) { r.put += 1; r.at += exactSizeAfter }, true},
		"a good part more data":   {func(r *replicaReport) { r.size += 5 << 20 }, true},
		"no data":                 {func(r *replicaReport) { r.size = 0 }, true},
		"a rate that wavers":      {func(r *replicaReport) { r.detail.load.Reads *= 1.2 }, false},
		"a rate that has doubled": {func(r *replicaReport) { r.detail.load.Reads *= 2 }, true},
		"no requests any more":    {func(r *replicaReport) { r.detail.load = shard.Load{} }, true},
		"more processor":          {func(r *replicaReport) { r.detail.load.CPUMicros *= 1.5 }, true},
		"another term":            {func(r *replicaReport) { r.term++ }, true},
		"a fault":                 {func(r *replicaReport) { r.detail.faulted = "disk" }, true},
		"a hot key":               {func(r *replicaReport) { r.detail.hot = "k" }, true},
		"a key to split at":       {func(r *replicaReport) { r.detail.split = "k" }, true},
		"a freeze":                {func(r *replicaReport) { r.detail.merge = 5 }, true},
		"a silent follower":       {func(r *replicaReport) { r.detail.silent = packIDs([]base.ReplicaID{4}) }, true},
	} {
		r, more := told, detail
		r.detail = &more
		c.change(&r)
		if got := r.worthSending(&told); got != c.want {
			t.Errorf("%s: told %v, want %v", name, got, c.want)
		}
	}
	quiet := quietLoad(shard.Load{Reads: 0.4, ReadBytes: 900, CPUMicros: 7})
	if quiet != (shard.Load{}) {
		t.Errorf("next to nothing is told as %+v", quiet)
	}
}

func TestTheDigestMatchesTheReport(t *testing.T) {
	var digest plan.Digest
	r := &plan.StoreReport{Store: 2, Incarnation: 1, Full: true}
	for id, s := range map[base.ShardID]shard.Summary{
		5: {Replica: 3, Leads: true, Term: 4, Desc: descOn(5, 2)},
		6: {Replica: 3, Faulted: "damaged", Desc: descOn(6, 2)},
		7: {Replica: 9},
	} {
		s.Shard = id
		rep := reportOf(&s, &followers{}, 0)
		digest.Add(rep.digested(id))
		p := rep.proto(id, s.Desc)
		r.Replicas = append(r.Replicas, plan.ReplicaReport{
			Shard: base.ShardID(p.ShardId), Replica: base.ReplicaID(p.ReplicaId), Desc: s.Desc, Leads: p.Leads, Term: p.Term,
			Faulted: p.Faulted, Uninitialised: p.Uninitialised, MergeID: p.MergeId,
		})
	}
	r.Digest = digest.Sum()
	v := plan.NewClusterView()
	if lost, err := v.Report(r); lost || err != nil || v.Mismatches != 0 {
		t.Errorf("a whole report: lost %v, %v, %d mismatches", lost, err, v.Mismatches)
	}
	r.Full, r.Replicas = false, nil
	if lost, err := v.Report(r); lost || err != nil {
		t.Errorf("nothing new: lost %v, %v", lost, err)
	}
	r.Digest++
	if lost, err := v.Report(r); !lost || err != nil {
		t.Errorf("another digest: lost %v, %v", lost, err)
	}
}

func descOn(id base.ShardID, stores ...base.StoreID) *base.Descriptor {
	d := &base.Descriptor{
		Shard: id, Start: []byte{base.SpaceUser, byte(id)}, End: []byte{base.SpaceUser, byte(id) + 1},
		Epoch: base.Epoch{ConfVer: 3, Version: 1}, NextReplicaID: 10,
	}
	for i, s := range stores {
		d.Replicas = append(d.Replicas, base.ReplicaDesc{Replica: base.ReplicaID(3 + i), Store: s, Role: base.RoleVoter})
	}
	return d
}

func TestAFollowerCountsAsSilentAfterSeveralLooks(t *testing.T) {
	var f followers
	look := func(active bool, pending uint64) (silent, behind []uint64) {
		f.update(4, shard.Standing{Progress: []shard.Progress{{Replica: 1, Active: true}, {Replica: 2, Active: active, PendingSnapshot: pending}}}, 0)
		return unpackIDs(f.of(4).silent), unpackIDs(f.of(4).behind)
	}
	for i := range silentAfter - 1 {
		if silent, _ := look(false, 0); len(silent) > 0 {
			t.Fatalf("silent after %d looks", i+1)
		}
	}
	if silent, behind := look(false, 9); !slices.Equal(silent, []uint64{2}) || !slices.Equal(behind, []uint64{2}) {
		t.Errorf("silent %v, behind %v", silent, behind)
	}
	if silent, behind := look(true, 0); len(silent)+len(behind) > 0 || len(f.known) > 0 {
		t.Errorf("after a response: silent %v, behind %v", silent, behind)
	}
}

// toldStore is a store of which a test says what it holds and what has news.
type toldStore struct {
	sums     map[base.ShardID]shard.Summary
	news     map[base.ShardID]bool
	gone     []base.ShardID
	progress map[base.ShardID][]shard.Progress
	looks    int
	asked    int    // shards in the last call of Standings
	busy     bool   // the workers do not respond
	restarts uint64 // of n2
	down     bool   // n2 is down

	partlyBusy bool // only the shards in progress respond
}

func (s *toldStore) Changed() (sums []shard.Summary, gone []base.ShardID) {
	for id := range s.news {
		sums = append(sums, s.sums[id])
	}
	s.news, gone, s.gone = nil, s.gone, nil
	return sums, gone
}

func (s *toldStore) Summaries() []shard.Summary { return slices.Collect(maps.Values(s.sums)) }

func (s *toldStore) Status(id base.ShardID) (shard.Status, bool) {
	s.looks++
	sum, ok := s.sums[id]
	return shard.Status{Summary: sum}, ok
}

func (s *toldStore) Standings(_ context.Context, ids []base.ShardID) map[base.ShardID]shard.Standing {
	s.asked = len(ids)
	if s.busy {
		return nil
	}
	if s.partlyBusy {
		ids = nil
	}
	out := make(map[base.ShardID]shard.Standing)
	for _, id := range ids {
		out[id] = shard.Standing{Progress: []shard.Progress{{Replica: 3, Store: 1, Active: true}, {Replica: 4, Store: 2, Active: !s.down}}}
	}
	for id, progress := range s.progress {
		out[id] = shard.Standing{Progress: progress}
	}
	return out
}

func (s *toldStore) Contacts() map[base.StoreID]cluster.Contact {
	if s.down {
		return nil
	}
	return map[base.StoreID]cluster.Contact{2: {Incarnation: 1 + s.restarts}}
}

func TestAFollowerLagsIfItLacksOldEntriesOrHasNotConfirmedItsPosition(t *testing.T) {
	const shards = 1000
	s, r, report := newTeller(shards)
	report(true)
	for second, step := range []struct {
		what             string
		leader, follower uint64
		restart, busy    bool
		lags, refuses    bool
	}{
		{what: "a write is in flight", leader: 10, follower: 9},
		{what: "it stays one second behind", leader: 20, follower: 10},
		{what: "it stops", leader: 30, follower: 10},
		{what: "for one second", leader: 30, follower: 10},
		{what: "for two seconds", leader: 30, follower: 10, lags: true, refuses: true},
		{what: "it catches up", leader: 31, follower: 30},
		{what: "it restarts while the worker is busy", leader: 31, follower: 31, restart: true, busy: true, lags: true},
		{what: "it lacks an entry of unknown age", leader: 32, follower: 31, lags: true},
		{what: "it confirms", leader: 33, follower: 32},
		{what: "all is idle", leader: 33, follower: 33},
	} {
		s.busy = step.busy
		if step.restart {
			s.restarts++
		}
		s.progress = map[base.ShardID][]shard.Progress{1: {
			{Replica: 3, Store: 1, Active: true, Match: step.leader}, {Replica: 4, Store: 2, Active: true, Match: step.follower},
		}}
		r.addReplicas(t.Context(), s, &pb.ReportRequest{}, time.Duration(second)*time.Second)()
		if got := r.acked[1].details(); (got.lagging != "") != step.lags || (got.refusal != "") != step.refuses {
			t.Errorf("%s: lagging %v, refusal %q", step.what, unpackIDs(got.lagging), got.refusal)
		}
	}
	if s.asked > minFollowerChecks+1 {
		t.Errorf("a report has checked %d of %d idle shards", s.asked, shards)
	}
}

func TestAPeerThatIsDownCostsEachReportFewChecks(t *testing.T) {
	const shards = 1000
	s, r, report := newTeller(shards)
	silent := func() (n int) {
		for _, acked := range r.acked {
			n += len(unpackIDs(acked.details().silent))
		}
		return n
	}
	s.down = true
	report(true)
	for range followerCycle {
		report(true)
		if s.asked > minFollowerChecks+mostAbsenceChecks {
			t.Fatalf("a report has checked %d of %d shards", s.asked, shards)
		}
	}
	if silent() != shards || s.asked > minFollowerChecks {
		t.Errorf("%d of %d followers are silent, and the last report has checked %d shards", silent(), shards, s.asked)
	}
	s.down = false
	report(true)
	if silent() != 0 || len(r.followers.known) != 0 {
		t.Errorf("after the peer's return, %d followers are silent and %d shards are monitored", silent(), len(r.followers.known))
	}
}

func TestOnlyASmallCheckIsRepeatedEarly(t *testing.T) {
	for shards, want := range map[int]bool{mostQuickChecks: true, mostQuickChecks + 1: false} {
		s, r, report := newTeller(shards)
		s.progress = map[base.ShardID][]shard.Progress{1: {{Replica: 3, Store: 1, Active: true, Match: 9}, {Replica: 4, Store: 2, Active: true}}}
		s.partlyBusy = true
		report(true)
		if r.followers.confirming != want {
			t.Errorf("%d shards: confirming is %t", shards, !want)
		}
	}
}

// newTeller returns a store of so many led shards, and a report of it as the meta leader answers or does not.
func newTeller(shards int) (s *toldStore, r *delta, report func(answered bool) *pb.ReportRequest) {
	s = &toldStore{sums: make(map[base.ShardID]shard.Summary)}
	for id := base.ShardID(1); id <= base.ShardID(shards); id++ {
		s.sums[id] = shard.Summary{Shard: id, Replica: 3, Leads: true, Term: 4, Desc: descOn(id, 1, 2)}
	}
	r = &delta{full: true}
	return s, r, func(answered bool) *pb.ReportRequest {
		req := &pb.ReportRequest{}
		done := r.addReplicas(context.Background(), s, req, 0)
		if answered {
			done()
			r.full = false
		}
		return req
	}
}

func TestAReportWithoutAResponseIsSentAgain(t *testing.T) {
	s, _, report := newTeller(2)
	report(true)
	if req := report(true); req.Full || len(req.Replicas) != 0 {
		t.Fatalf("nothing new is told as %v", req)
	}
	s.progress = map[base.ShardID][]shard.Progress{1: {{Replica: 4, Active: true, PendingSnapshot: 9}}}
	if req := report(false); len(req.Replicas) != 1 || len(req.Replicas[0].Behind) != 1 {
		t.Fatalf("a follower that is behind is told as %v", req)
	}
	// It is as it was before: that is to be told, as the leader may have heard what was not answered.
	s.progress = map[base.ShardID][]shard.Progress{1: {{Replica: 4, Active: true}}}
	for _, answered := range []bool{false, true} {
		if req := report(answered); len(req.Replicas) != 1 || req.Replicas[0].ShardId != 1 || len(req.Replicas[0].Behind) != 0 {
			t.Fatalf("a follower that is not behind any more is told as %v", req)
		}
	}
	if req := report(true); len(req.Replicas) != 0 {
		t.Fatalf("told again after the response: %v", req)
	}
	// A replica that came and went within reports without a response.
	s.sums[3], s.news = shard.Summary{Shard: 3, Replica: 3, Desc: descOn(3, 1, 2)}, map[base.ShardID]bool{3: true}
	report(false)
	delete(s.sums, 3)
	s.gone = []base.ShardID{3}
	for _, answered := range []bool{false, true} {
		if req := report(answered); !slices.Equal(req.Removed, []uint64{3}) {
			t.Fatalf("removed %v, want 3", req.Removed)
		}
	}
	if req := report(true); len(req.Removed) != 0 {
		t.Fatalf("removed %v again", req.Removed)
	}
}

func TestReportsFindChangesThatTheStoreDidNotAnnounce(t *testing.T) {
	const shards = 10 * recheckBatch
	s, _, report := newTeller(shards)
	report(true)
	sum := s.sums[5]
	sum.Leads, sum.Faulted = false, "damaged"
	s.sums[5] = sum
	delete(s.sums, 6)
	s.looks = 0
	var faulted string
	var removed []uint64
	var last *pb.ReportRequest
	for range shards / recheckBatch {
		last = report(true)
		for _, r := range last.Replicas {
			faulted += r.Faulted
		}
		removed = append(removed, last.Removed...)
	}
	if faulted != "damaged" || !slices.Equal(removed, []uint64{6}) || last.LeaderCount != shards-2 {
		t.Errorf("told fault %q, removed %v, %d leaders", faulted, removed, last.LeaderCount)
	}
	if s.looks > shards {
		t.Errorf("%d looks at %d replicas", s.looks, shards)
	}
}

func TestChangesDoNotPileUpWithoutAMetaLeader(t *testing.T) {
	s, r, report := newTeller(2)
	report(true)
	s.news, s.gone = map[base.ShardID]bool{1: true}, []base.ShardID{2}
	delete(s.sums, 2)
	r.dropChanges(s, dropInterval)
	if s.news != nil || s.gone != nil {
		t.Fatal("the news piles up")
	}
	if req := report(true); !req.Full || len(req.Replicas) != 1 || req.ReplicaCount != 1 {
		t.Fatalf("the next report tells %v", req)
	}
}

func TestAnUnchangedReplicaReportIsKeptOnce(t *testing.T) {
	s, sent, report := newTeller(3)
	report(true)
	s.news = map[base.ShardID]bool{1: true, 2: true}
	report(true)
	for id := range s.sums {
		if sent.current.all[id] == nil || sent.current.all[id] != sent.acked[id] {
			t.Errorf("shard %d is kept twice", id)
		}
	}
	if sent.open != nil {
		t.Errorf("%d are open, in a map that may have been large", len(sent.open))
	}
	sum := s.sums[2]
	sum.SizeBytes = 1 << 20
	s.sums[2], s.news = sum, map[base.ShardID]bool{2: true}
	report(true)
	sum.SizeBytes++ // too little to be told
	s.sums[2], s.news = sum, map[base.ShardID]bool{2: true}
	if req := report(true); len(req.Replicas) != 0 {
		t.Fatalf("told %v", req)
	}
	if held, told := sent.current.all[2].size, sent.acked[2].size; held != told+1 || len(sent.open) != 1 {
		t.Errorf("held %d, told %d, %d open", held, told, len(sent.open))
	}
}

func TestEveryPartOfAReplicaReportCounts(t *testing.T) {
	plain := replicaReport{replica: 3, epoch: base.Epoch{ConfVer: 2, Version: 5}, leads: true, term: 7, put: 9, size: 8, at: 6}
	const size = 80 // the next is 96
	if n := reflect.TypeFor[replicaReport]().Size(); n > size {
		t.Errorf("%d bytes are kept of each replica, want at most %d", n, size)
	}
	for name, d := range map[string]reportDetail{
		"load": {load: shard.Load{Writes: 2}}, "fault": {faulted: "disk"}, "into": {into: 4}, "merge": {merge: 5}, "hot": {hot: "k"},
		"split": {split: "k"}, "silent": {findings: findings{silent: "12345678"}}, "behind": {findings: findings{behind: "12345678"}},
	} {
		r := plain
		if r.detail = &d; r.equal(&plain) || !r.worthSending(&plain) {
			t.Errorf("%s: no difference", name)
		}
	}
	empty := plain
	if empty.detail = new(reportDetail); !empty.equal(&plain) {
		t.Error("a detail without anything is a difference")
	}
	later := plain
	if later.at++; !later.equal(&plain) {
		t.Error("the time alone is a difference")
	}
	waits := plain
	if waits.uninitialised = true; waits.equal(&plain) || !waits.worthSending(&plain) {
		t.Error("a replica without its first state is as one with it")
	}
}

func TestReportsAreSentInStepOrAfterAChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		wake := cluster.NewWakeup()
		r := New(Config{Wake: wake})
		wait := func() time.Duration {
			began := time.Now()
			if !r.await(t.Context(), time.Second) {
				t.Fatal("the context has ended")
			}
			return time.Since(began)
		}
		if took := wait() + wait(); took > 2*time.Second {
			t.Errorf("the first two come after %s", took)
		}
		for range 3 {
			if took := wait(); took != time.Second {
				t.Errorf("the next comes after %s", took)
			}
		}
		wake.Poke()
		time.AfterFunc(reportGap/2, wake.Poke)
		if took := wait(); took != reportGap {
			t.Errorf("news is told after %s", took)
		}
		if took := wait(); took != time.Second-reportGap {
			t.Errorf("what shared a report is told again after %s", took)
		}
	})
}
