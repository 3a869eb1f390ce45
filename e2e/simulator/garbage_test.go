package simulator

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/freespace"
)

// Ballast is large rows that are written to be deleted or overwritten with small values.
const (
	ballastValue = 16 << 10
	// stormBallast and idleBallast are numbers of rows.
	stormBallast, idleBallast = 16, 160
	// The limits within which their space must return.
	reclaimedWithin, reclaimedWhenLowWithin = 10 * time.Minute, time.Minute
	// lowBytes of free space are below the low threshold, and above the critical one.
	lowBytes = freespace.LeastLow / 2
)

// ballast returns a row whose value does not compress.
func ballast(i int) (key, value []byte) {
	value = make([]byte, ballastValue)
	_, _ = rand.NewChaCha8([32]byte{0xba, byte(i)}).Read(value) // never fails
	return fmt.Appendf(nil, "ballast/%03d", i), value
}

// staysLarge reports whether dropBallast leaves a row as it is.
func staysLarge(i int) bool { return i%10 == 0 }

func putBallast(ctx context.Context, db *client.DB, i int) error {
	key, value := ballast(i)
	_, err := db.All().Put(ctx, key, value)
	return err
}

func dropBallast(ctx context.Context, db *client.DB, i int, overwrite bool) (err error) {
	switch key, _ := ballast(i); {
	case staysLarge(i):
	case overwrite:
		_, err = db.All().Put(ctx, key, []byte("small"))
	default:
		err = db.All().Delete(ctx, key)
	}
	return err
}

// massDeletion makes garbage and has a node reclaim it at once, so that other faults meet that work.
func (in *incident) massDeletion() bool {
	db, overwrite, node := in.storm.registers.DBs[0], in.dice.oneIn(2), pick(in.dice, in.storm.nodes...)
	return in.request(func(ctx context.Context) (err error) {
		for i := 0; i < stormBallast && err == nil; i++ {
			err = putBallast(ctx, db, i)
		}
		for i := 0; i < stormBallast && err == nil; i++ {
			err = dropBallast(ctx, db, i, overwrite)
		}
		if err == nil {
			in.storm.rhythm.pulse()
			_, err = in.admin.StartReclaim(ctx, node)
		}
		return err
	}, "large rows come and go (overwritten: %t), and n%d reclaims their space", overwrite, node)
}

// checkSpaceReturns makes garbage on a cluster at rest, where no later write pushes it out. The disks may be short of space, and
// a node may lose power right after.
func (s *simulation) checkSpaceReturns() {
	for i := range idleBallast {
		s.await("a large row is written", servedWithin, func(ctx context.Context) error { return putBallast(ctx, s.db, i) })
	}
	low, within := s.dice.oneIn(2), reclaimedWithin
	overwrite := !low && s.dice.oneIn(2)
	if low {
		within = reclaimedWhenLowWithin
		for _, m := range s.all() {
			m.Disk().SetFree(lowBytes)
		}
	}
	s.timeline.Logf("nine tenths of %d large rows go (overwritten: %t, the disks are short of space: %t)", idleBallast, overwrite, low)
	for i := range idleBallast {
		s.await("a large row goes", servedWithin, func(ctx context.Context) error { return dropBallast(ctx, s.db, i, overwrite) })
	}
	if m := pick(s.dice, s.all()...); !low && !m.damaged && s.dice.oneIn(2) {
		s.timeline.Logf("%s loses power", m)
		s.crash(s.dice, m)
		s.restart(m)
	}
	// Raft logs are never in files of values, so those have no overhead to speak of.
	const limit = (liveBytes + idleBallast/10*ballastValue) * 3 / 2
	s.await("the space of the rows returns", within, func(context.Context) (err error) {
		for _, m := range s.all() {
			files, listErr := m.Disk().Files(dataDir) // it fails if the store deletes a file meanwhile
			var values int64
			for name, size := range files {
				if strings.HasSuffix(name, ".blob") {
					values += size
				}
			}
			if err = errors.Join(err, listErr); values > limit {
				err = errors.Join(err, fmt.Errorf("%s has %d bytes in files of values, want at most %d", m, values, limit))
			}
		}
		return err
	})
	for _, m := range s.all() {
		m.Disk().SetFree(freeBytes)
	}
}
