package node

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/placement"
)

// verified compares the replicas of a shard from p.
func (p *proc) verified(id base.ShardID, rate uint64) []string {
	p.t.Helper()
	findings, err := p.member().shards.Verify(testContext(p.t), id, rate, nil)
	if err != nil {
		p.t.Fatalf("verify %s: %v", id, err)
	}
	return findings
}

func TestVerifyFindsTheReplicaThatDiffersAndWhere(t *testing.T) {
	inVirtualTime(t, testVerifyFindsTheReplicaThatDiffersAndWhere)
}

func testVerifyFindsTheReplicaThatDiffersAndWhere(t *testing.T) {
	const shards = 1
	ps := startSettled(t, 3, shards)
	l := newLedger(startSeed(t))
	l.put(t, ps[0], 50, shards)
	for _, id := range allShards(shards) {
		if f := ps[1].verified(id, 0); len(f) > 0 {
			t.Errorf("%s, untouched: %q", id, f)
		}
	}

	// Rows that no command has written, at a follower, enough before them that the second span is the one that differs.
	sick := ps[2]
	gather(t, ps[0], shards)
	fill := func(p *proc, from, n int) {
		b := p.n.eng.NewBatch()
		defer b.Close()
		for i := range n {
			b.Put(base.UserKey(fmt.Appendf(nil, "a%06d", from+i)), engine.ValueHeader{Version: 1}, []byte("x"))
		}
		if err := p.n.eng.Commit(b, false); err != nil {
			t.Fatal(err)
		}
	}
	for _, p := range ps {
		fill(p, 0, 4096) // exactly one span
	}
	if f := ps[1].verified(2, 0); len(f) > 0 {
		t.Errorf("the same rows everywhere: %q", f)
	}
	fill(sick, 7_000_000, 1)
	var done, total uint64
	findings, err := ps[1].member().shards.Verify(testContext(t), 2, 0, func(p placement.VerifyProgress) { done, total = p.Done, p.Total })
	if err != nil || len(findings) != 1 {
		t.Fatalf("with one row more on %s: %v %q", sick.name, err, findings)
	}
	for _, want := range []string{
		"s2 at index ", fmt.Sprintf(" on %s differs from replica ", sick.store()), fmt.Sprintf("%q to ", "a004095"),
		fmt.Sprintf(" on %s", ps[0].store()), fmt.Sprintf(" on %s", ps[1].store()),
	} {
		if !strings.Contains(findings[0], want) {
			t.Errorf("%q does not say %q", findings[0], want)
		}
	}
	if done == 0 || done != total {
		t.Errorf("progress ended at %d of %d bytes", done, total)
	}
}

func TestVerifySaysWhichReplicaCannotAnswer(t *testing.T) {
	inVirtualTime(t, testVerifySaysWhichReplicaCannotAnswer)
}

func testVerifySaysWhichReplicaCannotAnswer(t *testing.T) {
	const shards = 1
	ps := startSettled(t, 3, shards)
	if err := ps[2].term(); err != nil {
		t.Fatal(err)
	}
	f, err := ps[0].member().shards.Verify(testContext(t), 2, 0, nil)
	if len(f) > 0 || err == nil || !strings.Contains(err.Error(), "on n3: no progress for 30s") {
		t.Errorf("findings %q, error %v", f, err)
	}
}

func TestVerifyReadsNoFasterThanAsked(t *testing.T) {
	inVirtualTime(t, testVerifyReadsNoFasterThanAsked)
}

func testVerifyReadsNoFasterThanAsked(t *testing.T) {
	// Each row is larger than the step at which the reader checks its rate.
	ps := startProcs(t, 1)
	initAll(t, ps[0], ps, 1)
	value := bytes.Repeat([]byte("v"), 300<<10)
	for i := range 4 {
		eventually(t, "put", func(ctx context.Context) error {
			_, err := ps[0].kv().Put(ctx, &pb.PutRequest{Key: fmt.Appendf(nil, "k%d", i), Value: value})
			return err
		})
	}
	m := ps[0].member()
	var seen []uint64 // bytes that were read at different polls
	_, err := m.shards.Verify(testContext(t), 2, 1<<20, func(p placement.VerifyProgress) {
		if p.Done > 0 && p.Waiting {
			t.Errorf("a replica that reads counts as waiting: %+v", p)
		}
		if p.Done > 0 && (len(seen) == 0 || seen[len(seen)-1] != p.Done) {
			seen = append(seen, p.Done)
		}
	})
	if err != nil || len(seen) < 2 {
		t.Errorf("progress %v, want it in steps; %v", seen, err)
	}
}

func TestVerifyKeepsItsRate(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSettled(t, 1, 1)[0]
		b := p.n.eng.NewBatch()
		defer b.Close()
		for i := range 8 {
			b.Put(base.UserKey(fmt.Append(nil, i)), engine.ValueHeader{Version: 1}, make([]byte, 256<<10))
		}
		testutil.Must(t, p.n.eng.Commit(b, false))
		began := time.Now()
		p.verified(2, 1<<20)
		if took := time.Since(began); took < 2*time.Second || took > 2500*time.Millisecond {
			t.Errorf("2 MiB at 1 MiB/s took %s", took)
		}
	})
}

func TestVerifyReportsThatANodeIsBusyWithAnotherComparison(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSettled(t, 1, 1)[0]
		b := p.n.eng.NewBatch()
		defer b.Close()
		b.Put(base.UserKey([]byte("k")), engine.ValueHeader{Version: 1}, make([]byte, 512<<10))
		testutil.Must(t, p.n.eng.Commit(b, false))
		_, _, err := p.member().store.Verify(testContext(t), 2, 1<<20)
		testutil.Must(t, err)
		var waiting []bool
		_, err = p.member().shards.Verify(testContext(t), 2, 1<<20, func(p placement.VerifyProgress) {
			waiting = append(waiting, p.Waiting)
		})
		if err != nil || len(waiting) < 8 || !waiting[4] || waiting[len(waiting)-2] {
			t.Errorf("the polls have found the replica waiting: %v; %v", waiting, err)
		}
	})
}
