package fitness

import (
	"cmp"
	"encoding/hex"
	"fmt"
	"log/slog"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/transport"
)

// world holds monitors whose measurements a test sets. Index 0 stands for all nodes.
type world struct {
	monitors       []*Monitor
	now            time.Duration
	sync, late     [6]time.Duration
	delay          [6][6]time.Duration // from, to
	told           [6][]byte
	used, capacity [6]time.Duration // CPU time per second
	load           [6]uint64
}

type linksOf struct {
	*world
	id base.StoreID
}

func (l linksOf) SetVitals(b []byte, _ bool) { l.told[l.id] = b }

func (l linksOf) CPUTime() time.Duration     { return l.used[l.id] * (l.now / time.Second) }
func (l linksOf) CPUCapacity() time.Duration { return cmp.Or(l.capacity[l.id], time.Second) }
func (l linksOf) LeaderBytes() uint64        { return max(l.load[l.id], l.load[0]) }

func (l linksOf) Reception(from base.StoreID) transport.Reception {
	delay := max(l.delay[from][l.id], l.delay[from][0], l.delay[0][l.id], l.delay[0][0])
	if delay == silent {
		return transport.Reception{}
	}
	return transport.Reception{Vitals: l.told[from], Delay: delay}
}

func newWorld(nodes base.StoreID) *world {
	w := &world{}
	for id := base.StoreID(1); id <= nodes; id++ {
		var peers []base.StoreID
		for step := range nodes - 1 {
			peers = append(peers, (id+step)%nodes+1)
		}
		w.monitors = append(w.monitors, New(Config{
			Self: id, Peers: func() []base.StoreID { return peers }, Links: linksOf{w, id}, Logger: slog.New(slog.DiscardHandler),
			Usage: linksOf{w, id}, SyncTime: func() time.Duration { return max(w.sync[id], w.sync[0]) },
			OnSyncTimes: func(map[base.StoreID]time.Duration) {}, OnChange: func() {}, DiskLevel: func() uint8 { return 0 },
		}))
	}
	return w
}

// run lets time pass, and returns the nodes that cool down then.
func (w *world) run(d time.Duration) (coolingDown string) {
	for range d / interval {
		w.now += interval
		for i, m := range w.monitors {
			m.step(w.now, max(w.late[i+1], w.late[0]))
		}
	}
	for i, m := range w.monitors {
		if m.Verdict().CoolingDown != "" {
			coolingDown += fmt.Sprint(i + 1)
		}
	}
	return coolingDown
}

func TestOnlyTheNodeAtFaultCoolsDown(t *testing.T) {
	const slow = 300 * time.Millisecond
	for _, tc := range []struct {
		name, ofThree, ofFive, reason string
		fault                         func(*world)
	}{
		{"a slow disk", "1", "1", "disk", func(w *world) { w.sync[1] = slow }},
		{"a disk that is slower, but fast enough", "", "", "", func(w *world) { w.sync[1] = syncLimit }},
		{"two slow disks", "", "12", "disk", func(w *world) { w.sync[1], w.sync[2] = slow, slow }},
		{"a slow disk beside a dead node", "", "1", "disk", func(w *world) { w.sync[1], w.delay[2][0], w.delay[0][2] = slow, silent, silent }},
		{"a slow CPU", "1", "1", "CPU", func(w *world) { w.late[1] = slow }},
		{"a slow CPU that delays everything", "1", "1", "CPU", func(w *world) { w.late[1], w.sync[1], w.delay[0][1] = slow, slow, slow }},
		{"a load that would fill any node's CPU", "", "", "", func(w *world) {
			w.used[1] = time.Second
			w.late[1], w.sync[1], w.delay[0][1] = slow, slow, slow
		}},
		{"a slow disk under such a load", "1", "1", "disk", func(w *world) { w.used[1], w.late[1], w.sync[1] = time.Second, cpuLimit, slow }},
		{"a lower CPU limit", "1", "1", "CPU", func(w *world) { w.used[1], w.capacity[1], w.late[1] = slow, slow, slow }},
		{"a starved node with all the load", "1", "1", "CPU", func(w *world) { w.used[1], w.load[1], w.late[1] = slow, 1<<20, slow }},
		{"a slow node that ignores its speed", "", "", "", func(w *world) {
			w.monitors[0].cfg.IgnoreSpeed = true
			w.late[1], w.sync[1], w.delay[0][1] = slow, slow, slow
		}},
		{"a cut link at such a node", "12", "12", "link to n2", func(w *world) { w.monitors[0].cfg.IgnoreSpeed, w.delay[1][2] = true, silent }},
		{"everything is slow", "", "", "", func(w *world) { w.sync[0], w.late[0], w.delay[0][0] = slow, slow, slow }},
		{"slow sending", "1", "1", "MTU", func(w *world) { w.delay[1][0] = slow }},
		{"slow receiving", "1", "1", "MTU", func(w *world) { w.delay[0][1] = slow }},
		{"one full link", "", "", "", func(w *world) { w.delay[1][2] = slow }},
		{"one slow link beside delayed ones", "1", "1", "MTU", func(w *world) { w.delay[1][2], w.delay[1][0] = slow, furtherDelayLimit }},
		{"links that are only delayed", "", "", "", func(w *world) { w.delay[1][0] = 2 * furtherDelayLimit }},
		{"one cut link", "12", "12", "link to n2", func(w *world) { w.delay[1][2], w.delay[2][1] = silent, silent }},
		{"a link that works one way", "12", "12", "link to n2", func(w *world) { w.delay[1][2] = silent }},
		{"a dead node", "", "", "", func(w *world) { w.delay[1][0], w.delay[0][1] = silent, silent }},
	} {
		for nodes, want := range map[base.StoreID]string{3: tc.ofThree, 5: tc.ofFive} {
			w := newWorld(nodes)
			tc.fault(w)
			got, reason := w.run(12*time.Second), w.monitors[0].Verdict().Fault
			if got != want || want != "" && (!strings.Contains(reason, tc.reason) || w.monitors[2].MayLead(1)) {
				t.Errorf("%s, %d nodes: %q cool down, want %q; n1 says %q", tc.name, nodes, got, want, reason)
			}
		}
	}
}

func TestASilentLinkHasNoDelayInTheReason(t *testing.T) {
	w := newWorld(3)
	w.delay[1][0] = 300 * time.Millisecond
	w.run(12 * time.Second)
	w.delay[1][2] = silent
	for range 4 {
		w.run(interval)
		if reason := w.monitors[0].Verdict().Fault; reason == "" || strings.Contains(reason, silent.String()) {
			t.Fatalf("n1 says %q", reason)
		}
	}
}

func TestACoolDownDoublesWithEachRelapse(t *testing.T) {
	w := newWorld(3)
	for _, coolDown := range []time.Duration{firstCoolDown, 2 * firstCoolDown, 4 * firstCoolDown} {
		w.sync[1] = time.Second
		w.run(time.Minute)
		w.sync[1] = 0
		if before, after := w.run(coolDown-interval), w.run(interval); before != "1" || after != "" {
			t.Errorf("%q cool down just before %s have passed, and %q afterwards", before, coolDown, after)
		}
	}
}

func TestLeadersDoNotMoveInCircles(t *testing.T) {
	w := newWorld(3)
	w.delay[1][0] = time.Second
	w.run(10 * time.Second)
	w.delay[1][0], w.delay[2][0] = 0, time.Second
	if got := w.run(12 * time.Second); got != "1" {
		t.Errorf("the load has followed the leaders to n2, and %q cool down", got)
	}

	w = newWorld(3)
	w.delay[1][2] = silent
	w.run(10 * time.Second)
	w.delay[1][2], w.delay[3][0], w.delay[0][3] = 0, silent, silent
	for range 10 {
		if got := w.run(interval); got != "2" {
			t.Fatalf("two nodes are left that both want to cool down, and %q cool down", got)
		}
	}
}

func TestLoadThatMeetsAnUnknownLimitCostsOneCoolDown(t *testing.T) {
	for name, slowDown := range map[string]func(w *world, id int, by time.Duration){
		"CPU":   func(w *world, id int, by time.Duration) { w.late[id] = by },
		"links": func(w *world, id int, by time.Duration) { w.delay[id][0] = by },
	} {
		w := newWorld(3)
		w.load[0] = 1 << 10
		hot, coolDowns := 1, 0
		for second := 1; second < 1000; second++ {
			w.load[hot] = 1 << 20
			slowDown(w, hot, 300*time.Millisecond)
			coolingDown := strings.Contains(w.run(interval), fmt.Sprint(hot))
			w.load[hot] = 0
			slowDown(w, hot, 0)
			if coolingDown {
				coolDowns++
			}
			if coolingDown || second%200 == 0 { // balance moves it too
				hot = hot%3 + 1
			}
		}
		if coolDowns != 1 {
			t.Errorf("%s: the load has caused %d cool-downs", name, coolDowns)
		}
		slowDown(w, 3, 300*time.Millisecond)
		if got := w.run(12 * time.Second); got != "3" {
			t.Errorf("%s: n3 is slow without that load, and %q cool down", name, got)
		}
	}
}

func TestSlowLinksCountWhileAPeerCoolsDownForAnotherReason(t *testing.T) {
	w := newWorld(3)
	w.sync[1] = time.Second
	w.run(12 * time.Second)
	w.sync[1], w.delay[2][0] = 0, time.Second
	if got := w.run(8 * time.Second); got != "12" {
		t.Errorf("%q cool down", got)
	}
}

func TestLossyLinksCountAlthoughTheyDelayPingsAtDifferentTimes(t *testing.T) {
	w := newWorld(3)
	for second := range 13 { // each link is slow for two seconds of three, but both only for one
		w.delay[1][2], w.delay[1][3] = time.Second, time.Second
		w.delay[1][1+second%3] = 0
		w.run(interval)
	}
	if got := w.run(interval); got != "1" {
		t.Errorf("%q cool down", got)
	}
}

func TestALinkCountsWhileTheOtherOneStalls(t *testing.T) {
	w := newWorld(3)
	w.run(2 * interval)
	w.delay[0][1] = time.Second
	before := w.run(5 * interval)
	w.delay[2][1] = silent
	if after := w.run(2 * interval); before != "" || after != "1" {
		t.Errorf("%q cool down before the stall, and %q during it", before, after)
	}
}

func TestMissedIntervalsCountUnlessTheyAreOnePause(t *testing.T) {
	for pauses, want := range map[int]string{1: "", 3: "1"} {
		w := newWorld(3)
		w.run(5 * interval)
		w.late[1] = interval
		var got string
		for range pauses {
			w.now += 2 * interval
			got = w.run(interval)
		}
		w.late[1] = 0
		if later := w.run(10 * interval); got != want || later != want {
			t.Errorf("after %d pauses, %q cool down at once and %q later", pauses, got, later)
		}
	}
}

func FuzzVitals(f *testing.F) {
	golden := (&vitals{
		coolingDown: true, sync: 300 * time.Millisecond, cpu: time.Millisecond, delays: map[base.StoreID]time.Duration{2: 0, 3: silent},
	}).encode()
	if got := hex.EncodeToString(golden); got != "01ac020102020003e0d403" {
		f.Errorf("the encoding has changed to %s", got)
	}
	for size := range golden {
		if decode(golden[:size]) != nil {
			f.Errorf("the first %d bytes are accepted", size)
		}
	}
	f.Add(golden)
	loaded := (&vitals{blamesLoad: true, capacity: 70 * time.Millisecond, load: 300}).encode()
	if got := hex.EncodeToString(loaded); got != "1000000046ac02" {
		f.Errorf("the encoding of the load has changed to %s", got)
	}
	f.Add(loaded)
	f.Fuzz(func(t *testing.T, b []byte) {
		if v := decode(b); v != nil && !reflect.DeepEqual(decode(v.encode()), v) {
			t.Errorf("%+v does not survive its encoding", v)
		}
	})
}
