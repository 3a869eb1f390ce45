package serve

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"hash/crc32"
	"math/rand/v2"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// readState is what a state token stands for. Begin makes one, and so does the first page of a Scan or MultiGet. The caller keeps it
// in place of the node, so any node can serve the next read:
//
//	u8 stateToken | u8 keeper, plus onStandby | uvarints: reader, version, due, issuer, missing, rows and version of the unconfirmed page |
//	6 x bytes: span, silent, unconfirmed | uvarints: nodes | u32 CRC-32 of the cluster id and all that
//
// Without such a page, the checksum of the silent shards stands in place of its version.
// Like a read token, it proves no right. The nodes refuse a version that lies in the future.
type readState struct {
	router.State
	reader uint64 // under which the nodes keep the history
	keeper keeper
	nodes  []base.StoreID // that keep it, also after its shards have moved; see Router.KeepersOf
	silent silence
}

// name gives a state its reader.
func (k *kvService) name(ctx context.Context, m *Member, s *readState) {
	s.reader, s.nodes, s.silent = rand.Uint64()|1, m.Router.KeepersOf(ctx, &s.State), k.s.silences.add(ctx, &s.State)
}

// keeper says what renews and ends a readState.
type keeper byte

const (
	keptByPages  keeper = iota // the pages between the first and the last renew it
	keptByReads                // each read renews it
	keptByCaller               // only Begin does
)

// onStandby is the bit of router.State.Standby.
const onStandby = 0x80

func (s *readState) encode(cluster base.ClusterID) []byte {
	b := []byte{byte(stateToken), byte(s.keeper)}
	if s.Standby {
		b[1] |= onStandby
	}
	first, silent, last := &s.Unconfirmed, s.silent.hull, cmp.Or(s.Unconfirmed.Version, s.silent.checksum)
	for _, n := range []uint64{s.reader, s.Version, s.Due, uint64(s.Issuer), uint64(s.Missing), uint64(first.Rows), last} {
		b = binary.AppendUvarint(b, n)
	}
	for _, key := range [][]byte{s.Span.Start, s.Span.End, silent.Start, silent.End, first.Key, first.End} {
		b = append(binary.AppendUvarint(b, uint64(len(key))), key...)
	}
	for _, node := range s.nodes {
		b = binary.AppendUvarint(b, uint64(node))
	}
	return binary.BigEndian.AppendUint32(b, checksumIn(cluster, b))
}

func checksumIn(cluster base.ClusterID, b []byte) uint32 {
	return crc32.Update(crc32.ChecksumIEEE(cluster[:]), crc32.IEEETable, b)
}

func decodeState(cluster base.ClusterID, token []byte) (readState, error) {
	s, ok := parseState(token)
	if end := len(token) - crc32.Size; !ok || checksumIn(cluster, token[:end]) != binary.BigEndian.Uint32(token[end:]) {
		return s, invalid("the state token is damaged, of the wrong kind or from another cluster: pass it back unchanged")
	}
	return s, nil
}

// parseState is decodeState without the checksum.
func parseState(token []byte) (s readState, ok bool) {
	end, first := len(token)-crc32.Size, &s.Unconfirmed
	if end < 2 || tokenKind(token[0]) != stateToken {
		return s, false
	}
	in := wire.Reader{Rest: token[2:end]}
	s.Standby = token[1]&onStandby != 0
	s.keeper, s.reader, s.Version, s.Due = keeper(token[1]&^onStandby), in.Uvarint(), in.Uvarint(), in.Uvarint()
	s.Issuer, s.Missing, first.Rows, first.Version = uint32(in.Uvarint()), base.StoreID(in.Uvarint()), uint32(in.Uvarint()), in.Uvarint()
	s.Span = wire.Span{Start: in.Bytes(), End: in.Bytes()}
	s.silent.hull = wire.Span{Start: in.Bytes(), End: in.Bytes()}
	if first.Rows == 0 {
		s.silent.checksum, first.Version = first.Version, 0
	}
	first.Key, first.End = in.Bytes(), in.Bytes()
	for len(in.Rest) > 0 && in.Err == nil {
		s.nodes = append(s.nodes, base.StoreID(in.Uvarint()))
	}
	valid := func(keys wire.Span) bool {
		users := wire.Spans{{Start: base.UserKey(nil), End: base.UserEnd()}}
		return keys.Contains(keys.Start) && users.Covers(keys) && len(keys.Start) <= base.MaxKeySize+1
	}
	validPage := first.Rows == 0 || (first.Rows <= maxScanRows+1 && valid(wire.Span{Start: first.Key, End: first.End}))
	return s, in.Err == nil && s.Version != 0 && valid(s.Span) && validPage
}

// UnconfirmedIn returns the page that a read with a state token repeats. The caller needs the right to read it.
func UnconfirmedIn(token []byte) router.ReadSet {
	if s, ok := parseState(token); ok && s.Unconfirmed.Rows > 0 {
		return router.ReadSet{s.Unconfirmed}
	}
	return nil
}

// stateOf returns the state in which a read of a span runs, and renews it. Without a token, the result has version 0.
func (k *kvService) stateOf(ctx context.Context, m *Member, o *pb.ReadOptions, span wire.Span) (s readState, err error) {
	if len(o.GetStateToken()) == 0 {
		return s, nil
	}
	if s, err = decodeState(m.Cluster, o.StateToken); err != nil {
		return s, err
	}
	if !(wire.Spans{s.Span}).Covers(span) {
		return s, invalid("the read has keys outside the range of its state token: begin with a wider range")
	}
	s.Silent = k.s.silences.find(s.silent)
	k.keepIfDue(ctx, m, &s)
	if err := m.Router.Confirm(withScanOwner(ctx), &s.State); err != nil {
		return s, statusOf(err)
	}
	return s, nil
}

// keep has the nodes keep the state for wire.ReaderKeeps, or ends it. Only the flags of r are used.
func (s *readState) keep(ctx context.Context, m *Member, r wire.Renewal) {
	r.Reader, r.Version, r.Owner = s.reader, s.Version, ownerOf(ctx)
	m.Router.KeepReader(s.nodes, r)
}

func (k *kvService) keepIfDue(ctx context.Context, m *Member, s *readState) {
	if s.keeper != keptByCaller && k.s.renewals.due(s.reader, k.s.cfg.Clock.Boot()) {
		s.keep(ctx, m, wire.Renewal{Paged: s.keeper == keptByPages})
	}
}

// tokenAfterPage returns the token for the response to a Scan or MultiGet, or nil. Most first pages are never continued, and a last page
// is repeated only if its response is lost. So neither gets a record of its own on the nodes.
func (k *kvService) tokenAfterPage(ctx context.Context, m *Member, s *readState, more bool) []byte {
	switch {
	case !more && s.reader != 0 && s.keeper == keptByPages:
		s.keep(ctx, m, wire.Renewal{BestEffort: true})
		return nil
	case !more, s.Version == 0:
		return nil
	case s.reader == 0:
		k.name(ctx, m, s)
		s.keep(ctx, m, wire.Renewal{BestEffort: true})
	}
	return s.encode(m.Cluster)
}

// lostWithout returns the error of a read with some options. Without a token, a repeat gets a new state, so a lost one is no final error.
func lostWithout(o *pb.ReadOptions, err error) error {
	if status.Code(err) == codes.OutOfRange && len(o.GetStateToken()) == 0 {
		return notDone(codes.Unavailable, "the nodes lost the history that the read needed: repeat it")
	}
	return err
}

// renewals remembers which readers this node has renewed lately, so that most reads send no renewal. Readers that share a slot only
// cause more renewals.
type renewals struct {
	mu    sync.Mutex
	slots [1024]struct {
		reader uint64
		at     time.Duration
	}
}

// due reports whether a reader should be renewed now, and assumes that it will be.
func (r *renewals) due(reader uint64, now time.Duration) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	slot := &r.slots[reader/2%uint64(len(r.slots))]
	if slot.reader == reader && now-slot.at < wire.FirstRenewal {
		return false
	}
	slot.reader, slot.at = reader, now
	return true
}

// Begin implements KVService.
func (k *kvService) Begin(ctx context.Context, req *pb.BeginRequest) (*pb.BeginResponse, error) {
	m, err := k.s.cfg.Member()
	switch {
	case err != nil:
		return nil, err
	case len(req.StateToken) > 0:
		return renew(ctx, m, req)
	case req.Release:
		return nil, invalid("release needs the state token to release")
	}
	lo, hi, err := userRange(req.Start, req.End)
	if err != nil {
		return nil, err
	}
	reads, err := DecodeReadTokens(req.ReadTokens)
	if err != nil {
		return nil, err
	}
	s := readState{keeper: keptByReads}
	if req.CallerRenews {
		s.keeper = keptByCaller
	}
	s.State, err = m.Router.FindState(ctx, wire.Span{Start: lo, End: hi}, router.Need{Shareable: true, Version: req.Version})
	if err != nil {
		return nil, statusOf(err)
	}
	if err := k.confirmIn(ctx, m.Router, &s.State, reads); err != nil {
		return nil, err
	}
	k.name(ctx, m, &s)
	if req.Version != 0 {
		s.keep(ctx, m, wire.Renewal{Borrowed: true})
	} else {
		k.keepIfDue(ctx, m, &s)
	}
	return &pb.BeginResponse{StateToken: s.encode(m.Cluster), Version: s.Version}, nil
}

// confirmIn fails unless the reads of a transaction hold in a later state.
func (k *kvService) confirmIn(ctx context.Context, r *router.Router, s *router.State, reads router.ReadSet) error {
	if len(reads) == 0 {
		return nil
	}
	return k.confirm(ctx, func(ctx context.Context, reads router.ReadSet, n int, afterPart func() error) (bool, error) {
		return r.HoldIn(ctx, s, reads, n, afterPart)
	}, reads)
}

// renew serves a Begin with a token.
func renew(ctx context.Context, m *Member, req *pb.BeginRequest) (*pb.BeginResponse, error) {
	if len(req.Start)+len(req.End)+len(req.ReadTokens) > 0 || req.Version != 0 {
		return nil, invalid("a state token has its own range and version: leave out start, end, version and read tokens")
	}
	s, err := decodeState(m.Cluster, req.StateToken)
	if err != nil {
		return nil, err
	}
	s.keep(ctx, m, wire.Renewal{End: req.Release})
	return &pb.BeginResponse{StateToken: bytes.Clone(req.StateToken), Version: s.Version}, nil
}
