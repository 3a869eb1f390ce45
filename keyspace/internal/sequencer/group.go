package sequencer

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/internal/reads"
	"github.com/shardd/shardd/keyspace/internal/tail"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/users"
)

const (
	// groupBytes is the size at which a group takes no more requests.
	groupBytes = rows.FullBatchBytes
	// batchBytes bounds the rows of the changes in one batch. The rest of the batch is for the head and the purge.
	batchBytes = base.MaxBatchSize - purgeBytes - 64<<10
	// changeOverhead bounds the size of the five steps of a change, without the prefix, the key and the value.
	changeOverhead = 384
	// usualOverhead estimates what a change takes in a record beside its keys and its value.
	usualOverhead = 128
)

// group is a sequence of requests that are committed together, and their effects. Until the group is proposed, nothing outside
// it has changed.
type group struct {
	s    *sequencer
	head rows.Head // as it will be stored; its revision excludes the request that is being evaluated
	unix int64     // the timestamp of the changes

	stored  map[string]rows.Meta      // the current rows that the group has read
	fetched []string                  // those of them that were not cached
	changes []*rows.Change            // in order
	byKey   map[string][]*rows.Change // in order
	leases  []leaseUpdate             // in order
	updated map[int64]bool            // the ids in leases, and those that were rolled back
	users   *users.Table              // nil unless the group changes the users
	bytes   int                       // at least the size of the rows of the changes
	steps   uint32                    // the changes of the request that is being evaluated

	large   bool // the group is one request, and needs several batches
	decided bool // the large change has been or will be completed
	purged  purgeResult
	grown   tenantGrowth

	served    []*Request
	evaluated []evaluated // one for each of them
	full      bool        // waiting for more requests would not have made the group much larger
	probed    bool        // the group has asked the shards whether they have room
	shortens  bool        // the group compacts the history for the quota

	flight
}

// currentID identifies a current row in the node's cache.
type currentID struct {
	sequencer uint64
	key       string
}

func (s *sequencer) newGroup(requests int) *group {
	return &group{
		s: s, head: s.head, unix: s.history.timeline.Now(),
		stored: make(map[string]rows.Meta, requests), byKey: make(map[string][]*rows.Change, requests), updated: map[int64]bool{},
	}
}

// Revision returns the revision that a read sees now. It includes the writes of the request that is being evaluated.
func (g *group) Revision() int64 {
	if g.steps > 0 {
		return g.head.Revision + 1
	}
	return g.head.Revision
}

// evaluate evaluates requests in order until the group is full, and sets their results. It returns those requests and the rest.
// A request whose caller has stopped waiting is finished without being evaluated.
func (g *group) evaluate(ctx context.Context, requests []*Request) (served, rest []*Request) {
	var keys [][]byte
	for _, r := range requests {
		if t, ok := r.Message.(*etcdpb.TxnRequest); ok {
			keys = appendSingleKeys(keys, t)
		}
	}
	err := g.prefetch(ctx, keys)
	if errors.Is(err, tail.ErrStalled) {
		err = g.prefetch(ctx, slices.DeleteFunc(keys, func(key []byte) bool { return g.s.log.stalls.Has(g.s.keys.Rows.CurrentKey(key)) }))
	}
	if err != nil && !errors.Is(err, tail.ErrStalled) {
		finishAll(requests, err)
		g.s.pausedUntil = g.s.now() + failurePause
		return nil, nil
	}
	g.evaluated = make([]evaluated, 0, len(requests))
	for i, r := range requests {
		if g.bytes >= groupBytes {
			return served, requests[i:]
		}
		if r.deadline != 0 && g.s.now() > r.deadline {
			r.Finish(nil, etcdpb.ErrDeadlineExceeded)
			continue
		}
		before, reserved := g.savepoint(), r.Memory.Size()
		r.divisible = false // in case it does not get as far as admit
		r.Response, r.Err = g.serve(ctx, r)
		if r.Err == nil {
			r.Err = g.admit(ctx, r, g.bytes-before.bytes)
		}
		switch {
		case r.Err != nil:
			g.rollBack(before)
			r.Memory.Resize(reserved)
			switch {
			case r.expiry:
				g.s.expiryFailed(r.Err)
			case errors.Is(r.Err, errMustWait):
				g.s.wait(r)
				continue
			case errors.Is(r.Err, tail.ErrStalled):
				g.s.setAside(r)
				continue
			}
		case g.bytes > batchBytes && len(served) > 0: // it goes first in the next group
			g.rollBack(before)
			r.Memory.Resize(reserved)
			g.s.deferred = !r.expiry
			return served, requests[i:]
		}
		g.evaluated = append(g.evaluated, evaluated{reserved, r.Err == nil && r.effect == tail.Growth})
		g.head.Revision, g.steps = g.Revision(), 0
		g.large = g.bytes > batchBytes
		served = append(served, r)
	}
	return served, nil
}

// checkSize refuses a request whose response could not be forwarded, or whose puts do not fit in one batch.
func (g *group) checkSize(r *Request) error {
	if r.Memory.Size() > reads.MaxReplyBytes/2 && proto.Size(r.Response) > reads.MaxReplyBytes {
		return budget.TooLarge("the response of a write may have at most %d MiB: read the keys in a separate "+
			"request, or delete them without prev_kv", reads.MaxReplyBytes>>20)
	}
	size := 0
	for _, c := range g.changes[len(g.changes)-int(g.steps):] {
		if c.Live() {
			size += g.sizeOf(c)
		}
	}
	if size > batchBytes {
		return etcdpb.ErrRequestTooLarge
	}
	return nil
}

// serve evaluates one request.
func (g *group) serve(ctx context.Context, r *Request) (proto.Message, error) {
	if err := g.permit(ctx, r); err != nil {
		return nil, err
	}
	switch m := r.Message.(type) {
	case *etcdpb.TxnRequest:
		if err := reads.RecheckTxn(m, r.Size, g.head.Requests); err != nil {
			return nil, err
		}
		resp, err := g.view(&r.Memory).RunTxn(ctx, m)
		if err == nil {
			resp.Header = g.header()
		}
		return resp, err
	case *etcdpb.CompactionRequest:
		err := g.compact(m.Revision)
		return &etcdpb.CompactionResponse{Header: g.header()}, err
	case *etcdpb.LeaseGrantRequest:
		return g.grant(ctx, m, r.leaseOwner())
	case *etcdpb.LeaseRevokeRequest:
		return g.revoke(ctx, &r.Memory, m.ID, r.expiry)
	case *etcdpb.LeaseKeepAliveRequest:
		return g.renew(ctx, &r.Memory, m.ID)
	case *etcdpb.LeaseTimeToLiveRequest:
		return g.timeToLive(ctx, &r.Memory, m)
	case *etcdpb.LeaseLeasesRequest:
		return g.listLeases(&r.Memory)
	case *pb.KeyspaceLimits:
		return g.configure(m), nil
	case *pb.KeyspaceUsers:
		return g.setUsers(m)
	}
	return nil, status.Errorf(codes.Internal, "the sequencer cannot serve a %T", r.Message)
}

func (g *group) view(memory *budget.Reservation) *reads.RevisionView {
	return reads.NewRevisionView(&g.s.keys, &g.s.head, g, memory)
}

// Compacted implements reads.Group.
func (g *group) Compacted() int64 { return g.head.Compacted }

// Steps implements reads.Group.
func (g *group) Steps() int { return int(g.steps) }

// AdmitPut implements reads.Group.
func (g *group) AdmitPut(ctx context.Context, lease int64) error {
	if g.atQuota(ctx) {
		return etcdpb.ErrNoSpace
	}
	if _, exists := g.lease(lease); lease != 0 && !exists {
		return etcdpb.ErrLeaseNotFound
	}
	return nil
}

func (g *group) header() *etcdpb.ResponseHeader { return g.s.host.Header(g.Revision(), g.head.Term) }

func (g *group) configure(l *pb.KeyspaceLimits) *pb.KeyspaceLimits {
	if l.QuotaBytes != nil {
		g.head.Quota = *l.QuotaBytes
	}
	if l.HistoryAgeMs != nil {
		g.head.HistoryAge = time.Duration(*l.HistoryAgeMs) * time.Millisecond
		g.s.history.nextAgeCheck = 0
	}
	requests := &g.head.Requests
	if l.MaxTxnOps != nil {
		*requests = rows.NewRequestLimits(*l.MaxTxnOps, requests.RequestBytes())
	}
	if l.MaxRequestBytes != nil {
		*requests = rows.NewRequestLimits(requests.TxnOps(), *l.MaxRequestBytes)
	}
	return &pb.KeyspaceLimits{
		QuotaBytes: new(g.head.Quota), HistoryAgeMs: new(g.head.HistoryAge.Milliseconds()),
		MaxTxnOps: new(requests.TxnOps()), MaxRequestBytes: new(requests.RequestBytes()),
	}
}

// appendSingleKeys appends the keys that a transaction names one by one.
func appendSingleKeys(keys [][]byte, t *etcdpb.TxnRequest) [][]byte {
	add := func(key, end []byte) {
		if len(key) > 0 && len(end) == 0 && rows.KeyFits(key) {
			keys = append(keys, key)
		}
	}
	for _, c := range t.GetCompare() {
		add(c.Key, c.RangeEnd)
	}
	for op := range reads.Branches(t) {
		add(op.GetRequestPut().GetKey(), nil)
		add(op.GetRequestRange().GetKey(), op.GetRequestRange().GetRangeEnd())
		add(op.GetRequestDeleteRange().GetKey(), op.GetRequestDeleteRange().GetRangeEnd())
		if nested := op.GetRequestTxn(); nested != nil {
			keys = appendSingleKeys(keys, nested)
		}
	}
	return keys
}

// prefetch adds the current rows of keys to g.stored. It reads those that are not cached in one round trip.
func (g *group) prefetch(ctx context.Context, keys [][]byte) error {
	k := g.s.host
	var missing []string
	var rowKeys [][]byte
	for _, key := range keys {
		if _, ok := g.stored[string(key)]; ok {
			continue
		}
		id := currentID{g.s.serial, string(key)}
		m, cached := k.Current.Get(id)
		if g.stored[id.key] = m; !cached {
			missing, rowKeys = append(missing, id.key), append(rowKeys, g.s.keys.Rows.CurrentKey(key))
		}
	}
	if len(missing) == 0 {
		return nil
	}
	found, err := g.s.keys.Rows.Get(ctx, rows.AtLeader, rowKeys...)
	for i, key := range missing {
		if err == nil && found[i].Version != 0 {
			g.stored[key], _, err = rows.DecodeMeta(found[i].Value)
		}
		if err != nil {
			delete(g.stored, key)
		} else {
			g.fetched = append(g.fetched, key)
		}
	}
	return err
}

func (s *sequencer) cacheCurrent(key string, m rows.Meta) {
	s.host.Current.Put(currentID{s.serial, key}, m, len(key))
}

// StoredMeta returns the content of a key's current row before the group.
func (g *group) StoredMeta(ctx context.Context, key []byte) (rows.Meta, error) {
	if m, ok := g.stored[string(key)]; ok {
		return m, nil
	}
	err := g.prefetch(ctx, [][]byte{key})
	return g.stored[string(key)], err
}

// EntryOf returns the group's last change of a key up to a revision, or nil.
func (g *group) EntryOf(key []byte, rev int64) *rows.Entry {
	for _, c := range slices.Backward(g.byKey[string(key)]) {
		if c.At.Rev <= rev {
			return &c.Entry
		}
	}
	return nil
}

// EntriesIn returns EntryOf for each key of a range that the group has changed, in key order.
func (g *group) EntriesIn(keys rows.KeyRange, rev int64) (entries []*rows.Entry) {
	for _, c := range g.changes {
		if keys.Contains(c.Key) && g.EntryOf(c.Key, rev) == &c.Entry {
			entries = append(entries, &c.Entry)
		}
	}
	slices.SortFunc(entries, func(a, b *rows.Entry) int { return bytes.Compare(a.Key, b.Key) })
	return entries
}

// Put adds a put. prev is the present version of the key, which may be a deletion or zero.
func (g *group) Put(key, value []byte, lease int64, prev rows.Meta) {
	m := rows.Meta{Create: prev.Create, Version: prev.Version + 1, Lease: lease, Size: uint32(len(value)), First: prev.First}
	if !prev.Live() {
		m.Create, m.First = g.head.Revision+1, prev.At == rows.Position{}
	}
	g.add(rows.Entry{Key: key, Value: value, Meta: m}, prev)
}

// Delete adds the deletion of a key that exists.
func (g *group) Delete(key []byte, prev rows.Meta) {
	g.add(rows.Entry{Key: key, Meta: rows.Meta{Create: prev.Create, First: prev.First}}, prev)
}

func (g *group) add(e rows.Entry, prev rows.Meta) {
	e.At, e.Loaded = rows.Position{Rev: g.head.Revision + 1, Step: g.steps}, true
	c := &rows.Change{Entry: e, Unix: g.unix}
	if prev.Live() {
		c.PrevAt, c.PrevSize, c.PrevLease = prev.At, prev.Size, prev.Lease
	}
	g.changes, g.byKey[string(c.Key)] = append(g.changes, c), append(g.byKey[string(c.Key)], c)
	g.steps++
	g.bytes += g.sizeOf(c)
	g.head.Bytes += rows.StoredSize(c.Key, c.Size)
}

// sizeOf bounds what a change adds to a batch: its change, version and current rows, and two attachments.
func (g *group) sizeOf(c *rows.Change) int {
	return changeOverhead + 5*len(g.s.keys.Rows.Prefix) + 6*len(c.Key) + len(c.Value)
}

// savepoint is the state of a group between two requests.
type savepoint struct {
	head    rows.Head
	changes int
	leases  int
	bytes   int
	users   *users.Table
}

func (g *group) savepoint() savepoint {
	return savepoint{g.head, len(g.changes), len(g.leases), g.bytes, g.users}
}

// rollBack undoes the request that is being evaluated.
func (g *group) rollBack(to savepoint) {
	for _, c := range g.changes[to.changes:] {
		key := string(c.Key)
		if g.byKey[key] = g.byKey[key][:len(g.byKey[key])-1]; len(g.byKey[key]) == 0 {
			delete(g.byKey, key)
		}
	}
	g.changes, g.leases = g.changes[:to.changes], g.leases[:to.leases]
	g.head, g.bytes, g.steps, g.users = to.head, to.bytes, 0, to.users
}

// markReplaced marks the changes whose current row a later change of the group overwrites.
func (g *group) markReplaced() {
	for changes := range maps.Values(g.byKey) {
		for _, c := range changes[:len(changes)-1] {
			c.Replaced = true
		}
	}
}

// requireNewRows makes a batch fail if its revision or one of its leases exists already.
func (g *group) requireNewRows(b *rows.Batch) {
	if len(g.changes) > 0 {
		b.RequireNewRevision(&g.s.head)
	}
	for _, u := range g.leases {
		if _, stored := g.s.leases.get(u.id); !stored {
			b.RequireNewLease(u.id)
		}
	}
}

// write adds the rows of the group to a batch or a record.
func (g *group) write(b *rows.Batch) {
	size := 0
	for _, c := range g.changes {
		size += usualOverhead + 3*len(c.Key) + len(c.Value)
	}
	b.Steps = slices.Grow(b.Steps, size)
	g.markReplaced()
	// The engine inserts a row faster if it lies just after the previous one. The changes of one key keep their order.
	sorted := slices.Clone(g.changes)
	slices.SortFunc(sorted, func(a, b *rows.Change) int { return cmp.Or(bytes.Compare(a.Key, b.Key), a.At.Compare(b.At)) })
	for _, c := range sorted {
		b.MakeCurrent(c)
	}
	for _, c := range sorted {
		b.PutVersion(&c.Entry)
	}
	for _, c := range g.changes {
		b.PutChange(c)
	}
	g.writeLeases(b)
	if g.users != nil {
		b.Put(b.Rows.UsersKey(), g.users.Row())
	}
}
