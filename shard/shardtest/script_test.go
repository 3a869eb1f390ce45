package shardtest

import (
	"cmp"
	"fmt"
	"slices"
	"sort"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/datadriven"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
)

// TestScripts runs the scripts in testdata, and -rewrite writes their output again. The files at the top show Raft in one shard. The
// folders show splits, merges and Raft snapshots.
//
// A block has one command on each line. Its output is all that happened while they ran: messages as they leave a store (not as they
// arrive), leaders as they are seen, and responses. "(disk held)" marks what left a store whose disk stands still, and so before the
// sync of anything new. A request only reaches its store. Nothing moves until a command such as settle or tick moves it.
//
// Setup:
//
//	stores n=3 [entry-bytes=n] [msg-bytes=n] [reads=n] [messages=no]
//	                                                     starts bare stores; msg-bytes=1 gives one entry a message
//	cluster n=3 [log-bytes=n]                            starts stores as a node does; see script.cluster
//	shard id=7 on=(1,2,3) [learners=(3)] [range=(a,z)] [version=n] [create=(1,2)] [leader=1]
//	                                                     creates a shard, on all its stores or on some, and settles
//
// Requests. Where shard= is left out, it is the first shard of the script, or the one that owns the key on that store.
//
//	put n=1 key=a value=x [session=(1,5)]                also shard=, version= and timeout=; a session is (id, sequence number)
//	get n=1 key=a, local n=1 key=a [end=c]               a linearizable read; a read or scan of what the store has applied
//	change n=1 [ver=n] [add=(5)] [promote=(4)] [demote=(1)] [remove=(4)] [repair]
//	transfer n=1 to=2
//
// Progress:
//
//	settle, step                                         moves all that needs no tick; step: stores only, no message
//	deliver [count=n]                                    delivers messages, one by one, without a store moving
//	tick [n=(1,2)] [count=n]                             lets 100 ms pass for these stores, and settles
//	campaign n=1                                         orders a replica to stand for election, and settles
//
// Faults:
//
//	cut from=1 to=2, isolate n=1                         the network loses messages
//	withhold [n=1] [to=2] [shard=7] [type=MsgVote]       keeps messages back; a rule with n= ends when that store crashes.
//	                                                     type=commit: what only tells a commit index
//	withhold [n=1] entries-of=7                          cuts the entries of a term, and later ones, out of appends
//	release [n=1] [to=2] [shard=7] [type=MsgVote]        ends such rules, and sends what they have kept back
//	heal [n=1] [to=2] [shard=7] [type=MsgVote]           ends such rules, and drops it; without arguments, also ends all cuts
//	sync-hold n=(1,2), sync-release n=1                  the disk stands still, and goes on
//	crash n=(1,2) [keep=0], restart n=(1,2)              a power loss that keeps a percentage of what is not synced
//
// State:
//
//	status, members                                      one line per store: its Raft state, or its descriptor
//	log n=1                                              the entries on disk
//
// script.rangeCommand and script.snapshotCommand list the other commands.
func TestScripts(t *testing.T) {
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		synctest.Test(t, func(t *testing.T) {
			sc := &script{t: t}
			defer sc.end()
			datadriven.RunTest(t, path, sc.runBlock)
		})
	})
}

type script struct {
	t  *testing.T
	s  *sim
	id base.ShardID // the first shard

	rules    []rule
	withheld []raftwire.RaftMessage

	clusterState
}

// end checks the logs of the stores, and stops them.
func (sc *script) end() {
	if sc.s != nil {
		defer sc.s.stopAll()
		sc.s.lookAll()
	}
}

// runBlock runs the commands of one block, and returns their trace.
func (sc *script) runBlock(t *testing.T, d *datadriven.TestData) string {
	sc.run(d)
	for line := range strings.Lines(d.Input) {
		cmd, args, err := datadriven.ParseLine(line)
		if err != nil {
			d.Fatalf(t, "%v", err)
		}
		sc.run(&datadriven.TestData{Pos: d.Pos, Cmd: cmd, CmdArgs: args})
	}
	out := sc.s.takeTrace()
	if sc.isCluster {
		out = sc.condense(out)
	}
	return cmp.Or(strings.TrimSpace(out), "ok")
}

func (sc *script) run(d *datadriven.TestData) {
	if sc.s == nil && d.Cmd != "stores" && d.Cmd != "cluster" {
		d.Fatalf(sc.t, "the first command must be stores or cluster")
	}
	switch d.Cmd {
	case "stores":
		sc.stores(d)
	case "cluster":
		sc.cluster(d)
	case "shard":
		sc.shard(d)
	case "put", "get", "local":
		sc.request(d)
	case "cut", "isolate", "withhold", "release", "heal":
		sc.network(d)
	case "change", "transfer":
		sc.membership(d)
	case "members":
		sc.print(sc.members())
	case "status":
		sc.print(sc.status(sc.shardOf(d)))
	case "log":
		sc.print(sc.log(sc.node(d), sc.shardOf(d)))
	default:
		if !sc.move(d) && !sc.rangeCommand(d) && !sc.snapshotCommand(d) {
			d.Fatalf(sc.t, "unknown command %q", d.Cmd)
		}
	}
	synctest.Wait()
	sc.s.reap()
}

// print adds lines to the trace.
func (sc *script) print(text string) {
	for line := range strings.Lines(text) {
		sc.s.logf("%s", strings.TrimSpace(line))
	}
}

func (sc *script) must(err error) {
	sc.t.Helper()
	if err != nil {
		sc.t.Fatal(err)
	}
}

func arg(d *datadriven.TestData, key string) string {
	a, ok := d.Arg(key)
	if !ok || len(a.Vals) == 0 {
		return ""
	}
	return a.Vals[0]
}

func number(t testing.TB, d *datadriven.TestData, key string, otherwise int) int {
	d.MaybeScanArgs(t, key, &otherwise)
	return otherwise
}

func (sc *script) node(d *datadriven.TestData) *node {
	id := 0
	d.ScanArgs(sc.t, "n", &id)
	return sc.s.node(base.StoreID(id))
}

func (sc *script) nodes(d *datadriven.TestData, key string) (out []*node) {
	a, _ := d.Arg(key)
	for i := range a.Vals {
		id := 0
		a.Scan(sc.t, i, &id)
		out = append(out, sc.s.node(base.StoreID(id)))
	}
	return out
}

func (sc *script) shardOf(d *datadriven.TestData) base.ShardID {
	return base.ShardID(number(sc.t, d, "shard", int(sc.id)))
}

func (sc *script) stores(d *datadriven.TestData) {
	sc.s = newSim(sc.t, 1, newObserver(sc.t), func(c *shard.Config) {
		c.CommitNotice = -1 // every message has its line
		if n := number(sc.t, d, "msg-bytes", 0); n > 0 {
			c.MaxSizePerMsg = uint64(n)
		}
		c.EntryBytes = number(sc.t, d, "entry-bytes", 0)
		c.Limits.GroupReads = int64(number(sc.t, d, "reads", 0))
	})
	for range number(sc.t, d, "n", 3) {
		sc.s.add(engine.NewMemFS(), 0).filter = sc.filter
	}
	sc.s.trace.on, sc.s.trace.terse = true, arg(d, "messages") == "no"
}

func (sc *script) shard(d *datadriven.TestData) {
	id := base.ShardID(number(sc.t, d, "id", 7))
	sc.id = cmp.Or(sc.id, id)
	var on []base.StoreID
	for _, n := range sc.nodes(d, "on") {
		on = append(on, n.id)
	}
	var start, end string
	d.MaybeScanArgs(sc.t, "range", &start, &end)
	de := desc(id, start, end, on...)
	de.Epoch.Version = uint64(number(sc.t, d, "version", 1))
	for _, n := range sc.nodes(d, "learners") {
		de.Replicas[slices.Index(on, n.id)].Role = base.RoleLearner
	}
	creators := sc.nodes(d, "create")
	if len(creators) == 0 {
		creators = sc.nodes(d, "on")
	}
	for _, n := range creators {
		sc.must(n.store.Create(de, nil, int(n.id) == number(sc.t, d, "leader", 0)))
	}
	sc.s.settle()
}

func (sc *script) request(d *datadriven.TestData) {
	n, code := sc.node(d), wire.OpGet
	if d.Cmd == "put" {
		code = wire.OpPut
	}
	o := sc.route(d, newOp(code, sc.id, arg(d, "key"), arg(d, "value")))
	if d.MaybeScanArgs(sc.t, "session", &o.Session.Slot, &o.Session.Sequence) {
		o.Flags |= wire.FlagSession
		o.Session.Slot *= wire.SlotsPerRecord
		o.Session.Born = sc.started
	}
	if d.HasArg("end") {
		o.Code, o.Value = wire.OpScan, base.UserKey([]byte(arg(d, "end")))
	}
	if d.Cmd == "local" {
		sc.print(describeResponse(sc.s.read(n, o)))
		return
	}
	var timeout time.Duration
	d.MaybeScanArgs(sc.t, "timeout", &timeout)
	sc.s.submit(n, o, timeout)
}

// route addresses an operation as the command says, or else as a client would that has the store's own descriptors.
func (sc *script) route(d *datadriven.TestData, o wire.Op) wire.Op {
	for _, sum := range sc.node(d).store.Summaries() {
		if sum.Desc != nil && sum.Desc.Contains(o.Key) {
			o.Shard, o.Version = sum.Shard, sum.Desc.Epoch.Version
		}
	}
	o.Shard = base.ShardID(number(sc.t, d, "shard", int(o.Shard)))
	o.Version = uint64(number(sc.t, d, "version", int(o.Version)))
	return o
}

// rule says which messages are withheld. A zero field matches every message.
type rule struct {
	from, to  base.StoreID
	shard     base.ShardID
	typ       string
	entriesOf uint64 // if set, the message leaves without the entries of this term and later ones
}

// covers reports whether all that matches o also matches r.
func (r rule) covers(o rule) bool {
	return cmp.Or(r.from, o.from) == o.from && cmp.Or(r.to, o.to) == o.to && cmp.Or(r.shard, o.shard) == o.shard &&
		cmp.Or(r.typ, o.typ) == o.typ
}

// withholds reports whether a rule keeps back a message of a type.
func (sc *script) withholds(from, to base.StoreID, id base.ShardID, typ string) bool {
	return slices.ContainsFunc(sc.rules, func(r rule) bool {
		return r.entriesOf == 0 && r.covers(rule{from: from, to: to, shard: id, typ: typ})
	})
}

func (sc *script) withholdsMessage(m *raftwire.RaftMessage) bool {
	onlyCommit := m.Msg.Type == raftpb.MsgHeartbeat || m.Msg.Type == raftpb.MsgApp && len(m.Msg.Entries) == 0
	return sc.withholds(m.FromStore, m.ToStore, m.Shard, m.Msg.Type.String()) ||
		onlyCommit && sc.withholds(m.FromStore, m.ToStore, m.Shard, "commit")
}

// filter applies the rules to a message that leaves a store.
func (sc *script) filter(m *raftwire.RaftMessage) bool {
	if sc.withholdsMessage(m) {
		sc.s.obs.sent(m, func() (logEnd, error) { return sc.s.node(m.FromStore).end(m.Shard) })
		kept := *m
		kept.Msg.Entries = slices.Clone(m.Msg.Entries)
		sc.withheld = append(sc.withheld, kept)
		return false
	}
	for _, r := range sc.rules {
		if r.entriesOf != 0 && r.covers(rule{from: m.FromStore, to: m.ToStore, shard: m.Shard}) {
			n := sort.Search(len(m.Msg.Entries), func(i int) bool { return m.Msg.Entries[i].Term >= r.entriesOf })
			m.Msg.Entries = m.Msg.Entries[:n]
		}
	}
	return true
}

func (sc *script) network(d *datadriven.TestData) {
	switch d.Cmd {
	case "cut":
		for _, from := range sc.nodes(d, "from") {
			for _, to := range sc.nodes(d, "to") {
				sc.s.net.Cut(from.id, to.id)
			}
		}
		return
	case "isolate":
		sc.s.net.Isolate(sc.node(d).id)
		return
	}
	r := rule{
		from: base.StoreID(number(sc.t, d, "n", 0)), to: base.StoreID(number(sc.t, d, "to", 0)),
		shard: base.ShardID(number(sc.t, d, "shard", 0)), typ: arg(d, "type"), entriesOf: uint64(number(sc.t, d, "entries-of", 0)),
	}
	if d.Cmd == "withhold" {
		sc.rules = append(sc.rules, r)
		return
	}
	if d.Cmd == "heal" && len(d.CmdArgs) == 0 {
		sc.s.net.HealAll()
	}
	sc.rules = slices.DeleteFunc(sc.rules, r.covers)
	sc.withheld = slices.DeleteFunc(sc.withheld, func(m raftwire.RaftMessage) bool {
		if sc.withholdsMessage(&m) {
			return false
		}
		if d.Cmd == "release" {
			sc.s.logMessage("%s released", describe(&m))
			sc.s.node(m.FromStore).net.Send(m.ToStore, []raftwire.RaftMessage{m})
		}
		return true
	})
}

// move runs the commands that let something happen, and reports whether d is one of them.
func (sc *script) move(d *datadriven.TestData) bool {
	s := sc.s
	switch d.Cmd {
	case "campaign":
		s.campaign(sc.node(d), sc.shardOf(d))
		s.settle()
	case "settle":
		s.settle()
	case "step":
		s.drainStores()
	case "deliver":
		for range number(sc.t, d, "count", 1) {
			s.net.Step()
		}
	case "tick":
		nodes := sc.nodes(d, "n")
		for range number(sc.t, d, "count", 1) {
			s.tick(nodes...)
		}
	case "sync-hold":
		for _, n := range sc.nodes(d, "n") {
			n.hold()
		}
	case "sync-release":
		sc.node(d).free()
		s.settle()
	case "crash":
		for _, n := range sc.nodes(d, "n") {
			s.crash(n, number(sc.t, d, "keep", 0))
			sc.rules = slices.DeleteFunc(sc.rules, func(r rule) bool { return r.from == n.id })
			delete(sc.shown, n.id)
		}
	case "restart":
		for _, n := range sc.nodes(d, "n") {
			s.start(n)
			n.filter = sc.filter
			if sc.isCluster {
				sc.traceReplicas(n)
			}
		}
		s.settle()
	default:
		return false
	}
	return true
}

func (sc *script) status(id base.ShardID) string {
	var b strings.Builder
	for _, n := range sc.s.nodes {
		if n.store == nil {
			fmt.Fprintf(&b, "%s down\n", n.id)
			continue
		}
		st, ok := n.store.Status(id)
		if !ok {
			continue
		}
		role := "follows nobody"
		switch {
		case st.Faulted != "":
			role = "faulted: " + st.Faulted
		case st.Leads:
			role = "leads"
		case st.Leader != 0:
			role = "follows " + st.Leader.String()
		}
		fmt.Fprintf(&b, "%s term %d %s, commit %d, applied %d, log up to %d\n",
			n.id, st.Term, role, st.Commit, st.Applied, st.LastIndex)
	}
	return b.String()
}

func (sc *script) log(n *node, id base.ShardID) string {
	logs, err := readLogs(n.eng)
	if err != nil {
		sc.t.Fatal(err)
	}
	d := logs[id]
	ents, err := d.entries(d.st.Truncated.Index+1, d.last+1)
	if err != nil {
		sc.t.Fatal(err)
	}
	var b strings.Builder
	for i := range ents {
		fmt.Fprintln(&b, describeEntry(&ents[i]))
	}
	return b.String()
}
