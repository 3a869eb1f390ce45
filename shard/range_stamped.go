package shard

import (
	"fmt"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// A stamped put goes to the shard of its placeholder, which must own all keys that the put can get (T21). Splits keep it that way.

// cutsPreparedStamps returns why a split must wait for a prepared participant, or nil. All replicas decide that alike.
func cutsPreparedStamps(cmd *wire.Split, participants *apply.Participants) error {
	for _, p := range participants.Locked() {
		for _, key := range wire.Placeholders(p.Steps) {
			for i := range cmd.Rights {
				if bound := cmd.Rights[i].Desc.Start; wire.CutsStamps(bound, key, p.Version) {
					return fmt.Errorf("a transaction that is committing may get a stamped key on either side of %.64q", bound[1:])
				}
			}
		}
	}
	return nil
}

// cutsNextStamps returns why a shard must not begin at bound, or nil: the row before it is the end of a log, which could not grow until
// the clock has passed the bound. The look at that row is bounded, since a miss costs only a clear error at the next put.
func (s *Store) cutsNextStamps(d *base.Descriptor, bound []byte, version uint64) error {
	it, err := s.engine.NewPage(d.Start, bound, true, engine.Work{Keys: 1})
	if err != nil {
		return err
	}
	defer it.Close()
	if it.Valid() && wire.WasStamped(it.Key(), it.Header().Version) && wire.CutsStamps(bound, it.Key(), version+1) {
		return fmt.Errorf("%.64q lies among the next stamped keys of the prefix %.64q: split at a key that exists",
			bound[1:], it.Key()[1:len(it.Key())-wire.StampSize])
	}
	return nil
}
