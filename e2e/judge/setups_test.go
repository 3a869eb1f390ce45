package judge

import (
	"fmt"
	"time"
)

// A step changes a world. Afterwards, all probes run against each of its clusters that has a running node.
type step struct {
	name string
	do   func(w *world)
}

// setUps are stories from the life of a cluster, as the manual tells them. w.own is the release that the world stands for, and
// w.old is the old release in both worlds.
var setUps = []struct {
	name  string
	steps []step
}{
	{"one", []step{
		{"filled", func(w *world) { w.create(w.own, 1, 1).fill() }},
		{"returned", func(w *world) { w.main().restart(w.own, outage, 0) }},
		{"rebuilt from its backup", func(w *world) {
			w.main().KillAll()
			s := w.create(w.own, 1, 1)
			s.must("backup restore $URL")
			s.must("backup create $URL")
			s.must("backup create $URL --incremental")
		}},
	}},
	{"three", []step{
		{"filled", func(w *world) { w.create(w.own, 3, 3, inRegions).fill() }},
		{"one node down", func(w *world) {
			w.main().Kill(2)
			time.Sleep(outage)
		}},
		{"majority down", func(w *world) {
			w.main().Kill(1)
			time.Sleep(outage)
		}},
		{"all restarted", func(w *world) {
			w.main().KillAll()
			w.main().StartAll()
			w.main().settle()
		}},
	}},
	{"ten", []step{
		{"filled", func(w *world) { w.create(w.own, 10, 3, inZones).fill() }},
		{"one node removed", func(w *world) {
			s := w.main()
			s.must("nodes decommission n10 --wait")
			s.Kill(9)
			s.must("nodes remove n10")
			s.settle()
		}},
	}},
	{"tls", []step{
		{"filled", func(w *world) { w.create(w.own, 3, 3, secured).fill() }},
		{"volume replaced", func(w *world) {
			s := w.main()
			s.Kill(2)
			s.Wipe(2)
			s.certifyNode(2, 4)
			s.Join(2)
			s.settle()
		}},
	}},
	{"upgrade", []step{
		{"one node upgraded", func(w *world) {
			w.create(w.old, 3, 3, inRegions).fill()
			w.main().restart(w.own, 0, 0)
			w.main().settle()
		}},
		{"all nodes upgraded", func(w *world) { w.main().upgrade(1, 2) }},
		{"finalized", func(w *world) { w.main().must("upgrade finalize") }},
	}},
	{"standby", []step{
		{"following", func(w *world) { w.startStandby(w.own) }},
		{"promoted", (*world).failOver},
	}},
	{"old-standby", []step{
		{"source upgraded", func(w *world) {
			w.startStandby(w.old)
			w.main().upgrade(0)
			w.main().must("upgrade finalize")
		}},
		{"promoted", (*world).failOver},
	}},
}

// outage is long enough for a node to count as down, and for those who dial it to reach their longest pause.
const outage = 12 * time.Second

func inZones(s *site) {
	for i, n := range s.Nodes {
		n.Args = append(n.Args, "--labels", fmt.Sprintf("zone=%c", 'a'+i%3))
	}
}

func inRegions(s *site) {
	for i, n := range s.Nodes {
		n.Args = append(n.Args, "--labels", fmt.Sprintf("region=%c,zone=%[1]c", 'a'+i%3))
	}
}

// fill makes the cluster use its main features: rows, a TTL, a keyspace, splits of both, and a backup.
func (s *site) fill() {
	s.must("txn put user/ada lovelace put user/grace hopper put apple red")
	s.must("put session open --ttl 1h")
	s.must("keyspace create " + keyspace)
	s.putEtcd()
	s.splitAll()
	s.must("backup create $URL")
	s.settle()
}

// upgrade restarts the nodes with the world's own release, one by one. The operator then uses that release's shardctl.
func (s *site) upgrade(nodes ...int) {
	for _, i := range nodes {
		s.restart(s.w.own, 0, i)
		s.settle()
	}
	s.shardctl = s.w.own.programs().Shardctl
}

// startStandby creates a source and its standby.
func (w *world) startStandby(r release) {
	source := w.create(r, 1, 1)
	source.fill()
	source.must("backup schedule set prod $URL --continuous")
	source.AwaitRestorePoint(time.Time{})
	w.create(r, 1, 1).must("backup restore $URL --follow")
}

// failOver loses the source once its archive has its latest writes, and promotes the standby.
func (w *world) failOver() {
	source, standby := w.sites[0], w.sites[1]
	source.putEtcd()
	source.AwaitRestorePoint(time.Now())
	source.KillAll()
	standby.must("backup promote --yes")
	standby.settle()
}
