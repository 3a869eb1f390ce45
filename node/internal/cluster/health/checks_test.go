package health

import (
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/shard"
)

func TestTheFindingOfAdmissionNamesWhoIsBehind(t *testing.T) {
	own, other := shard.WriteLimit{Store: 1, Rate: 2 << 20}, shard.WriteLimit{Store: 3, Rate: 1 << 20}
	for _, c := range []struct {
		a    shard.Admission
		ok   bool
		says string
	}{
		{shard.Admission{Capacity: 9 << 20}, true, "writes are not limited"},
		{shard.Admission{Pressure: 1, Rate: 6 << 20, Limits: []shard.WriteLimit{own}}, true, "this node takes 6.0 MiB/s"},
		{shard.Admission{Limits: []shard.WriteLimit{own, other}, Wait: 40e6}, true, "limit writes: n3 takes 1.0 MiB/s; writes wait 40ms"},
		{shard.Admission{Rate: 6 << 20, FlushCapacity: 7 << 20}, true, "memtable flushes are behind and can handle only 7.0 MiB/s"},
		{shard.Admission{Shedding: true}, true, "this node rejects some writes"},
		{shard.Admission{LowRate: 2 << 20, LowBytes: 4096}, true, "get at most 2.0 MiB/s; 4 KiB of low-priority writes are waiting"},
		{shard.Admission{Pausing: true}, true, "is pausing, because foreground requests are slow"},
		{shard.Admission{Pressure: 4, Off: true}, false, "--admission=false"},
		{shard.Admission{Pressure: 4, Backlog: engine.Backlog{Blocked: "the disk is full"}}, false, "cannot run (the disk is full"},
	} {
		if f := Admission(1, c.a); f.OK != c.ok || !strings.Contains(f.Detail, c.says) {
			t.Errorf("ok: %v, %q; want %v, %q", f.OK, f.Detail, c.ok, c.says)
		}
	}
}

func TestTheFindingOfTheLogFailsOnceWritesHaveWaitedForIt(t *testing.T) {
	for _, c := range []struct {
		log         engine.WALStatus
		overlap, ok bool
		says        string
	}{
		{engine.WALStatus{Segments: 7, MaxSegments: 24, Bytes: 1 << 27}, true, true, "7 of at most 24 segments (128 MiB)"},
		{engine.WALStatus{}, false, true, "--overlap-syncs=false"},
		{engine.WALStatus{Full: 20 * time.Millisecond}, true, true, "waited for 20ms"},
		{engine.WALStatus{Full: 3 * time.Second}, true, false, "check the disk"},
	} {
		if got := WriteAheadLog(c.log, c.overlap); got.OK != c.ok || !strings.Contains(got.Detail, c.says) {
			t.Errorf("%+v: %v, want %q", c.log, got, c.says)
		}
	}
}

func TestAShardFrozenForTooLongIsAFinding(t *testing.T) {
	frozen := func(id base.ShardID, d time.Duration, leads bool) shard.FrozenShard {
		return shard.FrozenShard{Request: shard.MergeOutcomeRequest{ID: 1, Left: 7, Right: id}, For: d, Leads: leads}
	}
	list := []shard.FrozenShard{frozen(8, 9*time.Second, true), frozen(9, time.Hour, false)}
	if c := Merges(list, 10*time.Second); !c.OK {
		t.Errorf("a merge on its way, and one that another node leads: %s", c.Detail)
	}
	list = append(list, frozen(10, 11*time.Second, true), frozen(11, 42*time.Second, true))
	c := Merges(list, 10*time.Second)
	if c.OK || !strings.Contains(c.Detail, "s11 takes no reads or writes: it has been frozen for 42s, for a merge into s7 (and 1 more)") ||
		!strings.Contains(c.Detail, "shardctl shards thaw s11") {
		t.Errorf("%v", c)
	}
}

func TestTheEndOfACertificateIsSaidInTime(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	const day = 24 * time.Hour
	for _, c := range []struct {
		lifetime, age time.Duration
		soon, late    bool
	}{
		{365 * day, 300 * day, false, false}, {365 * day, 336 * day, true, false}, {365 * day, 359 * day, true, true},
		{day, 12 * time.Hour, false, false}, {day, 18 * time.Hour, true, false}, {day, 23 * time.Hour, true, true},
	} {
		f := ca.Issue(pki.Request{Identity: pki.Identity{Node: 3}, TTL: c.lifetime})
		own, err := pki.Load(f, pki.Options{Node: true})
		if err != nil {
			t.Fatal(err)
		}
		detail, soon, late := CertificateExpiry(own, time.Now().Add(c.age))
		if soon != c.soon || late != c.late || soon != strings.Contains(detail, "renew it with `shardctl certs node 3 --renew`") {
			t.Errorf("%s of %s: soon %v, late %v: %s", c.age, c.lifetime, soon, late, detail)
		}
	}
}
