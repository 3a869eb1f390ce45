package simulator

import (
	"context"
	"maps"
	"path"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/test/memnet"
)

// fault is something that happens to a cluster during a storm. It runs on a goroutine of its own, beside other faults, and
// undoes what it has broken before it returns. It reports whether it could take place.
type fault struct {
	name   string
	weight int
	run    func(*incident) (happened bool)
}

func allFaults() []fault {
	return []fault{
		{"power loss", 2, (*incident).powerLoss},
		{"power loss of all nodes", 2, (*incident).powerLossOfAll},
		{"kill", 2, (*incident).kill},
		{"restart", 1, (*incident).restart},
		{"new address", 1, (*incident).newAddress},
		{"partition", 3, (*incident).partition},
		{"one-way cut", 2, (*incident).oneWayCut},
		{"broken connections", 2, (*incident).breakConnections},
		{"lost responses", 2, (*incident).loseResponses},
		{"slow network", 2, (*incident).slowNetwork},
		{"clock jump", 2, (*incident).clockJump},
		{"slow disk", 1, (*incident).slowDisk},
		{"unrelated stalls", 1, (*incident).unrelatedStalls},
		{"low disk space", 1, (*incident).lowSpace},
		{"full disk", 1, (*incident).fullDisk},
		{"damaged file", 1, (*incident).damageFile},
		{"zeroed values", 1, (*incident).zeroValues},
		{"mass deletion", 1, (*incident).massDeletion},
		{"file loses its end", 1, (*incident).loseEndOfFile},
		{"damaged log after a stop", 1, (*incident).damageNeedlessLog},
		{"torn checkpoint", 1, (*incident).tearCheckpoint},
		{"start on a full disk", 1, (*incident).startOnFullDisk},
		{"lost node", 1, (*incident).loseNode},
		{"new node", 1, (*incident).addNode},
		{"decommission", 1, (*incident).decommission},
		{"drain", 1, (*incident).drain},
		{"split", 2, (*incident).split},
		{"merge", 2, (*incident).merge},
		{"move", 2, (*incident).move},
		{"leader transfer", 2, (*incident).transferLeader},
		{"backup and restore", 2, (*incident).backUpAndRestore},
		{"wrong response of S3", 1, (*incident).wrongResponseOfS3},
		{"clock ahead of a schedule", 2, (*incident).clockAheadOfSchedule},
		{"snapshot of a busy shard", 2, (*incident).snapshotOfBusyShard},
		{"rebuilt cluster", 1, (*incident).rebuildCluster},
	}
}

// incident is one occurrence of a fault.
type incident struct {
	*cluster
	storm   *storm
	dice    dice
	lasts   time.Duration
	victims []*member // released when the incident ends
	target  uint64    // the id of the only node that may be the victim; 0: any
}

// victim claims a node, in two cases out of three the leader of some shard. It returns nil if other faults hold all nodes.
func (in *incident) victim() *member {
	prefer := in.target
	if prefer == 0 && !in.dice.oneIn(3) {
		prefer = pick(in.dice, in.storm.knownShards()...).GetLeader()
	}
	if in.victims = in.claim(in.dice, 1, prefer); len(in.victims) == 0 || in.target != 0 && in.victims[0].id.Load() != in.target {
		return nil
	}
	return in.victims[0]
}

// strike returns when clients have operations in flight, and notes what is about to happen to them.
func (in *incident) strike(format string, args ...any) {
	in.storm.rhythm.pulse()
	if in.dice.oneIn(3) && in.storm.registers != nil { // the instant of an acknowledgement, when the write is least safe
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		in.storm.registers.Insert(ctx, in.dice.IntN(registerPrefixes))
	} else {
		time.Sleep(in.dice.between(pulseSpread/4, pulseSpread+2*in.scenario.writeTime()))
	}
	in.timeline.Logf(format, args...)
}

// healthNotices is how long a node may be down, cut off or out of space before health must fail.
const healthNotices = 10 * time.Second

// endure waits until the fault is to end. If health must have noticed it by then, endure checks that.
func (in *incident) endure(unhealthy bool) {
	// Leaders change and leases end within a few seconds, so that is when stale reads and lost writes are most likely.
	first := min(in.lasts, in.dice.between(time.Second, 4*time.Second))
	time.Sleep(first)
	if in.lasts > first {
		in.storm.rhythm.pulse()
		time.Sleep(in.lasts - first)
	}
	if !unhealthy || in.lasts < healthNotices {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
	defer cancel()
	if in.health(ctx) == nil {
		in.timeline.Errorf("health passes, although the fault of %s has lasted for %s", in.victims, in.lasts)
	}
}

// outage ends a node in some way, and starts it again.
func (in *incident) outage(how string, end func(*member)) bool {
	m := in.victim()
	if m == nil {
		return false
	}
	in.strike("%s %s, for %s", m, how, in.lasts)
	end(m)
	in.endure(true)
	in.changeKeys(m)
	in.timeline.Logf("%s starts", m)
	m.Host.Plug()
	in.cluster.restart(m)
	return true
}

func (in *incident) powerLoss() bool {
	return in.outage("loses power", func(m *member) {
		m.Host.Unplug() // nobody hears that its connections have ended
		in.crash(in.dice, m)
	})
}

func (in *incident) kill() bool {
	return in.outage("is killed", func(m *member) { in.ended(m, m.Crash(100, 0)) })
}

func (in *incident) restart() bool {
	return in.outage("is stopped", func(m *member) { in.ended(m, m.Stop()) })
}

func (in *incident) newAddress() bool {
	// A node or a client finds the new address by asking at an old one.
	if len(in.storm.nodes) < 3 || !in.storm.once("a change of addresses") {
		return false
	}
	addr := in.machines.Net.NewAddr()
	return in.outage("is stopped and moves to "+addr, func(m *member) {
		in.ended(m, m.Stop())
		m.SetAddr(addr)
	})
}

func (in *incident) powerLossOfAll() bool {
	if in.victims = in.claim(in.dice, len(in.all()), 0); len(in.victims) == 0 {
		return false
	}
	in.lasts = min(in.lasts, 5*time.Second)
	in.strike("the power of %s fails, for %s", in.names(hostsOf(in.victims)...), in.lasts)
	in.eachVictim(in.crash)
	in.endure(true)
	// A node that comes late lets the others elect a leader from what they have kept.
	in.eachVictim(func(d dice, m *member) {
		time.Sleep(d.between(100*time.Millisecond, 10*time.Second))
		in.timeline.Logf("%s starts", m)
		in.cluster.restart(m)
	})
	return true
}

// eachVictim runs f for all victims at the same instant.
func (in *incident) eachVictim(f func(dice, *member)) {
	done := make(chan struct{})
	for _, m := range in.victims {
		d := in.dice.fork()
		go func() {
			f(d, m)
			done <- struct{}{}
		}()
	}
	for range in.victims {
		<-done
	}
}

// linkOutage lets a fault of the network last.
func (in *incident) linkOutage(heal func(), unhealthy bool) bool {
	in.endure(unhealthy)
	in.strike("the links of %s work again", in.victims[0])
	heal()
	return true
}

// partition cuts a node off from all other nodes or from one of them. Some clients may be on its side.
func (in *incident) partition() bool {
	m := in.victim()
	peers := without(in.all(), in.victims)
	if m == nil || len(peers) == 0 {
		return false
	}
	if in.dice.oneIn(4) {
		peers = []*member{pick(in.dice, peers...)}
	}
	near, far := hostsOf(in.victims), hostsOf(peers)
	if !in.dice.oneIn(3) {
		for _, client := range in.network.hostsExcept(hostsOf(in.all())) {
			if in.dice.oneIn(3) {
				near = append(near, client)
			} else {
				far = append(far, client)
			}
		}
	}
	in.strike("%s is cut off: %s | %s, for %s", m, in.names(near...), in.names(far...), in.lasts)
	return in.linkOutage(in.network.injectBetween(near, far, memnet.Link{Cut: true}), false)
}

func (in *incident) oneWayCut() bool {
	m := in.victim()
	if m == nil {
		return false
	}
	own := hostsOf(in.victims)
	others, whom := in.network.hostsExcept(own), "nodes and clients"
	if in.dice.oneIn(2) {
		others, whom = without(hostsOf(in.all()), own), "other nodes"
	}
	kind := pick(in.dice, []struct {
		what     string
		from, to []*memnet.Host
		link     memnet.Link
	}{
		{"cannot send to", own, others, memnet.Link{Cut: true}},
		{"cannot receive from", others, own, memnet.Link{Cut: true}},
		{"cannot be dialled by", others, own, memnet.Link{Firewalled: true}},
	}...)
	unhealthy := len(in.storm.nodes) > 1 // a single node has no peer to miss
	in.strike("%s %s %s, for %s", m, kind.what, whom, in.lasts)
	return in.linkOutage(in.network.inject(kind.from, kind.to, kind.link), unhealthy)
}

// breakConnections closes the connections of a node or a client, so that responses are lost and requests are sent again.
func (in *incident) breakConnections() bool {
	for range 1 + in.dice.IntN(3) {
		host := pick(in.dice, in.network.hostsExcept(nil)...)
		in.strike("the connections of %s break", in.names(host))
		host.CloseConns()
		time.Sleep(in.dice.between(10*time.Millisecond, time.Second))
	}
	return true
}

// loseResponses lets requests of clients through, but no response. The shards may change before the clients send them again.
func (in *incident) loseResponses() bool {
	nodes := hostsOf(in.all())
	clients := in.network.hostsExcept(nodes)
	in.timeline.Logf("no response reaches a client")
	heal := in.network.inject(nodes, clients, memnet.Link{Cut: true})
	in.storm.rhythm.pulseAll()
	time.Sleep(pulseSpread + 2*in.scenario.writeTime())
	for range in.dice.IntN(3) {
		pick(in.dice, in.split, in.split, in.merge, in.move, in.transferLeader)()
	}
	time.Sleep(in.dice.between(10*time.Millisecond, 2*time.Second))
	in.timeline.Logf("the clients lose their connections, and can connect again")
	for _, host := range clients {
		host.CloseConns()
	}
	heal()
	return true
}

func (in *incident) slowNetwork() bool {
	m := in.victim()
	if m == nil {
		return false
	}
	link := memnet.Link{
		Latency: in.dice.between(5*time.Millisecond, time.Second), Jitter: in.dice.between(time.Millisecond, 200*time.Millisecond),
		Loss: pick(in.dice, 0, 0.02, 0.2),
	}
	own := hostsOf(in.victims)
	in.strike("the links of %s have %s of latency, %s of jitter and %.0f %% loss, for %s", m, link.Latency, link.Jitter, 100*link.Loss, in.lasts)
	return in.linkOutage(in.network.injectBetween(own, in.network.hostsExcept(own), link), false)
}

func (in *incident) clockJump() bool {
	if in.scenario.clockError == 0 {
		return false
	}
	m := in.victim()
	if m == nil {
		return false
	}
	offset := pick[time.Duration](in.dice, -1, 1) * in.dice.between(in.scenario.clockError/4, in.scenario.clockError)
	in.strike("the clock of %s jumps to an error of %s", m, offset)
	m.Clock.SetOffset(offset)
	in.endure(false)
	if in.dice.oneIn(2) {
		in.strike("the clock of %s is right again", m)
		m.Clock.SetOffset(0)
	}
	return true
}

func (in *incident) slowDisk() bool {
	m := in.victim()
	if m == nil {
		return false
	}
	delay := in.dice.between(50*time.Millisecond, 5*time.Second)
	in.strike("the syncs of %s take %s, for %s", m, delay, in.lasts)
	m.Disk().DelayLogSyncs(delay)
	var flooding sync.WaitGroup
	flooding.Go((&incident{cluster: in.cluster, storm: in.storm, dice: in.dice.fork()}).flood)
	defer flooding.Wait()
	in.endure(false)
	if in.dice.oneIn(2) { // much is unsynced now
		in.strike("%s loses power, and starts with a fast disk", m)
		in.crash(in.dice, m)
		in.cluster.restart(m)
	} else {
		in.timeline.Logf("the disk of %s is fast again", m)
		m.Disk().DelayLogSyncs(in.scenario.syncTime)
	}
	return true
}

// lowSpace leaves so little space that the node refuses writes, although its own writes still succeed.
func (in *incident) lowSpace() bool {
	m := in.victim()
	if m == nil {
		return false
	}
	in.strike("the disk of %s is nearly full, for %s", m, in.lasts)
	m.Disk().SetFree(1 << 20)
	in.endure(true)
	in.timeline.Logf("the disk of %s has space again", m)
	m.Disk().SetFree(freeBytes)
	return true
}

// fullDisk fills a disk that notices it only at a sync. The node must end, must refuse to start, and must start once there is space.
func (in *incident) fullDisk() bool {
	m := in.victim()
	if m == nil || !m.Running() {
		return false
	}
	in.strike("the disk of %s is full, for %s", m, in.lasts)
	m.Disk().SetFree(0)
	m.Disk().FailSyncs(syscall.ENOSPC)
	select {
	case <-m.fatal:
	case <-m.Done(): // it has met damage, or was still starting
	case <-time.After(healthNotices):
		in.timeline.Errorf("the store of %s has not noticed that its syncs fail", m)
	}
	_ = m.Crash(100, 0) // shardd exits when its store fails
	m.Disk().SetFree(0)
	m.Disk().FailWrites(syscall.ENOSPC)
	if err := in.launch(m); engine.ExitCode(err) != engine.ExitNoSpace && (err == nil || !m.damaged) {
		in.timeline.Errorf("%s starts on a full disk with %v, want exit code %d", m, err, engine.ExitNoSpace)
		return true
	}
	in.endure(true)
	in.timeline.Logf("%s starts with space on its disk", m)
	in.cluster.restart(m)
	return true
}

// damageFile flips a bit in a table of a node that is down. The repair after the storm finds it, if nothing else has.
func (in *incident) damageFile() bool {
	if in.target = in.storm.suspect; !in.storm.mayLoseANode() {
		return false
	}
	return in.outage("is killed, and a file is damaged", func(m *member) {
		in.ended(m, m.Crash(100, 0))
		sizes, err := m.Disk().Files(dataDir)
		names := slices.DeleteFunc(slices.Sorted(maps.Keys(sizes)), func(name string) bool {
			return sizes[name] == 0 || !strings.HasSuffix(name, ".sst") && !strings.HasSuffix(name, ".blob")
		})
		if err == nil && len(names) > 0 {
			name := pick(in.dice, names...)
			at := in.dice.Int64N(sizes[name])
			in.timeline.Logf("a bit of byte %d of %d flips in %s", at, sizes[name], name)
			m.damaged, m.flipped = true, append(m.flipped, name)
			err = m.Disk().EditFile(path.Join(dataDir, name), func(data []byte) []byte {
				data[at] ^= 1 << in.dice.IntN(8)
				return data
			})
		}
		if err != nil {
			in.timeline.Errorf("damage a file of %s: %v", m, err)
		}
	})
}

// loseNode destroys a node for good. The repair after the storm replaces it.
func (in *incident) loseNode() bool {
	if in.target = in.storm.suspect; !in.storm.mayLoseANode() {
		return false
	}
	m := in.victim()
	if m == nil {
		return false
	}
	in.victims = nil // no other fault may start it again
	in.strike("%s is lost with its disk", m)
	in.crash(in.dice, m)
	m.damaged = true
	return true
}
