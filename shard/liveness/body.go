package liveness

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// A body is what one store tells another. All integers are big-endian.
//
//	  0 u8 layout version | 1 u8 flags | 2 u16 write rate, see encodeRate | 4 u32 margin of the sender's clock, in millionths
//	  8 u64 incarnation of the sender | 16 u64 incarnation of the receiver as the sender knows it, 0: not heard yet
//	 24 u64 number of this body | 32 u64 highest body of the receiver that the sender has heard
//	 40 u64 time asked for, in ns (0 unless flagAsks)
//	 48 u64 body of the receiver that is granted support, 0: none | 56 u64 epoch | 64 u64 time granted, in ns
//	 72 u64 releases of the receiver taken | 80 u64 queries of the receiver taken
//	 88 u64 number of the first release | 96 u64 number of the first query
//	104 u32 releases | 108 u32 queries
//	112 releases, then queries, each: 0 u64 shard | 8 u64 term | 16 u64 replica of the follower, 0: whichever it has
//	    then, with flagCeiling: 0 u64 ceiling that the sender has recorded | 8 u64 ceiling that it wants, 0: none
//
// Numbers of bodies and items start at 1 and belong to one incarnation of their sender.
const (
	bodyVersion = 1
	bodyFixed   = 112
	groupSize   = 24
	ceilingSize = 16

	// maxItems bounds each of the two lists of a body.
	maxItems = 1024
	// MaxBody is the length of the longest body, in bytes.
	MaxBody = bodyFixed + 2*maxItems*groupSize
	// maxDuration bounds what may be asked for or granted: no sum with a boot time can overflow.
	maxDuration = time.Hour

	flagAsks  uint8 = 1 << 0
	diskShift       = 1
	flagsDisk uint8 = 3 << diskShift // how full the sender's disk is: 0 to maxDisk
	maxDisk   uint8 = 2
	// flagUnreached: new connections to the receiver fail.
	flagUnreached uint8 = 1 << 3
	// flagCeiling: the body ends with ceilings, of which at least one is not 0.
	flagCeiling uint8 = 1 << 4

	million = 1_000_000

	// A rate is sent as its logarithm, in rateSteps for each doubling, up to 1 TiB a second.
	rateSteps = 1024
	maxRate   = 40 * rateSteps
)

// encodeRate returns bytes a second as a body has them, exact to a thousandth. 0, no limit, stays 0.
func encodeRate(rate uint64) uint16 {
	if rate == 0 {
		return 0
	}
	return uint16(min(max(math.Round(math.Log2(float64(rate))*rateSteps), 1), maxRate))
}

func decodeRate(code uint16) uint64 {
	if code == 0 {
		return 0
	}
	return uint64(math.Round(math.Exp2(float64(code) / rateSteps)))
}

// ErrBody marks bytes that are not a body of this protocol.
var ErrBody = errors.New("malformed liveness heartbeat")

// Group identifies the leadership of one shard in one term, as seen by one follower. The follower's replica id is included because
// its store may hold a later replica when the message arrives; 0 matches any replica.
type Group struct {
	Shard    base.ShardID
	Term     uint64
	Follower base.ReplicaID
}

// body is a decoded heartbeat.
type body struct {
	asks, unreached   bool
	disk              uint8
	rate              uint16 // encoded
	margin            uint32 // millionths
	from, to          uint64 // incarnations
	seq, heard        uint64
	promise           time.Duration
	granted, epoch    uint64
	grantedFor        time.Duration
	releasesTaken     uint64
	queriesTaken      uint64
	firstRelease      uint64
	firstQuery        uint64
	releases, queries []Group
	ceiling, wanted   uint64
}

func (m *body) append(b []byte) []byte {
	var flags uint8
	if m.asks {
		flags |= flagAsks
	}
	if m.unreached {
		flags |= flagUnreached
	}
	if m.ceiling|m.wanted != 0 {
		flags |= flagCeiling
	}
	flags |= m.disk << diskShift
	b = append(b, bodyVersion, flags)
	b = binary.BigEndian.AppendUint16(b, m.rate)
	b = binary.BigEndian.AppendUint32(b, m.margin)
	for _, v := range [...]uint64{m.from, m.to, m.seq, m.heard, uint64(m.promise), m.granted, m.epoch,
		uint64(m.grantedFor), m.releasesTaken, m.queriesTaken, m.firstRelease, m.firstQuery} {
		b = binary.BigEndian.AppendUint64(b, v)
	}
	b = binary.BigEndian.AppendUint32(b, uint32(len(m.releases)))
	b = binary.BigEndian.AppendUint32(b, uint32(len(m.queries)))
	b = appendGroups(b, m.releases)
	b = appendGroups(b, m.queries)
	if flags&flagCeiling != 0 {
		b = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, m.ceiling), m.wanted)
	}
	return b
}

func appendGroups(b []byte, gs []Group) []byte {
	for _, g := range gs {
		b = binary.BigEndian.AppendUint64(b, uint64(g.Shard))
		b = binary.BigEndian.AppendUint64(b, g.Term)
		b = binary.BigEndian.AppendUint64(b, uint64(g.Follower))
	}
	return b
}

// parseBody decodes a body; it keeps nothing of b. There is one encoding of each body.
func parseBody(b []byte) (body, error) {
	if len(b) < bodyFixed {
		return body{}, fmt.Errorf("got %d bytes, want at least %d: %w", len(b), bodyFixed, ErrBody)
	}
	if b[0] != bodyVersion {
		return body{}, fmt.Errorf("layout version %d, this binary knows %d: %w", b[0], bodyVersion, ErrBody)
	}
	u64 := binary.BigEndian.Uint64
	m := body{
		asks: b[1]&flagAsks != 0, unreached: b[1]&flagUnreached != 0, disk: b[1] & flagsDisk >> diskShift, margin: binary.BigEndian.Uint32(b[4:]),
		rate: binary.BigEndian.Uint16(b[2:]),
		from: u64(b[8:]), to: u64(b[16:]), seq: u64(b[24:]), heard: u64(b[32:]), promise: time.Duration(u64(b[40:])),
		granted: u64(b[48:]), epoch: u64(b[56:]), grantedFor: time.Duration(u64(b[64:])),
		releasesTaken: u64(b[72:]), queriesTaken: u64(b[80:]), firstRelease: u64(b[88:]), firstQuery: u64(b[96:]),
	}
	releases, queries := binary.BigEndian.Uint32(b[104:]), binary.BigEndian.Uint32(b[108:])
	if end := len(b) - ceilingSize; b[1]&flagCeiling != 0 && end >= bodyFixed {
		b, m.ceiling, m.wanted = b[:end], u64(b[end:]), u64(b[end+8:])
	}
	bad := func(d time.Duration) bool { return d < 0 || d > maxDuration }
	switch {
	case b[1]&^(flagAsks|flagsDisk|flagUnreached|flagCeiling) != 0 || m.disk > maxDisk:
		return body{}, fmt.Errorf("unknown flags %x: %w", b[1:2], ErrBody)
	case b[1]&flagCeiling != 0 && m.ceiling|m.wanted == 0:
		return body{}, fmt.Errorf("the flags announce ceilings, but there are none: %w", ErrBody)
	case m.rate > maxRate:
		return body{}, fmt.Errorf("the write rate is %d, but the limit is %d: %w", m.rate, maxRate, ErrBody)
	case m.margin >= million:
		return body{}, fmt.Errorf("the clock margin is %d millionths, want less than a million: %w", m.margin, ErrBody)
	case m.from == 0 || m.seq == 0:
		return body{}, fmt.Errorf("invalid incarnation %d or sequence number %d: %w", m.from, m.seq, ErrBody)
	case bad(m.promise) || bad(m.grantedFor) || m.asks != (m.promise > 0):
		return body{}, fmt.Errorf("invalid lease support period (requested %s, granted %s): %w", m.promise, m.grantedFor, ErrBody)
	case (m.granted == 0) != (m.epoch == 0) || (m.granted == 0) != (m.grantedFor == 0):
		return body{}, fmt.Errorf("incomplete grant of lease support (period %s, heartbeat %d, epoch %d): %w", m.grantedFor, m.granted, m.epoch, ErrBody)
	case releases > maxItems || queries > maxItems:
		return body{}, fmt.Errorf("%d releases and %d leadership queries, but the limit is %d each: %w", releases, queries, maxItems, ErrBody)
	case len(b) != bodyFixed+int(releases+queries)*groupSize:
		return body{}, fmt.Errorf("a length of %d bytes does not match %d releases and %d leadership queries: %w", len(b), releases, queries, ErrBody)
	}
	m.releases = parseGroups(b[bodyFixed:], int(releases))
	m.queries = parseGroups(b[bodyFixed+int(releases)*groupSize:], int(queries))
	return m, nil
}

func parseGroups(b []byte, n int) []Group {
	if n == 0 {
		return nil
	}
	u64 := binary.BigEndian.Uint64
	gs := make([]Group, n)
	for i := range gs {
		at := b[i*groupSize:]
		gs[i] = Group{base.ShardID(u64(at)), u64(at[8:]), base.ReplicaID(u64(at[16:]))}
	}
	return gs
}

// maxPending bounds each list towards one peer: a store that stops leads that many groups with a follower there.
const maxPending = 16 << 10

// list holds the numbered items that one peer has not acknowledged yet.
// list is what one peer has yet to acknowledge, numbered. INVARIANT(list): items[i] has number first + i, and numbers
// never repeat within an incarnation. TestHintsArriveInOrderAndOnceUnderFaults tests this.
type list struct {
	items []Group
	first uint64 // number of items[0], or of the next item
}

func newList() list { return list{first: 1} }

// add appends items and returns how many old ones were forgotten for them.
func (l *list) add(gs []Group) (forgotten int) {
	l.items = append(l.items, gs...)
	if forgotten = len(l.items) - maxPending; forgotten <= 0 {
		return 0
	}
	l.items, l.first = l.items[forgotten:], l.first+uint64(forgotten)
	return forgotten
}

// taken drops what the peer has acknowledged: everything up to number n.
func (l *list) taken(n uint64) {
	if n < l.first {
		return
	}
	drop := min(n-l.first+1, uint64(len(l.items)))
	l.items, l.first = l.items[drop:], l.first+drop
	if len(l.items) == 0 {
		l.items = nil // its array
	}
}

// clear forgets all; numbers go on.
func (l *list) clear() { l.first, l.items = l.first+uint64(len(l.items)), nil }

// head returns the oldest items that fit a body. They must not be changed.
func (l *list) head() []Group { return l.items[:min(len(l.items), maxItems)] }

// fresh returns those of a peer's items, numbered from first, that were not taken before, and the number up to which all
// are taken now. A gap is what the peer has forgotten.
func fresh(items []Group, first, taken uint64) ([]Group, uint64) {
	if len(items) == 0 {
		return nil, taken
	}
	last := first + uint64(len(items)) - 1
	if first == 0 || last < first || last <= taken {
		return nil, taken
	}
	if first <= taken {
		items = items[taken+1-first:]
	}
	return items, last
}
