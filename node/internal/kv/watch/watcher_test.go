package watch

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/shard/changelog"
)

// stalledStore is a store whose calls return only when the channel is closed.
type stalledStore <-chan struct{}

func (s stalledStore) Feeds(wire.Span) []shard.Feed {
	<-s
	return nil
}

func (s stalledStore) OpenHistory(span wire.Span) *changelog.History {
	<-s
	return emptyHistory(span)
}

func emptyHistory(span wire.Span) *changelog.History {
	return changelog.New(changelog.Config{Limit: 1 << 20}).Open(span, func() feed.Map[uint64] { return nil })
}

// stalledService returns the service of n1, whose store is stalled until the test ends.
func stalledService(t *testing.T) *Service {
	return New(Config{
		Node: 1, Store: stalledStore(t.Context().Done()), MaxWatches: 1, MaxUnsentBytes: 1 << 20, Registerer: prometheus.NewRegistry(),
		CreatedMS: func(context.Context) (uint64, error) { return 1, nil },
	})
}

// eagerStream takes every message at once.
type eagerStream struct {
	grpc.ServerStreamingServer[pb.WatchResponse]
	ctx context.Context
}

func (s eagerStream) Context() context.Context { return s.ctx }
func (s eagerStream) SendMsg(any) error        { return nil }

func TestAWatchThatCannotOpenItsHistoryIsSentElsewhere(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		err := stalledService(t).Watch(&pb.WatchRequest{Packed: true}, eagerStream{ctx: ctx}, Caller{})
		if status.Code(err) != codes.Unavailable {
			t.Errorf("the watch has ended with %v, want Unavailable", err)
		}
	})
}

func TestATailerLeavesItsOwnReplicaWhenThatStalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, dialed := stalledService(t), make(chan base.StoreID, 1)
		s.cfg.Dial = func(node base.StoreID) (grpc.ClientConnInterface, error) {
			dialed <- node
			<-t.Context().Done()
			return nil, t.Context().Err()
		}
		r := s.openRange(wire.UserSpan(nil, nil))
		r.history = emptyHistory(r.span)
		w := &watcher{session: s.newSession(eagerStream{ctx: t.Context()}, nil), r: r, at: feed.Map[feed.Position]{{Start: r.start, End: r.end}}}
		r.mu.Lock()
		f := w.newTailerLocked()
		f.pieces[0].Value.replicas = nodeSet{1, 2}
		f.linkLocked()
		r.mu.Unlock()
		defer f.cancel()
		select {
		case node := <-dialed:
			if node != 2 {
				t.Errorf("the tailer has turned to %s, want n2", node)
			}
		case <-time.After(time.Minute):
			t.Error("the tailer still waits for its own replica")
		}
	})
}

// gatedRowGuard hides all events that it is asked about, once its channel is closed.
type gatedRowGuard struct {
	RowGuard
	open chan struct{}
	err  error
}

func (f gatedRowGuard) Filter(context.Context) func(wire.Span) (bool, error) {
	return func(wire.Span) (bool, error) {
		<-f.open
		return true, f.err
	}
}

// rig is a session whose watchers have tailers without links. A test publishes their batches.
type rig struct {
	*sharedSession
	t *testing.T
}

func newRig(t *testing.T) rig {
	ss := &sharedSession{session: stalledService(t).newSession(eagerStream{ctx: t.Context()}, nil), watchers: map[uint64]*watcher{}}
	ss.resp, ss.places, ss.s.cfg.MaxWatches = &pb.WatchesResponse{}, map[*response]int{}, 100
	return rig{ss, t}
}

const rigCredit = 8 << 10

// watch adds a watcher of all keys, whose tailer has caught up.
func (g rig) watch(caller Caller) *watcher {
	if err := g.s.takeSlot(caller); err != nil {
		g.t.Fatal(err)
	}
	r := g.s.openRange(wire.UserSpan(nil, nil))
	caller.Allowed = func() error { return nil }
	w := &watcher{session: g.session, id: uint64(len(g.watchers)), r: r, caller: caller, credit: rigCredit, done: func() {}}
	w.at = feed.Map[feed.Position]{{Start: r.start, End: r.end}}
	g.watchers[w.id] = w
	f := w.newTailerLocked()
	f.pieces[0].Value.served = true
	g.t.Cleanup(f.cancel)
	return w
}

// publish gives the tailer of a watcher a put of each key, and a mark.
func (g rig) publish(w *watcher, keys ...string) {
	w.r.mu.Lock()
	defer w.r.mu.Unlock()
	b := &batch{response: response{mark: new(uint64(1))}}
	for _, key := range keys {
		put := feed.Event{Kind: feed.Put, Key: base.UserKey([]byte(key)), Value: make([]byte, rigCredit), Version: 1, Timestamp: 1}
		b.parts, b.count, b.bytes = append(b.parts, put.Append(nil)), b.count+1, b.bytes+put.Size()
	}
	w.tailer.marked = time.Now()
	w.tailer.publishLocked(b)
}

// deliveries returns all that the session has put into its message, once it can add nothing more.
func (g rig) deliveries() []*pb.WatchDelivery {
	for synctest.Wait(); len(g.due) > 0; synctest.Wait() {
		if err := g.deliverDue(); err != nil {
			g.t.Fatal(err)
		}
	}
	return g.resp.Deliveries
}

func TestAWatchThatWaitsForItsFenceHoldsUpNoOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, open := newRig(t), make(chan struct{})
		guarded := g.watch(Caller{Principal: "fenced", RowGuard: gatedRowGuard{open: open}})
		failing := g.watch(Caller{Principal: "failing", RowGuard: gatedRowGuard{open: open, err: status.Error(codes.PermissionDenied, "")}})
		other := g.watch(Caller{})
		g.publish(guarded, base.KeyspaceRoot+"row")
		g.publish(guarded)
		g.publish(failing, base.KeyspaceRoot+"row")
		g.publish(other, "a")
		if d := g.deliveries(); len(d) != 1 || d[0].Ids[0] != other.id {
			t.Errorf("while the row guard waits, got %v; want only the put of the other watch", d)
		}
		close(open)
		got := map[uint64][]*pb.WatchDelivery{}
		for _, d := range g.deliveries() {
			got[d.Ids[0]] = append(got[d.Ids[0]], d)
		}
		// The hidden event is as large as the credit, and the client would return nothing for it.
		if d := got[guarded.id]; len(d) != 2 || d[0].EventBytes != 0 || guarded.starved.Load() != nil {
			t.Errorf("got %v, starved since %v; want two responses without events", d, guarded.starved.Load())
		}
		if d := got[failing.id]; len(d) != 1 || codes.Code(d[0].Code) != codes.PermissionDenied {
			t.Errorf("got %v, want only the error of the row guard", d)
		}
	})
}

// share returns watchers of some principals that have one tailer.
func (g rig) share(principals ...string) (all []*watcher) {
	for _, principal := range principals {
		w := g.watch(Caller{Principal: principal})
		w.r.history, all = emptyHistory(w.r.span), append(all, w)
		if g.publish(w); w.tailer != all[0].tailer {
			g.t.Fatalf("%s has a tailer of its own", principal)
		}
	}
	g.deliveries()
	g.resp = &pb.WatchesResponse{}
	return all
}

// exhaust takes all memory that a principal may have.
func (g rig) exhaust(principal string) {
	memory := g.s.forCurrent.Account(principal).Reservation()
	memory.Force(g.s.forCurrent.Limit() * 3 / 4)
}

func TestPrincipalsShareATailerAndPayForWhatTheyHold(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newRig(t)
		all := g.share("ada", "tom", "tom", "eve")
		ada, eve, f := all[0], all[3], all[0].tailer
		g.exhaust("eve")
		defer eve.close()
		publish := func(reserved, held int) {
			b := &batch{response: response{events: events{held: held}, mark: new(uint64(2))}, reservation: f.reserve(t.Context(), g.s.forCurrent, reserved)}
			f.locked(t.Context(), func() { f.publishLocked(b) })
			b.reservation.release()
		}
		const size = 32 << 10
		if publish(size, smallResponse); eve.tailer != f { // as if another watcher lagged
			t.Error("a small response needs memory")
		}
		for _, w := range all {
			w.queue.clear()
		}
		publish(size, size)
		if eve.tailer == f || len(eve.queue) > 0 || len(f.watchers) != 3 {
			t.Error("only the watcher without memory must have left")
		}
		expect := func(ofAda, ofTom int64) {
			t.Helper()
			if a, b := g.s.forCurrent.Account("ada").Held(), g.s.forCurrent.Account("tom").Held(); a != ofAda || b != ofTom {
				t.Errorf("ada holds %d bytes and tom %d, want %d and %d", a, b, ofAda, ofTom)
			}
		}
		expect(size, size)
		ada.close()
		all[1].close()
		expect(0, size)
		all[2].close()
		expect(0, 0)
	})
}

func TestNoWatcherWaitsForTheMemoryOfAnotherPrincipal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newRig(t)
		all := g.share("eve", "ada")
		eve, ada, f := all[0], all[1], all[0].tailer
		g.exhaust("eve")
		go f.reserve(t.Context(), g.s.forCurrent, 32<<10)
		synctest.Wait()
		ada.tailer.locked(t.Context(), func() { ada.tailer.pieces[0].Value.served = true })
		if g.publish(ada); ada.tailer == f {
			t.Error("ada waits with eve")
		}
		ada.close()
		time.Sleep(stallAfter)
		if synctest.Wait(); status.Code(eve.err) != codes.ResourceExhausted {
			t.Errorf("the watch of eve has ended with %v", eve.err)
		}
	})
}

func TestWatchersAtTheSamePositionsShareAnEncodedResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := newRig(t).share("", "", "")
		all[2].at[0].Value.Timestamp++
		put := feed.Event{Kind: feed.Put, Key: base.UserKey([]byte("a")), Version: 1, Timestamp: 1}
		b := &batch{tailer: all[0].tailer, response: response{events: events{parts: [][]byte{put.Append(nil)}, count: 1}}}
		var encoded []*rpc.Encoded
		for _, w := range all {
			encoded = append(encoded, w.sharedMessage(queued{batch: b, own: &b.response}))
			resp := &pb.WatchResponse{}
			if err := proto.Unmarshal(encoded[w.id].Bytes, resp); err != nil || resp.Cursor != w.cursor() || len(resp.Events) != 1 {
				t.Fatalf("watcher %d gets %v, %v; want the put and the cursor %s", w.id, resp, err, w.cursor())
			}
		}
		if encoded[0] != encoded[1] {
			t.Error("the response was encoded twice")
		}
	})
}

func TestAWatcherThatIsCurrentJoinsNoTailerThatLags(t *testing.T) {
	for name, lag := range map[string]func(*tailer){
		"with changes left to read": func(f *tailer) { f.behind[1] = true },
		"with a blocked watcher":    func(*tailer) { time.Sleep(2 * markEvery) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newRig(t)
				slow, current, later := g.watch(Caller{}), g.watch(Caller{}), g.watch(Caller{})
				g.publish(slow)
				lag(slow.tailer)
				g.publish(current)
				if g.publish(later); current.tailer == slow.tailer || later.tailer != current.tailer {
					t.Fatal("the current watchers must share a tailer, but not the one that lags")
				}
				clear(slow.tailer.behind)
				if g.publish(slow); slow.tailer != current.tailer {
					t.Error("the slow watcher has caught up, but keeps its own tailer")
				}
			})
		})
	}
}

// blockedStream takes no message, like that of an HTTP client which has stopped reading.
type blockedStream struct{ eagerStream }

func (s blockedStream) SendMsg(any) error {
	<-s.ctx.Done()
	return s.ctx.Err()
}

func TestABlockedStreamEndsEarlyOnlyIfOthersWaitForItsMemory(t *testing.T) {
	for waiter, want := range map[string]error{"own": errTooSlow, "other": errInTheWay} {
		synctest.Test(t, func(t *testing.T) {
			s := stalledService(t)
			s.cfg.Gone = func(string, time.Duration) bool { return true }
			s.forCatchUp.addWaiters(waiter, 1)
			ss := s.newSession(blockedStream{eagerStream{ctx: t.Context()}}, nil)
			ss.out.address = "own"
			r := s.newReservation(s.forCatchUp, "", "own")
			r.fit(pollBytes)
			w := &watcher{req: &pb.WatchRequest{Packed: true}}
			b := &batch{tailer: &tailer{r: &watchedRange{}}}
			err := s.runStream(&ss.out, func(context.Context, context.CancelCauseFunc) {
				_ = ss.sendOne(w, queued{batch: b, reservation: r, own: &b.response}) // it fails when the test ends
			})
			if err != want {
				t.Errorf("while %q waits, the stream ends with %v, want %v", waiter, err, want)
			}
		})
	}
}
