package main

import (
	"regexp"
	"slices"
	"testing"
)

// A method with a wrong signature would silently remove its rows.
func TestEachFeatureAndInterfaceHasItsRows(t *testing.T) {
	ofInterface, ofFeature := map[string]int{}, map[string]int{}
	for _, row := range featureRows(regexp.MustCompile("")) {
		ofInterface[row.through.name]++
		ofFeature[row.name]++
		if !slices.ContainsFunc(setups(), func(s setup) bool { return slices.Contains(s.tables, row.table) }) {
			t.Errorf("no cluster has the table of %s", row)
		}
	}
	for _, f := range append(features(), contentionFeatures()...) {
		if ofFeature[f.name] == 0 {
			t.Errorf("no interface has the feature %s", f.name)
		}
	}
	for name, want := range map[string]int{"go": 53, "grpc": 45, "http": 35, "etcd": 43, "shardctl": 30, "node": 43, "python": 43} {
		if ofInterface[name] != want {
			t.Errorf("%s has %d rows, want %d", name, ofInterface[name], want)
		}
	}
}

func TestSizesDependOnlyOnTheSeedAndTheName(t *testing.T) {
	pick := func(seed uint64, name string) int {
		s := featuresConfig{Seed: seed}.sizesOf(name)
		return s.pick(between{1000, 1_000_000})
	}
	n := pick(1, "a")
	if n < 1000 || n > 1_000_000 || n != pick(1, "a") || n == pick(2, "a") || n == pick(1, "b") {
		t.Errorf("got %d, again %d, with another seed %d, and with another name %d", n, pick(1, "a"), pick(2, "a"), pick(1, "b"))
	}
}

func TestTheSummaryHasOnlyTheRatiosToEtcd(t *testing.T) {
	result := func(name string, ratio float64, besideEtcd bool) featureResult {
		return featureResult{Name: name, Ratio: stat{Median: ratio}, BesideEtcd: besideEtcd}
	}
	got := featuresSummary([]featureResult{result("fast", 8, true), result("other", 0.1, false), result("slow", 0.5, true)})
	want := "\nOf 2 ratios to etcd, the geometric mean is 2.00, and the worst is 0.50 (slow).\nSlower than etcd: slow 0.50.\n"
	if got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
