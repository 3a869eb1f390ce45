package rows

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/wire"
)

// The values of rows are sequences of signed varints. A key or a value of etcd follows them, without a length.

// The first number of the head is the version of the layout of all rows of a keyspace.
const (
	layoutVersion = 1
	// layoutWithRequestLimits adds RequestLimits to the end of the head. A head with the default limits keeps the first layout.
	layoutWithRequestLimits = 2
	// layoutWithUsers adds Users after those. Only a keyspace that has had a user or a role has it.
	layoutWithUsers = 3
	// layoutWithLog adds LogEnd.
	layoutWithLog = 4
)

// Position identifies one change. A step counts the changes of one revision from 0.
type Position struct {
	Rev  int64
	Step uint32
}

func (p Position) Compare(q Position) int {
	return cmp.Or(cmp.Compare(p.Rev, q.Rev), cmp.Compare(p.Step, q.Step))
}

func (p Position) Next() Position { return Position{p.Rev, p.Step + 1} }

// State says whether a keyspace serves requests.
type State uint8

// The states of a keyspace. The head of a restored or recovered keyspace may still say Active.
const (
	Active State = iota + 1
	// Loading is a keyspace that is being imported.
	Loading
	// Incomplete is a keyspace that is being deleted or restored. Its head says so, or it has neither a head nor a catalog row.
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

// RequestLimits bounds one request to a keyspace. The zero value has the defaults, and equal limits compare as equal.
type RequestLimits struct{ txnOps, bytes int64 }

// NewRequestLimits returns limits that have passed base.CheckKeyspaceRequestLimits.
func NewRequestLimits(txnOps, bytes int64) RequestLimits {
	if txnOps == base.KeyspaceDefaultTxnOps {
		txnOps = 0
	}
	if bytes == base.KeyspaceDefaultRequestBytes {
		bytes = 0
	}
	return RequestLimits{txnOps, bytes}
}

// TxnOps bounds the comparisons of a transaction, and the operations of each branch. A nested transaction gets what the one around
// it leaves.
func (l RequestLimits) TxnOps() int64 { return cmp.Or(l.txnOps, base.KeyspaceDefaultTxnOps) }

// RequestBytes bounds a request that writes.
func (l RequestLimits) RequestBytes() int64 { return cmp.Or(l.bytes, base.KeyspaceDefaultRequestBytes) }

// AreDefault reports whether both limits are the defaults.
func (l RequestLimits) AreDefault() bool { return l == RequestLimits{} }

// Users is what the head says about the row of the users. It is zero if the keyspace has never had a user or a role.
type Users struct {
	Version uint64 // rises by one with each change of the row
	Exist   bool   // the row has at least one user
	Enabled bool   // authentication is enabled
}

// Head is the row that every group of writes replaces.
type Head struct {
	State    State
	Birth    uint64 // the version that the birth row had when the keyspace was activated
	Recovery uint64 // the last recovery of lost quorums before the keyspace was activated

	Revision  int64
	Origin    int64    // the revision at which the keyspace was activated; it has no changes
	Compacted int64    // reads below it are refused; -1 before the first compaction
	Pruned    Position // the versions that the changes before it have replaced are deleted
	Purged    Position // the change rows before it are deleted

	Bytes      int64         // of all versions, see StoredSize
	Quota      int64         // 0: none
	HistoryAge time.Duration // 0: no compaction by age
	Requests   RequestLimits
	Users      Users

	Sequencer  uint64 // the node
	Term       uint64 // rises with each new sequencer
	LeaseClock time.Duration

	Large LargeChange
	// LogEnd is the offset at which the log ends. It is 0 if the keyspace has no log, and writes its rows together with the head.
	LogEnd int64

	RowVersion uint64 // the version of the row itself; not stored
}

// LargeChange is the progress of a revision that needs several batches. It is zero if there is none.
type LargeChange struct {
	Staging bool   // change rows above the revision may exist, and do not count
	Decided bool   // all change rows are written, and the change will be completed
	Next    uint32 // the deletions before this step are applied
}

// Oldest returns the oldest revision that the rows still describe completely.
func (h *Head) Oldest() int64 {
	if h.Pruned.Step > 0 {
		return h.Pruned.Rev
	}
	return h.Pruned.Rev - 1
}

// Full reports whether the keyspace has reached its quota.
func (h *Head) Full() bool { return h.Quota > 0 && h.Bytes >= h.Quota }

func (h *Head) encode() []byte {
	layout := int64(layoutVersion)
	switch {
	case h.LogEnd != 0:
		layout = layoutWithLog
	case h.Users.Version != 0:
		layout = layoutWithUsers
	case !h.Requests.AreDefault():
		layout = layoutWithRequestLimits
	}
	b := appendInts(make([]byte, 0, 96), layout, int64(h.State), int64(h.Birth), int64(h.Recovery), h.Revision, h.Origin,
		h.Compacted,
		h.Pruned.Rev, int64(h.Pruned.Step), h.Purged.Rev, int64(h.Purged.Step), h.Bytes, h.Quota, int64(h.HistoryAge),
		int64(h.Sequencer), int64(h.Term), int64(h.LeaseClock), Flag(h.Large.Staging), Flag(h.Large.Decided), int64(h.Large.Next))
	if layout >= layoutWithRequestLimits {
		b = appendInts(b, h.Requests.txnOps, h.Requests.bytes)
	}
	if layout >= layoutWithUsers {
		b = appendInts(b, int64(h.Users.Version), Flag(h.Users.Exist), Flag(h.Users.Enabled))
	}
	if layout >= layoutWithLog {
		b = appendInts(b, h.LogEnd)
	}
	return b
}

// DecodeHead decodes the value of a head row that has this version.
func DecodeHead(b []byte, rowVersion uint64) (Head, error) {
	d := decode(b)
	layout := d.Varint()
	if (layout < layoutVersion || layout > layoutWithLog) && d.Err == nil {
		return Head{}, status.Errorf(codes.FailedPrecondition, "the keyspace has layout %d, but this release reads only layouts up to %d: "+
			"upgrade this node", layout, layoutWithLog)
	}
	h := Head{
		State: State(d.Varint()), Birth: uint64(d.Varint()), Recovery: uint64(d.Varint()), Revision: d.Varint(), Origin: d.Varint(),
		Compacted: d.Varint(),
		Pruned:    d.position(), Purged: d.position(), Bytes: d.Varint(), Quota: d.Varint(), HistoryAge: time.Duration(d.Varint()),
		Sequencer: uint64(d.Varint()), Term: uint64(d.Varint()), LeaseClock: time.Duration(d.Varint()),
		Large: LargeChange{Staging: d.flag(), Decided: d.flag(), Next: uint32(d.Varint())}, RowVersion: rowVersion,
	}
	if layout >= layoutWithRequestLimits {
		txnOps, bytes := d.Varint(), d.Varint()
		if base.CheckKeyspaceRequestLimits(txnOps, bytes) != nil {
			d.Fail("has limits that are out of range")
		}
		h.Requests = NewRequestLimits(txnOps, bytes)
	}
	if layout >= layoutWithUsers {
		h.Users = Users{Version: uint64(d.Varint()), Exist: d.flag(), Enabled: d.flag()}
		none := layout > layoutWithUsers && h.Users == Users{}
		if int64(h.Users.Version) <= 0 && !none {
			d.Fail("names no version of the users")
		}
	}
	if layout >= layoutWithLog {
		h.LogEnd = d.Varint()
		if h.LogEnd <= 0 {
			d.Fail("names no end of the log")
		}
	}
	return h, d.err("head")
}

// Meta describes one version of a key, without the value. It is the content of a current row.
type Meta struct {
	At      Position
	Create  int64 // a deletion keeps the create revision of what it deleted
	Version int64 // 0 for a deletion
	Lease   int64
	Size    uint32 // of the value
	// First says that the key has no versions from before the create revision.
	First bool
}

// Live reports whether the key exists. The zero meta is that of a key without a current row.
func (m *Meta) Live() bool { return m.Version > 0 }

func (m *Meta) Append(b []byte) []byte {
	return appendInts(b, m.At.Rev, int64(m.At.Step), m.At.Rev-m.Create, m.Version, m.Lease, int64(m.Size), Flag(m.First))
}

// DecodeMeta decodes a current row or a version row. For a version row, rest is the first chunk of the value.
func DecodeMeta(b []byte) (m Meta, rest []byte, err error) {
	d := decode(b)
	m = d.meta()
	return m, d.Rest, d.err("current or version")
}

// Entry is one version of a key. An entry that others can see is never modified.
type Entry struct {
	Key, Value []byte
	Meta
	Loaded bool // the value is present
}

func (e *Entry) KeyValue() *etcdpb.KeyValue {
	if !e.Live() {
		return &etcdpb.KeyValue{Key: e.Key, ModRevision: e.At.Rev}
	}
	return &etcdpb.KeyValue{Key: e.Key, Value: e.Value, CreateRevision: e.Create, ModRevision: e.At.Rev, Version: e.Version, Lease: e.Lease}
}

// Change is a put or a deletion. Without its value, it is the content of a change row.
type Change struct {
	Entry
	// The version that the change replaced. prevAt is zero if the key did not exist.
	PrevAt    Position
	PrevSize  uint32
	PrevLease int64
	Unix      int64 // when the change was made, in seconds on a clock.Timeline
	// Replaced says that a later change of the same group writes the key's current row.
	Replaced bool
}

func (c *Change) append(b []byte) []byte { return append(c.appendNumbers(b), c.Key...) }

func (c *Change) appendNumbers(b []byte) []byte {
	return appendInts(c.Meta.Append(b), c.PrevAt.Rev, int64(c.PrevAt.Step), int64(c.PrevSize), c.PrevLease, c.Unix, Flag(c.Replaced))
}

// DecodeChange decodes a change row. The key shares memory with b.
func DecodeChange(b []byte) (*Change, error) {
	d := decode(b)
	c := d.change()
	c.Key, c.Loaded = d.Rest, !c.Live()
	return c, d.err("change")
}

// EncodeChanges encodes changes with their values, for another node.
func EncodeChanges(changes []*Change) []byte {
	size := 0
	for _, c := range changes {
		size += len(c.Key) + len(c.Value) + 64
	}
	b := make([]byte, 0, size)
	for _, c := range changes {
		b = appendInts(c.appendNumbers(b), int64(len(c.Key)))
		b = append(append(b, c.Key...), c.Value...)
	}
	return b
}

// DecodeChanges undoes EncodeChanges. The changes share no memory with b or with each other.
func DecodeChanges(b []byte) (changes []*Change, err error) {
	d := decode(b)
	for len(d.Rest) > 0 && d.Err == nil {
		c := d.change()
		c.Key, c.Value, c.Loaded = d.bytes(d.Varint()), d.bytes(int64(c.Size)), true
		changes = append(changes, c)
	}
	return changes, d.err("change")
}

const (
	// The bounds of a TTL in seconds, as in etcd. A smaller TTL is raised.
	MinLeaseTTL, MaxLeaseTTL = 2, 9_000_000_000
	// LongLeaseTTL is the TTL in seconds above which a lease is long.
	LongLeaseTTL = 300

	// Never is the latest time on any clock.
	Never = time.Duration(math.MaxInt64)
)

// After returns the time that lies so many seconds after t, without overflow.
func After(t time.Duration, seconds int64) time.Duration {
	return t + min(time.Duration(seconds)*time.Second, Never-max(t, 0))
}

// LeaseRow is the content of a lease row.
type LeaseRow struct {
	TTL  int64         // as granted, in seconds
	Ends time.Duration // on the keyspace's lease clock; it counts only for long leases, but 0 means that the lease has expired
	// Owner is whose share of the leases this one uses, or 0. It is stored only if it is set.
	Owner uint32
}

// LeaseOwner returns LeaseRow.Owner for a name, which is 0 for "". A checksum keeps a lease small however long the name is.
func LeaseOwner(name string) uint32 { return crc32.ChecksumIEEE([]byte(name)) }

func (l LeaseRow) Encode() []byte {
	b := appendInts(nil, l.TTL, int64(l.Ends))
	if l.Owner != 0 {
		b = appendInts(b, int64(l.Owner))
	}
	return b
}

// DecodeLease decodes a lease row.
func DecodeLease(b []byte) (LeaseRow, error) {
	d := decode(b)
	l := LeaseRow{TTL: d.Varint(), Ends: time.Duration(d.Varint())}
	if len(d.Rest) > 0 {
		l.Owner = uint32(d.Varint())
	}
	return l, d.err("lease")
}

func appendInts(b []byte, numbers ...int64) []byte {
	for _, n := range numbers {
		b = binary.AppendVarint(b, n)
	}
	return b
}

// Flag returns 1 for true and 0 for false.
func Flag(set bool) int64 {
	if set {
		return 1
	}
	return 0
}

// decoder reads the fields of a row.
type decoder struct{ wire.Reader }

func decode(row []byte) decoder { return decoder{wire.Reader{Rest: row}} }

func (d *decoder) flag() bool { return d.Varint() != 0 }

func (d *decoder) position() Position { return Position{d.Varint(), uint32(d.Varint())} }

func (d *decoder) bytes(n int64) []byte { return append([]byte(nil), d.Take(int(n))...) }

func (d *decoder) meta() Meta {
	at := d.position()
	m := Meta{At: at, Create: at.Rev - d.Varint(), Version: d.Varint(), Lease: d.Varint(), Size: uint32(d.Varint()), First: d.flag()}
	if m.Size > MaxValueBytes {
		d.Fail("has a value that is too large")
	}
	return m
}

func (d *decoder) change() *Change {
	return &Change{
		Entry: Entry{Meta: d.meta()}, PrevAt: d.position(), PrevSize: uint32(d.Varint()), PrevLease: d.Varint(),
		Unix: d.Varint(), Replaced: d.flag(),
	}
}

func (d *decoder) err(row string) error {
	if d.Err != nil {
		return Damage("a %s row cannot be decoded", row)
	}
	return nil
}

// Damage returns the error for rows that the package cannot have written.
func Damage(format string, args ...any) error {
	return status.Errorf(codes.DataLoss, "the keyspace is damaged: %s; run `shardctl keyspace check`, and restore the keyspace from "+
		"a backup if it confirms the damage", fmt.Sprintf(format, args...))
}

// SetVersion takes the meta and the first chunk of the value from a version row.
func (e *Entry) SetVersion(row []byte) (err error) {
	e.Meta, e.Value, err = DecodeMeta(row)
	e.Loaded = err == nil
	return err
}

// IsDamage reports whether an error says that rows are damaged.
func IsDamage(err error) bool { return status.Code(err) == codes.DataLoss }

// Cursor returns the position of the next change that the purge has to look at. ok is false if the purge is complete.
func (h *Head) Cursor() (at Position, ok bool) {
	if h.Purged.Rev < h.Compacted {
		return h.Purged, true
	}
	return h.Pruned, h.Pruned.Rev <= h.Compacted
}

// ErrVersionMissing means that a version row is absent. Unless the purge has deleted it, the keyspace is damaged.
var ErrVersionMissing = Damage("a version row is missing")
