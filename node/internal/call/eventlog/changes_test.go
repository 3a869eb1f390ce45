package eventlog

import (
	"strings"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

func TestTheEventOfABackupNamesItsKeyspace(t *testing.T) {
	spec := &pb.BackupSpec{Url: "hourly", StartKey: []byte("_etcd/prod/"), EndKey: []byte("_etcd/prod0")}
	if e := backupEvent(&pb.BackupJob{State: pb.BackupState_BACKUP_STATE_DONE, Spec: spec}); e.Detail != "hourly, keyspace prod" {
		t.Errorf("detail %q", e.Detail)
	}
}

func TestAPauseThatReplacesAnotherIsTheNewestEvent(t *testing.T) {
	o := &observation{state: state{Paused: 1}}
	if _, events := o.compare(&state{Paused: 2}); len(events) != 2 || !strings.Contains(events[1].Summary, "was paused") {
		t.Errorf("events %v", events)
	}
}
