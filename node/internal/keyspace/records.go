package keyspace

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/wire"
)

// The values of rows are sequences of signed varints. A key or a value of etcd follows them, without a length.

// layoutVersion is the first number of the head. It covers the layout of all rows of a keyspace.
const layoutVersion = 1

// position identifies one change. A step counts the changes of one revision from 0.
type position struct {
	rev  int64
	step uint32
}

func (p position) compare(q position) int {
	return cmp.Or(cmp.Compare(p.rev, q.rev), cmp.Compare(p.step, q.step))
}

func (p position) next() position { return position{p.rev, p.step + 1} }

// State says whether a keyspace serves requests.
type State uint8

// The states of a keyspace. The head of a restored or recovered keyspace may still say Active.
const (
	Active State = iota + 1
	// Loading is a keyspace that is being imported.
	Loading
	// Incomplete is a keyspace that has rows, but neither a head nor a catalog row. It is being deleted or restored.
	Incomplete
	// Restored is a keyspace whose rows were copied, for example from a backup. It needs to be activated.
	Restored
	// Recovered is a keyspace that may have lost writes in a recovery of lost quorums. It needs to be activated.
	Recovered
	// Creating is an empty keyspace whose creation has not ended yet. Any later creation completes it.
	Creating
	// Damaged is a keyspace whose head is missing or unreadable, or whose repair has not ended yet.
	Damaged
)

// String returns the lower-case name.
func (s State) String() string {
	if s < Active || s > Damaged {
		return fmt.Sprintf("state(%d)", uint8(s))
	}
	return [...]string{"active", "loading", "incomplete", "restored", "recovered", "creating", "damaged"}[s-1]
}

// head is the row that every group of writes replaces.
type head struct {
	state    State
	birth    uint64 // the version that the birth row had when the keyspace was activated
	recovery uint64 // the last recovery of lost quorums before the keyspace was activated

	revision  int64
	origin    int64    // the revision at which the keyspace was activated; it has no changes
	compacted int64    // reads below it are refused; -1 before the first compaction
	pruned    position // the versions that the changes before it have replaced are deleted
	swept     position // the change rows before it are deleted

	bytes      int64         // of all versions, see storedSize
	quota      int64         // 0: none
	historyAge time.Duration // 0: only clients compact

	sequencer  uint64 // the node
	term       uint64 // rises with each new sequencer
	leaseClock time.Duration

	large largeChange

	rowVersion uint64 // the version of the row itself; not stored
}

// largeChange is the progress of a revision that needs several batches. It is zero if there is none.
type largeChange struct {
	staging bool   // change rows above the revision may exist, and do not count
	decided bool   // all change rows are written, and the change will be completed
	next    uint32 // the deletions before this step are applied
}

// floor returns the oldest revision that the rows still describe completely.
func (h *head) floor() int64 {
	if h.pruned.step > 0 {
		return h.pruned.rev
	}
	return h.pruned.rev - 1
}

// full reports whether the keyspace has reached its quota.
func (h *head) full() bool { return h.quota > 0 && h.bytes >= h.quota }

func (h *head) encode() []byte {
	return appendInts(make([]byte, 0, 96), layoutVersion, int64(h.state), int64(h.birth), int64(h.recovery), h.revision, h.origin,
		h.compacted,
		h.pruned.rev, int64(h.pruned.step), h.swept.rev, int64(h.swept.step), h.bytes, h.quota, int64(h.historyAge),
		int64(h.sequencer), int64(h.term), int64(h.leaseClock), flag(h.large.staging), flag(h.large.decided), int64(h.large.next))
}

func decodeHead(b []byte, rowVersion uint64) (head, error) {
	d := decoder{rest: b}
	if layout := d.int(); layout != layoutVersion && !d.failed {
		return head{}, status.Errorf(codes.FailedPrecondition, "the keyspace has layout %d, but this release reads only layout %d: "+
			"upgrade this node", layout, layoutVersion)
	}
	h := head{
		state: State(d.int()), birth: uint64(d.int()), recovery: uint64(d.int()), revision: d.int(), origin: d.int(),
		compacted: d.int(),
		pruned:    d.position(), swept: d.position(), bytes: d.int(), quota: d.int(), historyAge: time.Duration(d.int()),
		sequencer: uint64(d.int()), term: uint64(d.int()), leaseClock: time.Duration(d.int()),
		large: largeChange{staging: d.flag(), decided: d.flag(), next: uint32(d.int())}, rowVersion: rowVersion,
	}
	return h, d.err("head")
}

// meta describes one version of a key, without the value. It is the content of a current row.
type meta struct {
	at      position
	create  int64 // a deletion keeps the create revision of what it deleted
	version int64 // 0 for a deletion
	lease   int64
	size    uint32 // of the value
	// first says that the key has no versions from before the create revision.
	first bool
}

// live reports whether the key exists. The zero meta is that of a key without a current row.
func (m *meta) live() bool { return m.version > 0 }

func (m *meta) append(b []byte) []byte {
	return appendInts(b, m.at.rev, int64(m.at.step), m.at.rev-m.create, m.version, m.lease, int64(m.size), flag(m.first))
}

func decodeMeta(b []byte) (m meta, rest []byte, err error) {
	d := decoder{rest: b}
	m = d.meta()
	return m, d.rest, d.err("current or version")
}

// entry is one version of a key. An entry that others can see is never modified.
type entry struct {
	key, value []byte
	meta
	loaded bool // the value is present
}

func (e *entry) keyValue() *mvccpb.KeyValue {
	if !e.live() {
		return &mvccpb.KeyValue{Key: e.key, ModRevision: e.at.rev}
	}
	return &mvccpb.KeyValue{Key: e.key, Value: e.value, CreateRevision: e.create, ModRevision: e.at.rev, Version: e.version, Lease: e.lease}
}

// change is a put or a deletion. Without its value, it is the content of a change row.
type change struct {
	entry
	// The version that the change replaced. prevAt is zero if the key did not exist.
	prevAt    position
	prevSize  uint32
	prevLease int64
	unix      int64 // when the change was made, in seconds
	// replaced says that a later change of the same group writes the key's current row.
	replaced bool
}

func (c *change) append(b []byte) []byte { return append(c.appendNumbers(b), c.key...) }

func (c *change) appendNumbers(b []byte) []byte {
	return appendInts(c.meta.append(b), c.prevAt.rev, int64(c.prevAt.step), int64(c.prevSize), c.prevLease, c.unix, flag(c.replaced))
}

func decodeChange(b []byte) (*change, error) {
	d := decoder{rest: b}
	c := d.change()
	c.key, c.loaded = d.rest, !c.live()
	return c, d.err("change")
}

// encodeChanges encodes changes with their values, for another node.
func encodeChanges(changes []*change) []byte {
	size := 0
	for _, c := range changes {
		size += len(c.key) + len(c.value) + 64
	}
	b := make([]byte, 0, size)
	for _, c := range changes {
		b = appendInts(c.appendNumbers(b), int64(len(c.key)))
		b = append(append(b, c.key...), c.value...)
	}
	return b
}

// decodeChanges undoes encodeChanges. The changes share no memory with b or with each other.
func decodeChanges(b []byte) (changes []*change, err error) {
	d := decoder{rest: b}
	for len(d.rest) > 0 && !d.failed {
		c := d.change()
		c.key, c.value, c.loaded = d.bytes(d.int()), d.bytes(int64(c.size)), true
		changes = append(changes, c)
	}
	return changes, d.err("change")
}

const (
	// The bounds of a TTL in seconds, as in etcd. A smaller TTL is raised.
	minLeaseTTL, maxLeaseTTL = 2, 9_000_000_000
	// longLeaseTTL is the TTL in seconds above which a lease is long.
	longLeaseTTL = 300

	// never is the latest time on any clock.
	never = time.Duration(math.MaxInt64)
)

// after returns the time that lies so many seconds after t, without overflow.
func after(t time.Duration, seconds int64) time.Duration {
	return t + min(time.Duration(seconds)*time.Second, never-max(t, 0))
}

// leaseRow is the content of a lease row.
type leaseRow struct {
	ttl  int64         // as granted, in seconds
	ends time.Duration // on the keyspace's lease clock; it counts only for long leases, but 0 means that the lease has expired
}

func (l leaseRow) encode() []byte { return appendInts(nil, l.ttl, int64(l.ends)) }

func decodeLease(b []byte) (leaseRow, error) {
	d := decoder{rest: b}
	l := leaseRow{ttl: d.int(), ends: time.Duration(d.int())}
	return l, d.err("lease")
}

func appendInts(b []byte, numbers ...int64) []byte {
	for _, n := range numbers {
		b = binary.AppendVarint(b, n)
	}
	return b
}

func flag(set bool) int64 {
	if set {
		return 1
	}
	return 0
}

// decoder reads numbers from a row. After a failure it returns zeros.
type decoder struct {
	rest   []byte
	failed bool
}

func (d *decoder) int() int64 {
	n, size := binary.Varint(d.rest)
	if size <= 0 {
		d.rest, d.failed = nil, true
		return 0
	}
	d.rest = d.rest[size:]
	return n
}

func (d *decoder) flag() bool { return d.int() != 0 }

func (d *decoder) position() position { return position{d.int(), uint32(d.int())} }

func (d *decoder) bytes(n int64) []byte {
	if n < 0 || n > int64(len(d.rest)) {
		d.rest, d.failed = nil, true
		return nil
	}
	b := append([]byte(nil), d.rest[:n]...)
	d.rest = d.rest[n:]
	return b
}

func (d *decoder) meta() meta {
	at := d.position()
	m := meta{at: at, create: at.rev - d.int(), version: d.int(), lease: d.int(), size: uint32(d.int()), first: d.flag()}
	d.failed = d.failed || m.size > MaxValueBytes
	return m
}

func (d *decoder) change() *change {
	return &change{
		entry: entry{meta: d.meta()}, prevAt: d.position(), prevSize: uint32(d.int()), prevLease: d.int(), unix: d.int(), replaced: d.flag(),
	}
}

func (d *decoder) err(row string) error {
	if d.failed {
		return damaged("a %s row cannot be decoded", row)
	}
	return nil
}

// damaged returns the error for rows that the package cannot have written.
func damaged(format string, args ...any) error {
	return status.Errorf(codes.DataLoss, "the keyspace is damaged: %s; run `shardctl keyspace check`, and restore the keyspace from "+
		"a backup if it confirms the damage", fmt.Sprintf(format, args...))
}

// setVersion takes the meta and the first chunk of the value from a version row.
func (e *entry) setVersion(row []byte) (err error) {
	e.meta, e.value, err = decodeMeta(row)
	e.loaded = err == nil
	return err
}

// isDamage reports whether an error says that rows are damaged.
func isDamage(err error) bool { return status.Code(err) == codes.DataLoss }

// cursor returns the position of the next change that the sweep has to look at. ok is false if the sweep is complete.
func (h *head) cursor() (at position, ok bool) {
	if h.swept.rev < h.compacted {
		return h.swept, true
	}
	return h.pruned, h.pruned.rev <= h.compacted
}

// errVersionMissing means that a version row is absent. Unless the sweep has deleted it, the keyspace is damaged.
var errVersionMissing = damaged("a version row is missing")

// revisionGap is how far an activation raises the revision at least if the clock is behind the revision.
const revisionGap = 1_000_000_000

// nextOrigin returns the revision of an activation, which is the clock in microseconds. No keyspace makes a million revisions a
// second, so that is above every revision of every earlier activation, whichever backup the head comes from. If the keyspace was
// ahead of the clock at its last activation, it keeps that lead.
func (h *head) nextOrigin(now time.Time) int64 {
	next := now.UnixMicro()
	if h.birth != 0 { // the version of the birth row tells when the keyspace was at its origin
		next = max(next, h.origin+now.Sub(wire.TimeOf(h.birth)).Microseconds())
	}
	if next > h.revision {
		return next
	}
	// The clock is behind. Whole gaps are added to it, so that two activations of one head still differ.
	return next + ((h.revision-next)/revisionGap+2)*revisionGap
}
