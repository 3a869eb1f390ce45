package backups

import (
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
)

func TestOnlyACompleteAuditForgetsALoss(t *testing.T) {
	a := &pb.ArchiveState{Loss: "known", Losses: 2, AcceptedLosses: 2}
	noteLosses(a, backup.Findings{Partial: true}, 5000)
	if a.Loss != "known" || a.CheckedMs != 0 || hasNewLoss(a) {
		t.Errorf("after a partial audit: %v", a)
	}
	noteLosses(a, backup.Findings{Age: time.Second}, 5000)
	if a.Loss != "" || a.CheckedMs != 4000 {
		t.Errorf("after a complete audit: %v", a)
	}
	noteLosses(a, backup.Findings{Partial: true, Loss: backup.ErrDamaged, Losses: 1}, 6000)
	if !hasNewLoss(a) {
		t.Errorf("a later loss counts as accepted: %v", a)
	}
}

func TestANewHoleDoesNotInheritTheAcceptanceOfAnExpiredOne(t *testing.T) {
	for hole, isNew := range map[uint64]bool{7: false, 90: true} {
		a := &pb.ArchiveState{Losses: 1, AcceptedLosses: 1, MinBaseStart: 7}
		noteLosses(a, backup.Findings{Loss: backup.ErrDamaged, Losses: 1, LastHole: hole}, 5000)
		if hasNewLoss(a) != isNew {
			t.Errorf("with a hole in round %d: %v", hole, a)
		}
	}
}
