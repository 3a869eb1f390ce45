package rpcpolicy

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/placement/rules"
)

func TestAuditResultsSayWhatWasChangedWithoutKeys(t *testing.T) {
	parse := func(fields string) *rules.Set {
		set, err := rules.Parse("rules.yaml", []byte("rules: [{name: orders, "+fields+"}]"))
		if err != nil {
			t.Fatal(err)
		}
		return set
	}
	plain := parse("prefix: secret-a/")
	split := parse("prefix: secret-b/, replicas: 5, split: {delimiter: secret-c, count: 1}")
	other := parse("prefix: secret-b/, split: {delimiter: secret-d, count: 1}")
	zones := func(from, to *rules.Set) map[string]any {
		return zonesResult(nil, &pb.ApplyZonesResponse{Diff: rules.Diff(from, to, nil)})
	}
	backup := func(start, end string) map[string]any {
		return backupResult(nil, &pb.CreateBackupResponse{Job: &pb.BackupJob{Spec: &pb.BackupSpec{StartKey: []byte(start), EndKey: []byte(end)}}})
	}
	schedule := &pb.BackupSchedule{Spec: &pb.BackupSpec{StartKey: []byte("_etcd/prod/"), EndKey: []byte("_etcd/prod0")}}
	restore := &pb.RestoreRequest{Prefix: []byte("_etcd/prod/"), ToPrefix: []byte("_etcd/monday/")}
	for _, tc := range []struct {
		result map[string]any
		want   string
	}{
		{zones(plain, split), "~ rule orders ~ prefix + replicas: 5 + split]"},
		{zones(split, other), "- replicas: 5 ~ split.delimiter]"},
		{backup("_etcd/prod/", "_etcd/prod0"), "keyspace:prod"},
		{backup("_etcd/secret/", "z"), "map[backup_id: url:]"},
		{backup("secret/", "secret0"), "map[backup_id: url:]"},
		{scheduleResult(nil, &pb.SetBackupScheduleResponse{Schedule: schedule}), "keyspace:prod"},
		{restoreResult(restore, &pb.RestoreResponse{}), "keyspace:prod to_keyspace:monday"},
		{accessResult(nil, &pb.ApplyAccessResponse{Diff: slices.Repeat([]string{"+ principal p"}, maxChanges+3)}), "+ principal p 3 more]"},
		{versionResult(nil, &pb.SetClusterVersionResponse{State: &pb.ClusterVersionResponse{Cluster: 5}}), "cluster_version:5"},
	} {
		if got := fmt.Sprint(tc.result); !strings.Contains(got, tc.want) || strings.Contains(got, "secret") {
			t.Errorf("got %s, want %q in it and no key", got, tc.want)
		}
	}
}
