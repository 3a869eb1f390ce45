package transport

import (
	"encoding/hex"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/raftwire"
)

const v7, v8 = clusterversion.V7, clusterversion.V8

// undump is the reverse of hex.Dump.
func undump(t *testing.T, name string) (out []byte) {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("testdata", name))
	if err != nil {
		t.Fatal(err)
	}
	for l := range strings.Lines(string(text)) {
		if l, _, _ = strings.Cut(l, "|"); len(l) > 10 {
			b, err := hex.DecodeString(strings.ReplaceAll(l[10:], " ", ""))
			if err != nil {
				t.Fatal(err)
			}
			out = append(out, b...)
		}
	}
	return out
}

func TestTheHelloOfTheFirstReleaseIsReadAsItsVersion(t *testing.T) {
	b := undump(t, "hello-first-release.hex")
	h, err := parseHeader(b)
	if err != nil {
		t.Fatal(err)
	}
	got, err := parseHello(h, b[headerSize:])
	want := hello{protoMin: 1, protoMax: 2, supported: clusterversion.Range{Greatest: 3}, cluster: base.ClusterID{1, 2, 15: 16},
		store: 4, dest: 5, incarnation: 6, process: 7, addr: "host:1234"}
	if err != nil || got != want {
		t.Errorf("%+v, %v", got, err)
	}
}

// TestNeighbouringProtocolsTalk is what a release that raises protoMax must not break.
func TestNeighbouringProtocolsTalk(t *testing.T) {
	s := start(t, newBook(), 1, "", nil)
	for _, c := range []struct {
		least, greatest uint32
		ok              bool
	}{{protoMin, protoMax, true}, {protoMax, protoMax + 1, true}, {protoMin, protoMax + 5, true}, {protoMax + 1, protoMax + 2, false}} {
		h := hello{protoMin: c.least, protoMax: c.greatest, cluster: testCluster, store: 2, dest: 1, incarnation: 1}
		if ref := s.tr.vetIdentity(&h); (ref == nil) != c.ok {
			t.Errorf("a peer that supports %d to %d: %+v", c.least, c.greatest, ref)
		}
	}
}

func TestAStoreThatDoesNotSupportTheClustersVersionIsRefused(t *testing.T) {
	at := func(supported clusterversion.Range, active clusterversion.Version) func(*Config) {
		return func(c *Config) { c.Supported, c.Gate = supported, clusterversion.NewGate(active) }
	}
	b := newBook()
	two := start(t, b, 2, "", at(clusterversion.Own, v8))
	old := start(t, b, 1, "", at(clusterversion.Range{Least: v7, Greatest: v7}, v7))
	refused := two.tr.metrics.refusals.WithLabelValues("acceptor", RefusedVersion.String())
	old.tr.Send(2, []raftwire.RaftMessage{voteMsg(1)})
	untilMetric(t, "the refusal", refused)
	ref := two.tr.vet(old.tr.greeting(2))
	const want = "n1 supports cluster version 7, but the cluster is at 8: upgrade that node to a newer release"
	if ref == nil || ref.reason != RefusedVersion || ref.text != want {
		t.Errorf("refused with %+v", ref)
	}
	if ref = old.tr.vet(two.tr.greeting(1)); ref == nil || ref.text != want {
		t.Errorf("the older one takes the newer: %+v", ref)
	}
	if len(two.rec.stepped()) != 0 || len(old.fenced) != 0 {
		t.Error("a vote was stepped, or the store was told to end for good")
	}
}

func TestAStoreBelowTheOldestVersionIsRefusedThoughItsBinarySupportsThat(t *testing.T) {
	b := newBook()
	two := start(t, b, 2, "", func(c *Config) { c.Gate = clusterversion.NewGate(clusterversion.Oldest) })
	old := start(t, b, 1, "", func(c *Config) {
		c.Supported, c.Gate = clusterversion.Range{Least: 1, Greatest: clusterversion.Oldest}, clusterversion.NewGate(clusterversion.Oldest-1)
	})
	if ref := two.tr.vet(old.tr.greeting(2)); ref == nil || ref.reason != RefusedVersion || !strings.Contains(ref.text, "stop all nodes") {
		t.Errorf("refused with %+v", ref)
	}
}

func TestAPeerTellsOfTheClustersVersion(t *testing.T) {
	const now, next = clusterversion.Latest, clusterversion.Latest + 1
	b, both := newBook(), clusterversion.Range{Least: now, Greatest: next}
	heard := make(chan clusterversion.Version, 10)
	one := start(t, b, 1, "", func(c *Config) {
		c.Supported, c.Gate, c.Heard = both, clusterversion.NewGate(now), func(v clusterversion.Version) { heard <- v }
	})
	two := start(t, b, 2, "", func(c *Config) { c.Supported, c.Gate = both, clusterversion.NewGate(next) })
	sendUntil(t, one, two, voteMsg(1))
	if v := <-heard; v != next {
		t.Errorf("heard of %s", v)
	}
}
