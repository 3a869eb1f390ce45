package placement

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/wire"
)

// Part is a part of the placement driver that people can pause. The numbers are bits of the format.
type Part uint16

// Parts.
const (
	PartAll      Part = 1 << 0
	PartSplit    Part = 1 << 1
	PartMerge    Part = 1 << 2
	PartReplicas Part = 1 << 3
	PartLeaders  Part = 1 << 4
	PartHot      Part = 1 << 5
	PartRepair   Part = 1 << 6

	allParts = PartAll | PartSplit | PartMerge | PartReplicas | PartLeaders | PartHot | PartRepair
)

var partNames = []string{"all", "split", "merge", "replicas", "leaders", "hot", "repair"}

// ParsePart returns the part with this name in the API. The error wraps ErrInvalid and lists the names.
func ParsePart(s string) (Part, error) {
	i := slices.Index(partNames, s)
	if i < 0 {
		return 0, fmt.Errorf("unknown placement driver part %.32q; use one of %q: %w", s, partNames, ErrInvalid)
	}
	return 1 << i, nil
}

// Names returns the parts of the set in the words of the API.
func (p Part) Names() (out []string) {
	for i, name := range partNames {
		if p&(1<<i) != 0 {
			out = append(out, name)
		}
	}
	return out
}

// Balance holds the settings of the placement driver that people have made for the whole cluster. If a limit is 0, the
// setting of the node that drives is used.
type Balance struct {
	Paused Part
	BalanceLimits
}

// BalanceLimits limit what the driver does, and say when it does it.
type BalanceLimits struct {
	// Operators is the number of operators that run at the same time. NodeSnapshots and NodeTransfers are the numbers in
	// which one node takes part.
	Operators, NodeSnapshots, NodeTransfers uint32
	// DownAfter is how long a node may be silent before its replicas are replaced.
	DownAfter time.Duration
	// SplitBytes is the size above which a shard is split. MergeBytes is the size below which a shard with little load
	// is merged with a neighbour.
	SplitBytes, MergeBytes uint64
	// MergeAge is how long a shard is not merged after a split or merge.
	MergeAge time.Duration
	// SplitRequests is the number of requests per second above which a shard is split. The record holds thousandths.
	SplitRequests float64
}

// Or returns l, with the limits of o where l has none.
func (l BalanceLimits) Or(o BalanceLimits) BalanceLimits {
	return BalanceLimits{
		Operators:     cmp.Or(l.Operators, o.Operators),
		NodeSnapshots: cmp.Or(l.NodeSnapshots, o.NodeSnapshots),
		NodeTransfers: cmp.Or(l.NodeTransfers, o.NodeTransfers),
		DownAfter:     cmp.Or(l.DownAfter, o.DownAfter),
		SplitBytes:    cmp.Or(l.SplitBytes, o.SplitBytes),
		MergeBytes:    cmp.Or(l.MergeBytes, o.MergeBytes),
		MergeAge:      cmp.Or(l.MergeAge, o.MergeAge),
		SplitRequests: cmp.Or(l.SplitRequests, o.SplitRequests),
	}
}

// appendTo encodes:
//
//	u8 version | u16 paused | u32 operators | u32 node snapshots | u32 node transfers | u64 down after ms
//	u64 split bytes | u64 merge bytes | u64 merge age ms | u64 split requests x 1000
func (b *Balance) appendTo(buf []byte) []byte {
	u32, u64 := binary.BigEndian.AppendUint32, binary.BigEndian.AppendUint64
	buf = binary.BigEndian.AppendUint16(append(buf, recordVersion), uint16(b.Paused))
	buf = u32(u32(u32(buf, b.Operators), b.NodeSnapshots), b.NodeTransfers)
	buf = u64(u64(buf, uint64(b.DownAfter.Milliseconds())), b.SplitBytes)
	buf = u64(u64(buf, b.MergeBytes), uint64(b.MergeAge.Milliseconds()))
	return u64(buf, uint64(b.SplitRequests*1000))
}

// decodeBalance is the reverse of appendTo; errors wrap base.ErrCorrupt.
func decodeBalance(buf []byte) (Balance, error) {
	r := newReader("balance record", buf)
	b := Balance{Paused: Part(r.u16())}
	b.Operators, b.NodeSnapshots, b.NodeTransfers = uint32(r.u32()), uint32(r.u32()), uint32(r.u32())
	b.DownAfter, b.SplitBytes = r.millis(), r.u64()
	b.MergeBytes, b.MergeAge = r.u64(), r.millis()
	b.SplitRequests = float64(r.u64()) / 1000
	if err := r.end(); err != nil {
		return Balance{}, err
	}
	if b.Paused&^allParts != 0 {
		return Balance{}, fmt.Errorf("balance record: unknown parts %#x: %w", uint16(b.Paused), base.ErrNewer)
	}
	return b, nil
}

// maxMillis bounds durations in records: a hundred years.
const maxMillis = 100 * 365 * 24 * 3600 * 1000

func (r *reader) millis() time.Duration {
	ms := r.u64()
	if r.Err == nil && ms > maxMillis {
		r.Err = fmt.Errorf("%s: the duration of %d ms is out of range: %w", r.What, ms, base.ErrCorrupt)
	}
	return time.Duration(ms) * time.Millisecond
}

// Validate checks what people may set; the error wraps ErrInvalid.
func (b *Balance) Validate() error {
	bad := func(format string, args ...any) error {
		return fmt.Errorf(format+": %w", append(args, ErrInvalid)...)
	}
	switch {
	case b.DownAfter < 0 || b.DownAfter.Milliseconds() > maxMillis || b.DownAfter > 0 && b.DownAfter < AliveFor:
		return bad("the down-after time %s is out of range; it must be at least %s, because nodes report once a second",
			b.DownAfter, AliveFor)
	case b.MergeAge < 0 || b.MergeAge.Milliseconds() > maxMillis:
		return bad("the merge age %s is out of range", b.MergeAge)
	case b.SplitBytes != 0 && b.SplitBytes < minSplitBytes:
		return bad("the split size is %d bytes, but must be at least %d", b.SplitBytes, minSplitBytes)
	case b.SplitBytes != 0 && b.MergeBytes > b.SplitBytes/4:
		return bad("the merge size of %d bytes must be at most a quarter of the split size of %d bytes", b.MergeBytes, b.SplitBytes)
	case !(b.SplitRequests >= 0 && b.SplitRequests <= 1e12):
		return bad("the split threshold of %g requests per second is out of range", b.SplitRequests)
	}
	return nil
}

// minSplitBytes prevents that a typing error splits the cluster into tiny shards.
const minSplitBytes = 64 << 10

// Balance returns what people have set of the driver.
func (d *Directory) Balance(ctx context.Context) (Balance, error) {
	b, _, err := getRecord(ctx, d.kv, balanceKey(), decodeBalance)
	return b, err
}

// UpdateBalance changes the settings of the driver and returns the new ones.
func (d *Directory) UpdateBalance(ctx context.Context, change func(*Balance) error) (Balance, error) {
	var out Balance
	err := d.retry(ctx, "change the placement driver's settings", func() ([]wire.Sub, error) {
		b, ver, err := getRecord(ctx, d.kv, balanceKey(), decodeBalance)
		if err != nil {
			return nil, err
		}
		out = b
		if err := change(&out); err != nil {
			return nil, err
		}
		if err := out.Validate(); err != nil || out == b {
			return nil, err
		}
		return replace(balanceKey(), ver, out.appendTo(nil)), nil
	})
	return out, err
}

// MaxRules bounds the text of the placement rules, in bytes.
const MaxRules = 256 << 10

// Rules are the placement rules as people wrote them. Package rules knows what they mean.
type Rules struct {
	// Revision rises with each change. 0 means that nobody has set rules, and that the built-in ones are used.
	Revision uint64
	YAML     string
}

// appendTo encodes: u8 version | u64 revision | u32 length | yaml.
func (r *Rules) appendTo(buf []byte) []byte {
	buf = binary.BigEndian.AppendUint64(append(buf, recordVersion), r.Revision)
	return append(binary.BigEndian.AppendUint32(buf, uint32(len(r.YAML))), r.YAML...)
}

// decodeRules is the reverse of appendTo; errors wrap base.ErrCorrupt.
func decodeRules(b []byte) (Rules, error) {
	r := newReader("rules record", b)
	out := Rules{Revision: r.u64(), YAML: string(r.Take(r.u32()))}
	if err := r.end(); err != nil {
		return Rules{}, err
	}
	if out.Revision == 0 || len(out.YAML) > MaxRules {
		return Rules{}, fmt.Errorf("rules record has the invalid revision %d or size of %d bytes: %w",
			out.Revision, len(out.YAML), base.ErrCorrupt)
	}
	return out, nil
}

// Rules returns the placement rules; revision 0 if none were set.
func (d *Directory) Rules(ctx context.Context) (Rules, error) {
	r, _, err := readRecord(ctx, d.kv, "rules", rulesKey(), decodeRules)
	return r, err
}

// SpreadsByRegion reports whether the built-in rule spreads by region. It does not in a cluster that release 0.4 or an earlier one has
// created.
func (d *Directory) SpreadsByRegion(ctx context.Context) (bool, error) {
	for _, key := range [][]byte{BootstrapKey(), tagKey(tagByRegion)} { // the second record replaces the first
		_, ver, err := d.kv.Get(ctx, key)
		if err != nil {
			return false, fmt.Errorf("read the built-in spread: %w", err)
		}
		if ver != 0 {
			return true, nil
		}
	}
	return false, nil
}

// SetRules records rules that have been checked, and returns them with their revision. Setting the same rules again
// changes nothing. ErrStale means that the present rules do not have the given revision. 0 accepts any revision.
func (d *Directory) SetRules(ctx context.Context, yaml string, revision uint64) (Rules, error) {
	if len(yaml) > MaxRules {
		return Rules{}, fmt.Errorf("the placement rules take %d bytes, but the limit is %d: %w", len(yaml), MaxRules, ErrInvalid)
	}
	var out Rules
	err := d.retry(ctx, "set rules", func() ([]wire.Sub, error) {
		have, ver, err := getRecord(ctx, d.kv, rulesKey(), decodeRules)
		if err != nil {
			return nil, err
		}
		if out = have; ver != 0 && out.YAML == yaml {
			return nil, nil // perhaps by an earlier attempt whose response was lost
		}
		if revision != 0 && revision != out.Revision {
			return nil, fmt.Errorf("the placement rules have revision %d, not %d: %w", out.Revision, revision, ErrStale)
		}
		out = Rules{Revision: out.Revision + 1, YAML: yaml}
		return replace(rulesKey(), ver, out.appendTo(nil)), nil
	})
	return out, err
}

// Versions is the record of the cluster's version. The version rises in two steps: first every store accepts the new
// version on disk, and only then are its formats written. No store can therefore hold data of a version that its own
// directory does not name. A cluster without this record has the first version.
type Versions struct {
	// Active is the version up to which formats are written.
	Active clusterversion.Version
	// Accepted is the version that every store must accept. It is above Active only between the two steps.
	Accepted clusterversion.Version
	// Paused keeps the cluster at its version until a person raises it.
	Paused bool
}

const flagPaused = 1

// Append encodes: u8 version | u32 active | u32 accepted | u8 flags (1: paused).
func (v *Versions) Append(buf []byte) []byte {
	buf = binary.BigEndian.AppendUint32(append(buf, recordVersion), uint32(v.Active))
	buf = binary.BigEndian.AppendUint32(buf, uint32(v.Accepted))
	return append(buf, flagIf(v.Paused, flagPaused))
}

// decodeVersions is the reverse of Append; errors wrap base.ErrCorrupt.
func decodeVersions(b []byte) (Versions, error) {
	r := newReader("version record", b)
	v := Versions{Active: clusterversion.Version(r.u32()), Accepted: clusterversion.Version(r.u32())}
	v.Paused = r.flags(flagPaused) != 0
	if err := r.end(); err != nil {
		return Versions{}, err
	}
	if v.Active < clusterversion.V1 || v.Accepted < v.Active {
		return Versions{}, fmt.Errorf("version record: active version %s does not match accepted version %s: %w",
			v.Active, v.Accepted, base.ErrCorrupt)
	}
	return v, nil
}

// Versions returns the cluster's version.
func (d *Directory) Versions(ctx context.Context) (Versions, error) {
	v, _, err := d.versions(ctx)
	return v, err
}

func (d *Directory) versions(ctx context.Context) (Versions, uint64, error) {
	v, ver, err := readRecord(ctx, d.kv, "the cluster's version", versionKey(), decodeVersions)
	if err == nil && ver == 0 {
		v = Versions{Active: clusterversion.V1, Accepted: clusterversion.V1}
	}
	return v, ver, err
}

// UpdateVersions changes the record and returns the new one. It never lowers a version.
func (d *Directory) UpdateVersions(ctx context.Context, change func(*Versions) error) (Versions, error) {
	var out Versions
	err := d.retry(ctx, "change the cluster's version", func() ([]wire.Sub, error) {
		old, ver, err := d.versions(ctx)
		if err != nil {
			return nil, err
		}
		out = old
		if err := change(&out); err != nil {
			return nil, err
		}
		out.Active, out.Accepted = max(out.Active, old.Active), max(out.Accepted, old.Accepted, out.Active)
		if out == old {
			return nil, nil
		}
		return replace(versionKey(), ver, out.Append(nil)), nil
	})
	return out, err
}

// versionCondition keeps a node out that does not support the cluster's version. The meta leader may not have raised an old record yet.
func (d *Directory) versionCondition(ctx context.Context, addr string, supported clusterversion.Range) func() ([]wire.Sub, error) {
	return func() ([]wire.Sub, error) {
		v, ver, err := d.versions(ctx)
		if err != nil {
			return nil, err
		}
		if err := supported.Check("the node at "+addr, max(v.Accepted, clusterversion.Oldest)); err != nil {
			return nil, fmt.Errorf("%w: %w", err, ErrInvalid)
		}
		return []wire.Sub{checkVersion(versionKey(), ver)}, nil
	}
}
