package replicas

import (
	"errors"
	"strings"
	"testing"

	"github.com/shardd/shardd/engine/internal/enginetest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

func TestLoadReturnsLiveReplicasAndRefusesRecordsWithoutAMark(t *testing.T) {
	db := enginetest.NewDB(t)
	set := func(key, value []byte) {
		if err := db.Set(key, value, nil); err != nil {
			t.Fatal(err)
		}
	}
	for shard, m := range map[base.ShardID]layout.IDRecord{7: {ReplicaID: 1, NextReplicaID: 2}, 8: {NextReplicaID: 5}} {
		value := make([]byte, layout.IDRecordLen)
		layout.PutIDRecord(value, m)
		set(layout.ShardKey(layout.SpanIDRecord, shard), value)
	}
	if all, err := Load(db); err != nil || len(all) != 1 || all[0].Shard != 7 || all[0].Desc != nil {
		t.Errorf("loaded %+v, %v", all, err)
	}
	if m, ok, err := ReplicaIDs(db, 8); err != nil || !ok || m.NextReplicaID != 5 {
		t.Errorf("the mark of a removed replica: %+v, %t, %v", m, ok, err)
	}
	set(layout.ShardKey(layout.SpanApplied, 9), nil)
	if _, err := Load(db); !errors.Is(err, storeerr.ErrCorrupt) || !strings.Contains(err.Error(), "no mark") {
		t.Errorf("an applied state without a mark: %v", err)
	}
}
