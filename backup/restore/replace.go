package restore

import (
	"context"
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
)

// The rows of a keyspace in a backup usually have the id of the keyspace that they replace. So a job of their own restores them
// under a new id, beside the rows that the keyspace goes on serving. No keyspace is switched before all have passed their check.
// A replacement is not resumed: a call that fails deletes the rows that it has restored for it.

// Replacement replaces the rows of one keyspace. Its methods may be repeated, and their errors are like those of Keyspaces.
type Replacement interface {
	// Prefix returns the prefix of the user keys that the new rows get. The head is there already.
	Prefix() []byte
	// Renew keeps the cluster from deleting the new rows as abandoned. It may be called at any time.
	Renew(context.Context) error
	// Check verifies the new rows.
	Check(context.Context) error
	// Switch makes the keyspace serve the new rows, in one atomic step.
	Switch(context.Context) (now, previous *pb.KeyspaceInfo, _ error)
	// End deletes the rows that the keyspace does not use. The cluster does that later if End fails or is not called.
	End(context.Context) error
}

const (
	renewInterval = 15 * time.Second
	// endTimeout bounds the clean-up after a call, for which a node that is stopping has to wait.
	endTimeout = 10 * time.Second
)

// replacing is a replacement that has begun.
type replacing struct {
	Replacement
	job  *job
	stop func() // ends the renewals
}

// beginReplacement returns a replacement that is renewed until its end is called.
func (j *job) beginReplacement(ctx context.Context, k *savedKeyspace) (*replacing, error) {
	r := &replacing{}
	err := j.retry(ctx, func() (err error) {
		r.Replacement, err = j.cfg.Replace(ctx, k.name, k.head)
		return finalUnlessTransient(err)
	})
	if err != nil {
		return nil, err
	}
	from, to := slices.Concat(j.from, k.prefix[1+len(j.to):]), r.Prefix()
	r.job = &job{
		Service: j.Service, plan: newPlan(j.manifest, from, to), meter: j.meter, req: j.req, log: j.log.With("keyspace", k.name),
		point: j.point, rules: j.rules, records: slices.Concat(j.records, to), floor: j.floor, workers: j.workers,
		done: wire.Spans{{Start: base.UserKey(slices.Concat(to, []byte(headSuffix))), End: base.UserKey(base.PrefixEnd(to))}},
	}
	r.job.excluded = slices.Clone(r.job.done)
	j.Update(func(p *pb.RestoreResponse) {
		p.Rows, p.Bytes = p.Rows+1, p.Bytes+uint64(len(to)+len(headSuffix)+len(k.head))
	})
	r.stop = longjob.Every(ctx, renewInterval, func(ctx context.Context) {
		if err := r.Renew(ctx); err != nil {
			r.job.log.Info("cannot renew the replacement of a keyspace; will retry", "reason", err)
		}
	})
	return r, nil
}

// prepare restores and checks the new rows.
func (r *replacing) prepare(ctx context.Context) error {
	if err := r.job.fill(ctx); err != nil {
		return err
	}
	return r.job.retry(ctx, func() error { return finalUnlessTransient(r.Check(ctx)) })
}

// commit switches the keyspace to the new rows.
func (r *replacing) commit(ctx context.Context) error {
	return r.job.retry(ctx, func() error {
		now, previous, err := r.Switch(ctx)
		if err == nil {
			r.job.Update(func(p *pb.RestoreResponse) {
				p.Keyspaces, p.ReplacedKeyspaces, p.Detail = append(p.Keyspaces, now), append(p.ReplacedKeyspaces, previous), ""
			})
		}
		return finalUnlessTransient(err)
	})
}

// end deletes the rows and the records that are no longer needed, also after ctx has ended.
func (r *replacing) end(ctx context.Context) {
	r.stop()
	ending, cancel := context.WithTimeout(context.WithoutCancel(ctx), endTimeout)
	defer cancel()
	if err := r.End(ending); err != nil {
		r.job.log.Warn("cannot delete the unused rows of a keyspace now; the cluster deletes them within minutes", "reason", err)
	}
	if err := r.job.deleteRecords(ending, r.job.records); err != nil {
		r.job.log.Warn("cannot remove the records of the restore from the meta shard", "reason", err)
	}
}
