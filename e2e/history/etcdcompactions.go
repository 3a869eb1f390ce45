package history

import (
	"cmp"
	"errors"
	"slices"
	"time"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// EtcdLimits says when a keyspace may compact its own history. With the zero value, only clients compact.
type EtcdLimits struct {
	// Quota is in bytes. A keyspace may compact once the versions that it has to keep take three quarters of it.
	Quota int64
	// HistoryAge is the age from which a keyspace may compact a revision. It is in true time, so a wrong clock excuses nothing.
	HistoryAge time.Duration
}

// versionOverhead is what a version counts against the quota beside its key and its value.
const versionOverhead = 96

// compactions bounds the compacted revision at any time.
type compactions struct{ possible, certain risingRevision }

// risingRevision is a revision that rises with time.
type risingRevision []timedRevision

type timedRevision struct {
	from time.Duration
	rev  int64
}

func (c *etcdChecker) collectCompactions(limits EtcdLimits) {
	var possible, certain risingRevision
	for _, call := range c.calls {
		if req, ok := call.Request.(*etcdpb.CompactionRequest); ok && EtcdOutcome(call.Err) != Aborted {
			possible = append(possible, timedRevision{call.Call, req.Revision})
			if call.Err == nil {
				certain = append(certain, timedRevision{call.Return, req.Revision})
			}
		}
		if named := pastRevisions(call); len(named) > 0 && errors.Is(call.Err, etcdpb.ErrCompacted) {
			certain = append(certain, timedRevision{call.Return, slices.Min(named) + 1})
		}
	}
	certain.order()
	possible = append(possible, c.ownCompactions(limits, certain)...)
	possible.order()
	c.compactions = compactions{possible, certain}
}

// ownCompactions returns from when a limit lets the keyspace compact to each revision.
func (c *etcdChecker) ownCompactions(limits EtcdLimits, certain risingRevision) (possible []timedRevision) {
	if limits == (EtcdLimits{}) {
		return nil
	}
	written := c.earliestWrites()
	for rev := int64(2); rev <= c.lastRevision(); rev++ {
		if limits.HistoryAge > 0 {
			possible = append(possible, timedRevision{written[rev] + limits.HistoryAge, rev})
		}
		if limits.Quota > 0 && c.storedBytes(certain.at(written[rev]), rev) >= limits.Quota*3/4 {
			possible = append(possible, timedRevision{written[rev], rev})
		}
	}
	return possible
}

// earliestWrites returns, by revision, a time before which it was not written. A value names the call that put it, and no revision
// is written before its predecessor.
func (c *etcdChecker) earliestWrites() []time.Duration {
	began := map[string]time.Duration{}
	for _, call := range c.calls {
		for _, op := range operations(call.Request) {
			if put := op.GetRequestPut(); put != nil {
				began[string(put.Value)] = call.Call
			}
		}
	}
	written := make([]time.Duration, len(c.events))
	for rev := 2; rev < len(written); rev++ {
		written[rev] = written[rev-1]
		for _, e := range c.events[rev] {
			if e.Type == etcdpb.Event_PUT {
				written[rev] = max(written[rev], began[string(e.Kv.Value)])
			}
		}
	}
	return written
}

// storedBytes returns the size of the versions that a keyspace keeps at a revision, if it is compacted to an earlier one.
func (c *etcdChecker) storedBytes(compacted, rev int64) (size int64) {
	add := func(kv *etcdpb.KeyValue) { size += int64(len(kv.Key) + len(kv.Value) + versionOverhead) }
	for _, kv := range c.store.at(compacted) {
		add(kv)
	}
	for r := compacted + 1; r <= rev; r++ {
		for _, e := range c.events[r] {
			add(e.Kv)
		}
	}
	return size
}

// order sorts the entries by time, and raises each revision to the highest one so far.
func (r risingRevision) order() {
	slices.SortFunc(r, func(a, b timedRevision) int { return cmp.Compare(a.from, b.from) })
	for i := 1; i < len(r); i++ {
		r[i].rev = max(r[i].rev, r[i-1].rev)
	}
}

func (r risingRevision) at(t time.Duration) int64 {
	n, _ := slices.BinarySearchFunc(r, t, func(r timedRevision, t time.Duration) int { return cmp.Compare(r.from, t) })
	if n == 0 {
		return 0
	}
	return r[n-1].rev
}

// possibleAt returns the highest revision to which the keyspace may have been compacted before a time, or 0.
func (c compactions) possibleAt(t time.Duration) int64 { return c.possible.at(t) }

// certainAt returns the highest revision whose compaction a client had learned of before a time, or 0.
func (c compactions) certainAt(t time.Duration) int64 { return c.certain.at(t) }
