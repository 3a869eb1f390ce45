package main

import (
	"testing"

	"github.com/shardd/shardd/internal/config"
)

func TestSettingsAreConvertedForTheNode(t *testing.T) {
	given := map[string]string{
		"leases": "false", "scrub-interval": "0s", "split-load-requests": "0", "upgrade-settle": "0s", "view-disk-limit": "-1",
		"watch-history": "-1", "snapshot-send-limit": "1KiB", "split-load-bytes": "-1", "compression": "balanced", "backup-s3-ca": "ca.pem",
	}
	table := config.Table(new(config.Config))
	for _, s := range table {
		if text, ok := given[s.Name]; ok {
			if err := s.Set(text); err != nil {
				t.Fatal(err)
			}
		}
	}
	s := nodeSettings(table)
	if !s.NoLeases || s.NoSleep || s.ScrubInterval != -1 || s.SplitLoadRequests != -1 || s.UpgradeSettle != -1 ||
		s.ViewDiskBytes != 0 || s.WatchHistoryBytes != 0 || s.SnapshotSendBytes != 1024 || s.SplitLoadBytes != -1 ||
		s.Compression != "balanced" || s.Backup.S3CAFile != "ca.pem" {
		t.Errorf("got %+v", s)
	}
}
