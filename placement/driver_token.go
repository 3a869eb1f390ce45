package placement

import (
	"context"
	"fmt"

	"github.com/shardd/shardd/internal/wire"
)

// A node that has lost the leadership of the meta shard may not know that yet, and its last writes may still be on their
// way. A new driver therefore first raises the term in one record. All writes of a driver are conditional on the version
// of that record, so the writes of an earlier driver fail.

// DriverToken is the right of a meta leader to drive (a fencing token). It is valid until the leader of a later term takes
// the next one.
type DriverToken struct {
	Term    uint64
	version uint64
}

// TakeDriverToken records that the meta leader of a term drives. ErrStale means that the leader of a later term
// drives.
func (d *Directory) TakeDriverToken(ctx context.Context, term uint64) (DriverToken, error) {
	for {
		have, ver, err := readRecord(ctx, d.kv, "the placement driver's term", driverKey(),
			func(b []byte) (uint64, error) { return decodeNumber("placement driver's term", b) })
		switch {
		case err != nil:
			return DriverToken{}, err
		case have > term:
			return DriverToken{}, fmt.Errorf("this node has term %d, but a placement driver with term %d has taken over: %w",
				term, have, ErrStale)
		case ver != 0 && have == term:
			return DriverToken{term, ver}, nil
		}
		// The loop reads the record again, whatever the result was, because only a read returns the version.
		err = d.kv.Apply(ctx, replace(driverKey(), ver, appendNumber(nil, term)))
		if err != nil && ctx.Err() != nil {
			return DriverToken{}, fmt.Errorf("record the placement driver's term: %w", err)
		}
	}
}

// checkToken returns the condition under which f is still valid, and none if f is nil. ErrStale means that another meta
// leader has taken the next token.
func (d *Directory) checkToken(ctx context.Context, f *DriverToken) ([]wire.Sub, error) {
	if f == nil {
		return nil, nil
	}
	_, ver, err := d.kv.Get(ctx, driverKey())
	if err != nil {
		return nil, err
	}
	if ver != f.version {
		return nil, fmt.Errorf("another meta leader now runs the placement driver: %w", ErrStale)
	}
	return []wire.Sub{checkVersion(driverKey(), ver)}, nil
}

// CreateDriverJob is CreateJob for the driver. ErrStale means that another meta leader drives by now.
func (d *Directory) CreateDriverJob(ctx context.Context, f DriverToken, j *Job) error {
	j.Owner, j.Spec.Origin = f.Term, OriginDriver
	return d.createJob(ctx, j, &f)
}

// LeaderKV is the meta shard for work that only its leader may do. A write succeeds only if this node leads, and if the leader of no
// later term has taken its DriverToken. Otherwise Apply fails with ErrStale.
type LeaderKV struct {
	KV
	Leads func() (term uint64, ok bool)
}

// Apply implements KV. It also returns ErrConflict if another leader takes over during the call.
func (kv LeaderKV) Apply(ctx context.Context, steps []wire.Sub) error {
	term, ok := kv.Leads()
	if !ok {
		return fmt.Errorf("this node no longer leads the meta shard: %w", ErrStale)
	}
	token, err := NewDirectory(kv.KV).TakeDriverToken(ctx, term)
	if err != nil {
		return err
	}
	return kv.KV.Apply(ctx, append([]wire.Sub{checkVersion(driverKey(), token.version)}, steps...))
}

// CancelDriverJob is CancelJob for the driver. ErrStale means that another meta leader drives by now.
func (d *Directory) CancelDriverJob(ctx context.Context, f DriverToken, id JobID) error {
	_, err := NewDirectory(LeaderKV{d.kv, func() (uint64, bool) { return f.Term, true }}).CancelJob(ctx, id)
	return err
}
