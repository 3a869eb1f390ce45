package simulator

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/test/memnet"
)

// mishap is something that goes wrong in a drill. It checks what must hold while it lasts, and drill.settle checks the rest.
type mishap struct {
	name string
	run  func(*drill)
}

func allMishaps() []mishap {
	return []mishap{
		{"outage", (*drill).outage},
		{"slow destination", func(d *drill) { d.workThrough(bucketFault{latency: time.Second}) }},
		{"immutable destination", func(d *drill) { d.workThrough(bucketFault{immutable: true, losesResponses: true}) }},
		{"indexes do not arrive", (*drill).holdIndexes},
		{"full destination", (*drill).fill},
		{"lost objects", func(d *drill) { d.loseObjects(false) }},
		{"late objects", func(d *drill) { d.loseObjects(true) }},
		{"damaged changes", (*drill).damageChanges},
		{"leader hangs", func(d *drill) { d.failOneNode(1, bucketFault{hangs: true}) }},
		{"leader cannot write", func(d *drill) { d.failOneNode(1, bucketFault{readOnly: true}) }},
		{"coordinator hangs", func(d *drill) { d.failOneNode(0, bucketFault{hangs: true}) }},
		{"coordinator cannot write", func(d *drill) { d.failOneNode(0, bucketFault{readOnly: true}) }},
		{"cut link", (*drill).cutLink},
		{"rebuilt cluster", (*drill).rebuild},
		{"cloned cluster", func(d *drill) { d.clone(d.deleteAtCopy) }},
		{"old disks", (*drill).rollBack},
		{"changed schedule", (*drill).changeSchedule},
		{"interrupted restore", (*drill).interruptRestore},
		{"interrupted standby", (*drill).interruptSeeding},
		{"interrupted promotion", (*drill).interruptPromotion},
		{"follower hangs", func(d *drill) { d.failOneNode(2, bucketFault{hangs: true}) }},
		{"lost old objects", (*drill).loseOldObjects},
		{"clone in an outage", func(d *drill) { d.clone(d.interruptQuery) }},
		{"clone of old disks", (*drill).cloneOldDisks},
		{"clone without its schedule", (*drill).cloneWithoutSchedule},
	}
}

func (d *drill) restartSource() {
	for _, m := range d.source.all() {
		d.source.crash(d.dice, m)
	}
	for _, m := range d.source.all() {
		d.source.restart(m)
	}
}

// renewBase has the schedule take a backup now, and waits until the archive builds on it.
func (d *drill) renewBase() {
	usual, old := d.schedule.Cron, d.archive().Base
	d.schedule.Cron = "@every 10s"
	d.setSchedule()
	d.expect("the archive gets a new base", settledWithin, func() bool { return cmp.Or(d.archive().Base, old) != old })
	d.schedule.Cron = usual
	d.setSchedule()
}

// outage follows a round without changes, and includes a restart. Its times must be a gap all the same.
func (d *drill) outage() {
	time.Sleep(70 * time.Second)
	d.bucket.set(pick(d.dice, bucketFault{refuses: true}, bucketFault{hangs: true}))
	d.tick()
	d.restartSource()
	d.pass(40 * time.Second)
	during := time.Now().UTC().Format(backup.TimeLayout)
	d.expect("health reports the outage", time.Minute, func() bool { return d.fails(d.source, "backups") })
	d.checkOffered()
	d.bucket.set(bucketFault{})
	d.awaitPoint(settledWithin)
	if resp, err := d.restore(&pb.RestoreRequest{At: during}); err == nil {
		d.Fatalf("%s lies in the outage, but gives %v", during, resp)
	}
}

// workThrough demands that rounds and backups succeed in spite of a fault, also after a restart.
func (d *drill) workThrough(f bucketFault) {
	timeline := d.archive().Timeline
	d.withFrequentBackups(func() {
		d.bucket.set(f)
		d.pass(d.dice.between(time.Second, 40*time.Second))
		d.restartSource()
		old := d.archive().Base
		d.expect("the archive gets a new base", 2*settledWithin, func() bool { return d.awaitPoint(toldWithin).Base != old })
		d.checkOffered()
		if d.archive().Timeline != timeline {
			d.Fatalf("a restart has ended the timeline")
		}
	})
}

func (d *drill) holdIndexes() {
	d.bucket.set(bucketFault{part: "/rounds/", hangs: true})
	for range 3 {
		d.pass(5 * time.Second)
		d.checkOffered()
	}
}

// fill makes the destination full. A lower limit of the schedule must free space although no backup succeeds.
func (d *drill) fill() {
	bases := func() int { return len(d.bucket.objects(backup.Timeline(d.archive().Timeline).String() + "/bases/")) }
	for n := 0; bases() < 3 || d.hasLost && n < 3; n++ { // repairs do not count against the limit
		d.renewBase()
	}
	d.bucket.set(bucketFault{full: true})
	d.expect("the status names the quota", toldWithin, func() bool { return strings.Contains(d.archive().Error, "quota") })
	d.schedule.Keep--
	d.setSchedule()
	d.expect("retention deletes a base", toldWithin, func() bool { return bases() < 3 })
	d.checkOffered()
	d.schedule.Keep++
	d.setSchedule()
}

// newObjects waits for a new restore point, and returns the objects that match a pattern and were written meanwhile.
func (d *drill) newObjects(pattern string) map[string][]byte {
	before := d.bucket.objects(pattern)
	d.pass(5 * time.Second)
	if strings.Contains(pattern, "manifest") {
		d.renewBase()
	}
	d.awaitPoint(toldWithin)
	added := d.bucket.objects(pattern)
	maps.DeleteFunc(added, func(name string, _ []byte) bool { return before[name] != nil })
	return added
}

// loseObjects takes objects away, for good or until later ones have arrived.
func (d *drill) loseObjects(comeBack bool) {
	pattern := pick(d.dice, `\.changes$`, `/rounds/`, `/archive/`, `manifest|\.rows$|\.diff$`)
	if d.dice.oneIn(2) { // or the standby is past the hole
		d.bucket.set(bucketFault{node: d.standby.all()[0], refuses: true})
	}
	lost := d.newObjects(pattern)
	d.Logf("the destination loses %d objects that match %s", len(lost), pattern)
	d.lose(lost)
	d.bucket.set(bucketFault{})
	if comeBack {
		d.pass(d.dice.between(time.Second, time.Minute))
		d.storage.s3.Edit(func(objects map[string][]byte) { maps.Copy(objects, lost) })
		return
	}
	d.expect("the status offers only what can be restored", toldWithin, func() bool { return d.restoreOffered(d.archive()) == nil })
}

func (d *drill) lose(lost map[string][]byte) {
	d.hasLost = true
	d.storage.s3.Edit(func(objects map[string][]byte) {
		maps.DeleteFunc(objects, func(name string, _ []byte) bool { return lost[name] != nil })
	})
}

// loseOldObjects takes changes that the newest restore point does not need.
func (d *drill) loseOldObjects() {
	d.schedule.Keep += 3 // or retention may delete the hole
	d.setSchedule()
	old := d.newObjects(`\.changes$`)
	d.renewBase()
	d.lose(old)
	d.expect("the status and health report the loss", toldWithin, func() bool {
		return strings.Contains(fmt.Sprint(d.archive().Warnings), "earlier times") && d.fails(d.source, "backups")
	})
	d.schedule.Keep -= 3
	d.setSchedule()
}

// damageChanges flips a bit in files that the standby has yet to read. Only a reader can notice that, so they are repaired afterwards.
func (d *drill) damageChanges() {
	d.bucket.set(bucketFault{node: d.standby.all()[0], refuses: true})
	time.Sleep(time.Second) // for the requests in flight
	files := d.newObjects(`\.changes$`)
	d.storage.s3.Edit(func(objects map[string][]byte) {
		for name, content := range files {
			objects[name] = slices.Clone(content)
			objects[name][len(content)-1] ^= 1
		}
	})
	d.bucket.set(bucketFault{})
	d.expect("the standby reports the damage", toldWithin, func() bool { return strings.Contains(d.status(d.standby).Standby.Error, "damaged") })
	d.promote(true)
	d.storage.s3.Edit(func(objects map[string][]byte) { maps.Copy(objects, files) })
}

// placeLeaders returns the nodes in a random order. The first leads the meta shard, and the second all others.
func (d *drill) placeLeaders() []*member {
	nodes := shuffled(d.dice, d.source.all())
	d.source.await("the shards get their leaders", settledWithin, func(ctx context.Context) error { return d.source.placeLeaders(ctx, nodes[0], nodes[1]) })
	return nodes
}

// checkFreshPoints demands that, after a minute, the newest point is never older than three intervals, and that backups succeed.
func (d *drill) checkFreshPoints() {
	d.pass(time.Minute)
	var oldest time.Duration
	for range 30 {
		d.write(d.source)
		time.Sleep(time.Second)
		oldest = max(oldest, time.Since(timeOf(d.archive().MomentMs)))
	}
	d.Logf("the newest point was up to %s old", oldest)
	if oldest > 3*defaults.ArchiveInterval {
		d.Fatalf("the newest point was %s old: %v", oldest, d.archive())
	}
	old := d.archive().Base
	d.expect("the archive gets a new base", toldWithin, func() bool { return d.archive().Base != old })
	d.checkOffered()
}

// withFrequentBackups changes the schedule before a fault, since an operator's request is refused if a node cannot use the destination.
func (d *drill) withFrequentBackups(f func()) {
	usual := d.schedule.Cron
	d.schedule.Cron = "@every 45s"
	d.setSchedule()
	f()
	d.bucket.set(bucketFault{})
	d.schedule.Cron = usual
	d.setSchedule()
}

// failOneNode strikes one of the nodes that placeLeaders returns.
func (d *drill) failOneNode(which int, f bucketFault) {
	d.withFrequentBackups(func() {
		f.node = d.placeLeaders()[which]
		d.pass(pick(d.dice, 0, 15*time.Second)) // the coordinator may or may not have settled in
		d.bucket.set(f)
		d.checkFreshPoints()
		if a := d.archive(); !strings.Contains(fmt.Sprint(a.Warnings), f.node.String()+" cannot write") || !d.fails(d.source, "backups") {
			d.Fatalf("the status or health hides the failure of %s: %v", f.node, a)
		}
	})
}

// cutLink keeps the coordinator from a node that leads shards, and that the third node still reaches.
func (d *drill) cutLink() {
	d.withFrequentBackups(func() {
		nodes := d.placeLeaders()
		defer d.source.network.injectBetween(hostsOf(nodes[:1]), hostsOf(nodes[1:2]), memnet.Link{Cut: true})()
		d.checkFreshPoints()
	})
}

// replaceSource starts another source. However many backups that takes, the last point of the old one must stay.
func (d *drill) replaceSource(from *image) {
	last := d.awaitPoint(toldWithin)
	d.source.close()
	d.source = d.startSite("source", 3, from)
	d.write(d.source)
	d.setSchedule()
	d.awaitPoint(settledWithin)
	for range d.schedule.Keep {
		d.renewBase()
	}
	d.source.must("restore the last point of the old timeline", d.restoreOffered(last))
	resp, err := d.restore(&pb.RestoreRequest{At: "latest"})
	if old := backup.Timeline(last.Timeline).String(); err == nil && (from == nil || !strings.Contains(fmt.Sprint(resp.Notes), old)) {
		d.Fatalf("a restore passes over timeline %s: %v", old, resp)
	}
}

func (d *drill) rebuild() { d.replaceSource(nil) }

func (d *drill) rollBack() {
	old := d.source.snapshot()
	d.pass(d.dice.between(10*time.Second, time.Minute))
	d.replaceSource(old)
}

// clone starts a copy beside an idle source, so that the destination has no later round to give the copy away.
func (d *drill) clone(afterStart func(twin *site)) {
	time.Sleep(3 * defaults.ArchiveInterval)
	timeline, twin := d.archive().Timeline, d.startSite("clone", 3, d.source.snapshot())
	afterStart(twin)
	for range 10 {
		d.write(twin)
		time.Sleep(3 * time.Second)
	}
	d.expect("the copy has an archive of its own", settledWithin, func() bool {
		a := d.status(twin).Archive
		if d.archive().Timeline != timeline {
			d.Fatalf("the copy has taken the timeline of its original")
		}
		return a.Timeline != timeline && a.Base != ""
	})
	twin.must("restore the copy's point", d.restoreOffered(d.status(twin).Archive))
	twin.close()
}

// cloneOldDisks starts a copy that forks without a query, so it does not learn that its original runs.
func (d *drill) cloneOldDisks() {
	old := d.source.snapshot()
	d.tick()
	time.Sleep(3 * defaults.ArchiveInterval)
	twin := d.startSite("clone", 3, old)
	d.deleteAtCopy(twin)
	twin.close()
}

// cloneWithoutSchedule starts a copy that leaves the timeline before it has found out that it is a copy.
func (d *drill) cloneWithoutSchedule() {
	time.Sleep(3 * defaults.ArchiveInterval)
	disks := d.source.snapshot()
	d.bucket.set(bucketFault{readOnly: true, part: ".query"})
	twin := d.startSite("clone", 3, disks)
	twin.must("remove the schedule", twin.admin.RemoveBackupSchedule(d.Context(), d.schedule.Name))
	d.bucket.set(bucketFault{})
	d.deleteAtCopy(twin)
	twin.close()
}

// deleteAtCopy has a copy that has just started delete the base of its original.
func (d *drill) deleteAtCopy(twin *site) {
	base := d.archive().Base
	j, err := twin.admin.DeleteBackup(d.Context(), archiveURL, base)
	twin.must("ask for the deletion", err)
	j, err = twin.admin.WaitBackup(d.Context(), j.Id, nil)
	if !strings.Contains(j.GetError(), "its original may still write") || len(d.bucket.objects(base+"/manifest")) == 0 {
		d.Fatalf("the copy has deleted the base of its original: %v, %v", j, err)
	}
}

// interruptQuery keeps both clusters from the destination while the copy waits for a response. The copy is back first.
func (d *drill) interruptQuery(twin *site) {
	a := d.status(twin).Archive
	query := fmt.Sprintf(`%s/.*/%d\.query`, backup.Timeline(a.Timeline), a.Round)
	for end := time.Now().Add(10 * time.Second); len(d.bucket.objects(query)) == 0 && time.Now().Before(end); { // a later round spares the query
		time.Sleep(100 * time.Millisecond)
	}
	d.bucket.set(bucketFault{refuses: true})
	time.Sleep(30 * time.Second)
	d.bucket.set(bucketFault{refuses: true, site: d.source})
	time.Sleep(defaults.ArchiveInterval)
	d.bucket.set(bucketFault{})
}

func (d *drill) changeSchedule() {
	last := d.awaitPoint(toldWithin)
	if d.dice.oneIn(2) {
		d.source.must("remove the schedule", d.source.admin.RemoveBackupSchedule(d.Context(), d.schedule.Name))
	} else {
		d.schedule.Spec.EndKey = append(d.schedule.Spec.EndKey, 'z')
		d.setSchedule()
	}
	d.expect("the standby reports the end", time.Minute, func() bool { return strings.Contains(d.status(d.standby).Standby.Error, "changed or removed") })
	d.setSchedule()
	d.awaitPoint(settledWithin)
	d.source.must("restore the last point of the old timeline", d.restoreOffered(last))
}

// interruptIn returns a context that ends when a restore reports a phase.
func (d *drill) interruptIn(phase string) (context.Context, func(*pb.RestoreResponse)) {
	ctx, cancel := context.WithCancel(d.Context())
	d.Cleanup(cancel)
	return ctx, func(p *pb.RestoreResponse) {
		if p.Phase == phase {
			cancel()
		}
	}
}

func (d *drill) interruptRestore() {
	d.pass(10 * time.Second)
	spans := d.listed()
	span := spans[len(spans)-1]
	at, usual := fmt.Sprint(span.Timeline, "/", span.LastRound), d.target
	d.target = d.startSite("slow-target", 1, nil)
	d.bucket.set(bucketFault{node: d.target.all()[0], part: ".changes", hangs: true})
	ctx, progress := d.interruptIn("replaying")
	_, err := d.target.admin.Restore(ctx, &pb.RestoreRequest{Url: archiveURL, At: at}, progress)
	d.bucket.set(bucketFault{})
	if err != nil { // a point needs no changes if it directly follows its base
		_, err = d.restore(&pb.RestoreRequest{At: at})
		d.target.must("resume the restore", err)
	}
	d.target.close()
	d.target = usual
}

func (d *drill) interruptSeeding() {
	d.promote(false)
	d.standby = d.startSite("standby", 1, nil)
	d.bucket.set(bucketFault{node: d.standby.all()[0], part: ".rows", hangs: true})
	if d.follow(d.interruptIn("ingesting")) == nil {
		d.Fatalf("the standby has not needed its backup")
	}
	d.bucket.set(bucketFault{})
	d.expect("health reports the unfinished standby", toldWithin, func() bool { return d.fails(d.standby, "standby") })
	d.standby.must("follow again", d.follow(d.Context(), nil))
}

// interruptPromotion gives up a promotion that waits for the destination. It must not happen when that is back.
func (d *drill) interruptPromotion() {
	d.bucket.set(bucketFault{node: d.standby.all()[0], hangs: true})
	ctx, cancel := context.WithTimeout(d.Context(), 3*time.Second)
	defer cancel()
	if _, err := d.standby.admin.Promote(ctx, false); err == nil || !d.status(d.standby).Standby.Promote {
		d.Fatalf("the promotion is not shown as pending: %v", err)
	}
	d.expect("the promotion is called off", toldWithin, func() bool { return !d.status(d.standby).Standby.Promote })
	d.bucket.set(bucketFault{})
	d.pass(20 * time.Second)
	if s := d.status(d.standby).Standby; s.Phase != pb.StandbyPhase_STANDBY_PHASE_FOLLOWING {
		d.Fatalf("the standby is %v", s)
	}
}
