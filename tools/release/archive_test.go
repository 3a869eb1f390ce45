package main

import (
	"slices"
	"testing"
)

func TestArchivesAndPackagesHaveThePagesThatMessagesName(t *testing.T) {
	all, err := (&release{src: "../.."}).shared()
	check(t, err)
	if !slices.ContainsFunc(all, func(e entry) bool { return e.name == "docs/runbooks/quorum-loss.md" }) {
		t.Errorf("the manual is missing from %v", all)
	}
}
