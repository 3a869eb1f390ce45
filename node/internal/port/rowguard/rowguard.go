// Package rowguard keeps clients away from the rows in which keyspaces are stored (rule K8 in keyspace/RULES.md). Every read and
// write of a client that has keys below base.KeyspaceRoot passes it, whichever protocol it came by. The operations of nodes do not.
//
//   - A range that merely contains the rows of keyspaces skips them.
//   - A key among those rows, or a range that names one keyspace, reaches them on purpose. Only admins may do that, and it is audited.
//   - Only admins may store other keys below the prefix of an existing keyspace, because those would not count against its quota.
//   - Without an access document everybody is an admin, except for the keyspaces that have authentication enabled.
//   - All other keys below base.KeyspaceRoot are ordinary keys.
//
// The row guard stores nothing, and never reads or writes for a client. It changes operations before they run, and results afterwards.
//
//	fence.go      which rows belong to keyspaces, and who may reach them
//	writes.go     operations on single keys, range deletions, batches and claims
//	reads.go      scans, read snapshots, watches and feeds
//	passwords.go  keyspaces with authentication, in a cluster without an access document
package rowguard

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// maxKnown bounds the keyspaces that a Guard remembers.
const maxKnown = 1 << 14

// Guard knows which rows belong to keyspaces. It is safe for concurrent use.
type Guard struct {
	member func() (*router.Router, *catalog.Catalog)

	mu struct {
		sync.Mutex
		// known has the prefixes of the rows of keyspaces. They contain a random id, so they never become a user's own.
		known map[string]struct{}
	}
}

// New returns a Row guard. member returns nil until the node has joined a cluster.
func New(member func() (*router.Router, *catalog.Catalog)) *Guard {
	f := &Guard{member: member}
	f.mu.known = make(map[string]struct{})
	return f
}

// region is the rows of one keyspace, or of the catalog. The zero region has no rows.
type region struct {
	wire.Span
	name string
}

func (r region) exists() bool { return r.Start != nil }

// catalogName stands where the prefix of a keyspace has its name.
const catalogName = "-"

// idLength is the length of a keyspace's id in its prefix, with the slash that follows.
const idLength = 9

// nameOf returns the keyspace name in a routing key for which base.KeyspaceOf is not nil.
func nameOf(key []byte) string {
	prefix := base.KeyspaceOf(key)
	return string(prefix[1+len(base.KeyspaceRoot) : len(prefix)-1])
}

// candidate returns the region that a routing key would lie in if it belonged to a keyspace. It goes by the form of the key alone.
func candidate(key []byte) region {
	prefix := base.KeyspaceOf(key)
	if prefix == nil || !base.IsKeyspaceRow(key[1:]) {
		return region{}
	}
	name := nameOf(key)
	if name != catalogName {
		prefix = key[:len(prefix)+idLength]
	}
	if len(key) == len(prefix) || name != catalogName && base.CheckKeyspaceName(name) != nil {
		return region{}
	}
	return region{wire.Span{Start: bytes.Clone(prefix), End: base.PrefixEnd(prefix)}, name}
}

// isKeyspace reports whether a candidate region holds a keyspace. A user's own keys can have the same form, such as
// _etcd/backup/20261227/config, but then the catalog does not name their prefix, and they lack the contents of such rows.
func (f *Guard) isKeyspace(ctx context.Context, c region) (bool, error) {
	f.mu.Lock()
	_, known := f.mu.known[string(c.Start)]
	f.mu.Unlock()
	if known || c.name == catalogName {
		return true, nil
	}
	found, err := f.lookUp(ctx, c)
	if err != nil || !found {
		return false, err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.mu.known) >= maxKnown {
		clear(f.mu.known)
	}
	f.mu.known[string(c.Start)] = struct{}{}
	return true, nil
}

// lookUp is isKeyspace without the cache. It first asks the nearest replica for the head, so that stale reads need no leader.
func (f *Guard) lookUp(ctx context.Context, c region) (bool, error) {
	r, keyspaces := f.member()
	tables := rows.Tables{Router: r, Prefix: c.Start}
	head, err := tables.Get(ctx, rows.AnyAge, tables.HeadKey())
	if err != nil || catalog.Recognize(tables.HeadKey()[len(c.Start):], head[0].Value) {
		return err == nil, err
	}
	row, listed, err := keyspaces.ReadRow(ctx, c.name)
	if err != nil || listed && bytes.Equal(rows.New(r, row.Name, row.Id).Prefix, c.Start) {
		return err == nil, err
	}
	return keyspaces.Recognizes(ctx, tables)
}

// Caller is a client of the node.
type Caller interface {
	// IsAdmin reports whether the client may reach the rows of keyspaces now.
	IsAdmin() bool
	// IsAnyone reports whether the client is an admin only because the cluster has no access document.
	IsAnyone() bool
	// Record writes an attempt to reach the rows of a keyspace to the audit log.
	Record(Access)
}

// Access is an attempt to reach the rows of a keyspace on purpose.
type Access struct {
	Call     string // the name of the RPC that does the same
	Write    bool
	Keyspace string    // "-" for the catalog
	Keys     wire.Span // routing keys
	Denial   error     // nil if it is allowed
}

// Gate is the row guard as one client meets it. It is safe for concurrent use if its Caller is.
type Gate struct {
	guard *Guard
	who   Caller
}

// For returns the gate of a client.
func (f *Guard) For(who Caller) Gate { return Gate{f, who} }

// deniedError says that a client who is no admin has named the rows of a keyspace.
type deniedError struct{ keyspace string }

func (e deniedError) Error() string {
	if e.keyspace == catalogName {
		return "the keys below " + base.KeyspaceRoot + catalogName + "/ are the catalog of keyspaces, which only admins may read or write: " +
			"use other keys"
	}
	return fmt.Sprintf("the keys below %s are the storage of keyspace %s, which only admins may read or write at this port: use etcd's API "+
		"at the node's etcd port, or use other keys", base.KeyspacePrefix(e.keyspace), e.keyspace)
}

// isDenial reports whether the row guard has refused the caller, and has not merely failed.
func isDenial(err error) bool {
	return errors.As(err, new(deniedError)) || errors.As(err, new(passwordError))
}

// refusal returns the response to an operation that the row guard has stopped. The operation has had no effect.
func refusal(err error) wire.Response {
	if isDenial(err) {
		return wire.Response{Code: wire.Invalid, Flags: wire.FlagDenied, Payload: []byte(err.Error())}
	}
	if errors.Is(err, errAnchorKey) {
		return wire.Response{Code: wire.Invalid, Payload: []byte(err.Error())}
	}
	return wire.Response{Code: wire.TimedOut, Payload: []byte(lookUpFailed(err))}
}

func lookUpFailed(err error) string {
	return "cannot tell which keys below " + base.KeyspaceRoot + " belong to keyspaces; see `shardctl health`: " + err.Error()
}

// passage is one request at a gate. It is not safe for concurrent use.
type passage struct {
	Gate
	call string
	// byForm takes all keys with the form of a keyspace's rows for such rows.
	byForm bool

	last     region // the last candidate, because consecutive keys mostly have the same one
	lastOwn  bool   // it holds no keyspace
	recorded map[string]bool
	// withoutPasswords is the last keyspace that was found not to have authentication enabled.
	withoutPasswords string
}

// regionOf returns the keyspace that a routing key belongs to, or the zero region.
func (p *passage) regionOf(ctx context.Context, key []byte) (region, error) {
	if !p.last.Contains(key) || len(key) == len(p.last.Start) {
		c := candidate(key)
		if !c.exists() {
			return c, nil
		}
		if p.byForm {
			p.last = c
			return c, nil
		}
		found, err := p.guard.isKeyspace(ctx, c)
		if err != nil {
			return region{}, err
		}
		p.last, p.lastOwn = c, !found
	}
	if p.lastOwn {
		return region{}, nil
	}
	return p.last, nil
}

// reach decides an access on purpose. It records every denial, and the first read and the first write of each keyspace.
func (p *passage) reach(ctx context.Context, keyspace string, write bool, keys wire.Span) error {
	access := Access{Call: p.call, Write: write, Keyspace: keyspace, Keys: keys}
	var err error
	switch {
	case !p.who.IsAdmin():
		err = deniedError{keyspace}
	case p.who.IsAnyone():
		err = p.checkPasswords(ctx, access)
	}
	if isDenial(err) {
		access.Denial = err
		p.who.Record(access)
	}
	if err != nil {
		return err
	}
	if what := fmt.Sprint(keyspace, " ", write); !p.recorded[what] {
		if p.recorded == nil {
			p.recorded = make(map[string]bool)
		}
		p.recorded[what] = true
		p.who.Record(access)
	}
	return nil
}

// layout says what lies below base.KeyspaceRoot within a span.
type layout struct {
	keyspaces []region    // in key order; the first and the last may extend beyond the span
	own       []wire.Span // from the first to the last of each run of own keys between keyspaces
}

// firstSurveyRows is the size of a page after a keyspace. The next rows are probably those of another keyspace, which are skipped.
const firstSurveyRows = 16

// survey finds the layout of a span. It reads one page for each keyspace, and all of the user's own keys.
func (p *passage) survey(ctx context.Context, span wire.Span, mode router.ReadMode) (l layout, _ error) {
	root := wire.KeyspaceRoot()
	left, ok := span.Within(root.Start, root.End)
	if !ok {
		return l, nil
	}
	inRun := false
	skip := func(r region) {
		l.keyspaces, left.Start, inRun = append(l.keyspaces, r), r.End, false
	}
	// A keyspace that a bound cuts may have no rows within the span now, and still get some before the operation runs.
	first, err := p.regionOf(ctx, wire.SpanOf(left.Start).End)
	if err != nil {
		return l, err
	}
	if first.exists() {
		skip(first)
	}
	r, _ := p.guard.member()
	for limit := firstSurveyRows; bytes.Compare(left.Start, left.End) < 0; {
		n := 0
		for row, err := range r.Scan(ctx, left.Start, left.End, router.ScanOptions{KeysOnly: true, Limit: limit, ReadMode: mode}) {
			var in region
			if err == nil {
				in, err = p.regionOf(ctx, row.Key)
			}
			if err != nil {
				return l, err
			}
			if in.exists() {
				skip(in)
				n, limit = -1, firstSurveyRows
				break
			}
			if !inRun {
				l.own, inRun = append(l.own, wire.Span{Start: bytes.Clone(row.Key)}), true
			}
			n, left.Start = n+1, wire.ShortBound(wire.SpanOf(row.Key).End)
			l.own[len(l.own)-1].End = left.Start
		}
		if n == limit {
			limit *= 2
		} else if n >= 0 {
			break
		}
	}
	if bytes.Compare(left.Start, left.End) >= 0 {
		return l, nil
	}
	last, err := p.regionOf(ctx, left.End)
	if last.exists() {
		skip(last)
	}
	return l, err
}

// around returns the parts of a span that lie in none of the regions, which are in key order.
func around(span wire.Span, regions []region) (parts []wire.Span) {
	for _, r := range regions {
		if before, ok := span.Within(span.Start, r.Start); ok {
			parts = append(parts, before)
		}
		span.Start = r.End
	}
	if bytes.Compare(span.Start, span.End) < 0 {
		parts = append(parts, span)
	}
	return parts
}
