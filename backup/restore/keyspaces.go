package restore

import (
	"bytes"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strconv"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
)

// A restore treats the rows of a keyspace as a whole, and never mixes them with those of a keyspace that exists. All keys here are
// those of the target, so a prefix that is rewritten makes no difference.
//
//	Survey:   The coordinator finds the keyspaces in the cluster and in the backup. All other keys below base.KeyspaceRoot are
//	          ordinary keys. The rows of a keyspace that exists are excluded from the target, and so is the catalog.
//	Reserve:  Each new keyspace gets its catalog row before its other rows, which are then ingested like any others.
//	Replace:  replace.go
//	Activate: The new keyspaces begin to serve. Until then they serve nothing, because their rows have new versions.

// Keyspaces administers the keyspaces of the cluster. Its errors are statuses, of which Unavailable and Aborted may pass.
type Keyspaces interface {
	// Recognize reports whether the content of a row shows that it belongs to a keyspace. suffix follows the id in its key.
	Recognize(suffix, value []byte) bool
	// InspectHead returns the state that a head row stores, and the version that the birth row has unless the rows were copied.
	InspectHead(value []byte) (state string, birth uint64)
	// Within calls visit for the keyspaces that touch a span, with the routing keys that their rows begin with. The first is
	// that of the rows which the keyspace serves.
	Within(ctx context.Context, span wire.Span, visit func(info *pb.KeyspaceInfo, prefixes [][]byte)) error
	// HasUsers reports whether a head row, which may be nil or damaged, can be that of a keyspace with users.
	HasUsers(head []byte) bool
	// ChangeOfUsers says how the protection of a keyspace changes if the rows of a head replace it, or returns "".
	ChangeOfUsers(ctx context.Context, name string, head []byte) (string, error)
	// Reserve enters a keyspace in the catalog.
	Reserve(ctx context.Context, name string, id uint64) error
	// Activate makes a restored keyspace serve requests. The note is for the operator, and may be empty.
	Activate(ctx context.Context, name string) (_ *pb.KeyspaceInfo, note string, _ error)
}

// The last two rows of a keyspace, and the states that matter here.
const (
	birthSuffix = "y"
	headSuffix  = "z"

	stateActive    = "active"
	stateRecovered = "recovered"
	stateRetired   = "incomplete" // the rows are being deleted, or wait to replace others
)

// maxCatalogBytes bounds the keys of the backup's catalog, which a survey holds in memory.
const maxCatalogBytes = 16 << 20

// rowKey matches the part of a routing key that follows base.KeyspaceRoot, if it has the form of a keyspace's row.
var rowKey = regexp.MustCompile(`^([a-z][a-z0-9-]*)/([0-9a-f]{8})/`)

func prefixSpan(prefix []byte) wire.Span {
	return wire.Span{Start: prefix, End: base.PrefixEnd(prefix)}
}

func catalogKey(name string) []byte { return base.UserKey(base.KeyspaceCatalogKey(name)) }

// savedKeyspace is the rows that a backup has below one name and id.
type savedKeyspace struct {
	name   string
	id     uint64
	prefix []byte
	head   []byte // nil if the backup has none
	state  string // of the head
	served bool   // the keyspace served these rows when the backup was taken
	listed bool   // the catalog in the backup names the id, or the active keyspace in the cluster has it
}

// existingKeyspace is a keyspace in the cluster.
type existingKeyspace struct {
	info     *pb.KeyspaceInfo
	prefixes [][]byte
}

// survey is what a restore does with keyspaces.
type survey struct {
	added     []*savedKeyspace // restored where they are; a name may occur several times, and then cannot be activated
	replacing []*savedKeyspace
	replaced  []*pb.KeyspaceInfo
	kept      []string
	notes     []string // for the operator
	// The restore neither checks nor fills these parts of the target. It also leaves the shards of the occupied ones alone.
	occupied, skipped []wire.Span
}

// finalUnlessTransient marks an error of Keyspaces for retry.
func finalUnlessTransient(err error) error {
	if code := status.Code(err); err != nil && code != codes.Unavailable && code != codes.Aborted {
		return finalError{err}
	}
	return err
}

// surveyKeyspaces decides what happens to each keyspace in the target. It changes nothing in the cluster.
func (j *job) surveyKeyspaces(ctx context.Context) (*survey, error) {
	s := &survey{}
	var existing []existingKeyspace
	var saved []*savedKeyspace
	var catalog [][]byte
	if span, ok := prefixSpan(base.UserKey([]byte(base.KeyspaceRoot))).Within(j.target.Start, j.target.End); ok {
		err := j.cfg.Keyspaces.Within(ctx, span, func(info *pb.KeyspaceInfo, prefixes [][]byte) {
			existing = append(existing, existingKeyspace{info, prefixes})
		})
		if err != nil {
			return nil, finalUnlessTransient(err)
		}
		saved, catalog, s.skipped, err = j.readKeyspaces(ctx, span, existing)
		if err != nil {
			return nil, err
		}
	}
	hasKeyspaces := len(existing)+len(saved)+len(s.skipped) > 0
	byName := map[string][]*savedKeyspace{}
	for _, k := range saved {
		byName[k.name] = append(byName[k.name], k)
	}
	settled := map[string]bool{}
	for _, e := range existing {
		free, err := j.meet(ctx, s, e, chosen(byName[e.info.Name]))
		if err != nil {
			return nil, err
		}
		settled[e.info.Name] = !free
	}
	for _, k := range saved {
		if !settled[k.name] && slices.Contains(chosen(byName[k.name]), k) {
			s.added = append(s.added, k)
		} else {
			s.skipped = append(s.skipped, prefixSpan(k.prefix))
		}
	}
	var wanted []wire.Span
	switch {
	case j.req.OnlyKeyspaces:
		for _, k := range s.added {
			wanted = append(wanted, prefixSpan(k.prefix))
		}
		s.skipped = append(s.skipped, without(j.target, wire.Union(wanted))...)
	case hasKeyspaces: // the catalog is skipped, except for the rows that name no keyspace of the backup
		all := prefixSpan(catalogKey(""))
		for _, key := range catalog {
			if byName[string(key[len(all.Start):])] == nil {
				wanted = append(wanted, wire.SpanOf(key))
			}
		}
		s.skipped = append(s.skipped, without(all, wire.Union(wanted))...)
	}
	return s, j.protectKeyspaces(ctx, s)
}

// chosen returns those rows of one name that are the keyspace. A backup has several ids if it was taken during a replacement, or
// if a user has written rows that imitate a keyspace.
func chosen(saved []*savedKeyspace) []*savedKeyspace {
	saved = slices.DeleteFunc(slices.Clone(saved), func(k *savedKeyspace) bool { return k.state == stateRetired })
	for _, worse := range []func(*savedKeyspace) bool{
		func(k *savedKeyspace) bool { return !k.listed },
		func(k *savedKeyspace) bool { return !k.served },
		func(k *savedKeyspace) bool { return k.head == nil },
	} {
		if better := slices.DeleteFunc(slices.Clone(saved), worse); len(better) > 0 {
			return better
		}
	}
	return saved
}

// meet decides about a keyspace that exists, given the rows that the backup has under its name. It reports whether those rows
// can be restored as if the name were free.
func (j *job) meet(ctx context.Context, s *survey, e existingKeyspace, saved []*savedKeyspace) (free bool, err error) {
	name := e.info.Name
	if len(saved) > 0 {
		free, err = j.continues(ctx, e, saved)
		if free || err != nil {
			return free, err
		}
	}
	for _, prefix := range e.prefixes {
		s.occupied = append(s.occupied, prefixSpan(prefix))
	}
	switch {
	case len(saved) == 0 || j.req.KeepKeyspaces:
		s.kept = append(s.kept, name)
	case !j.req.ReplaceKeyspaces:
		keep := ", or --keep-keyspaces to restore only the rest"
		if j.req.OnlyKeyspaces {
			keep = ""
		}
		return false, finalError{rpc.WithCause(codes.AlreadyExists, rpc.KeyspaceExists, fmt.Sprintf(
			"the target is not empty: keyspace %s exists, and the backup has rows of it; pass --replace-keyspaces to replace it%s", name, keep))}
	case len(saved) > 1 || saved[0].state != stateActive || !j.covers(saved[0]):
		return false, finalError{status.Errorf(codes.FailedPrecondition, "keyspace %s is not replaced, because the restore would not bring "+
			"one whole, active keyspace of that name: choose another backup or prefix", name)}
	default:
		s.replacing, s.replaced = append(s.replacing, saved[0]), append(s.replaced, e.info)
	}
	return false, nil
}

// continues reports whether a keyspace has no rows in the target, except those of an earlier call of the same restore.
func (j *job) continues(ctx context.Context, e existingKeyspace, saved []*savedKeyspace) (bool, error) {
	if e.info.State == stateActive || e.info.State == stateRecovered {
		return false, nil
	}
	for _, prefix := range e.prefixes {
		if !slices.ContainsFunc(saved, func(k *savedKeyspace) bool { return bytes.Equal(k.prefix, prefix) }) {
			return false, nil
		}
		span, _ := prefixSpan(prefix).Within(j.target.Start, j.target.End)
		if err := j.check(ctx, span); status.Code(err) == codes.AlreadyExists {
			return false, nil
		} else if err != nil {
			return false, err
		}
	}
	return true, nil
}

// covers reports whether all rows of a keyspace lie in the target.
func (j *job) covers(k *savedKeyspace) bool {
	return j.target.Contains(k.prefix) && bytes.Compare(base.PrefixEnd(k.prefix), j.target.End) <= 0
}

// readKeyspaces finds the keyspaces and the keys of the catalog that the backup has for a span below base.KeyspaceRoot. Any row that
// would land among those of an existing keyspace counts as a row of that keyspace. Of a large keyspace, only the first and the last
// files are read. With a restore point, the result is that of the rows at that point, and gone has the rows of the keyspaces
// that were deleted before it. A restore never writes those, because a resumed call would take them for keyspaces of the cluster.
func (j *job) readKeyspaces(ctx context.Context, span wire.Span, existing []existingKeyspace) (
	saved []*savedKeyspace, catalog [][]byte, gone []wire.Span, _ error,
) {
	occupied, active, listed := map[string]bool{}, map[string]bool{}, map[string]uint64{}
	for _, e := range existing {
		for i, prefix := range e.prefixes {
			occupied[string(prefix)], active[string(prefix)] = true, i == 0 && e.info.State == stateActive
		}
	}
	const root = 1 + len(base.KeyspaceRoot)
	catalogPrefix, catalogBytes := catalogKey(""), 0
	var last *savedKeyspace
	var birth uint64 // the version of the last birth row
	visit := func(key []byte, row backup.Row) error {
		if bytes.HasPrefix(key, catalogPrefix) {
			catalog, catalogBytes = append(catalog, bytes.Clone(key)), catalogBytes+len(key)
			if catalogBytes > maxCatalogBytes {
				return fmt.Errorf("too many keys would lie in the catalog of keyspaces, below %q: %w", catalogPrefix[1:], errBadKey)
			}
			text, _, _ := bytes.Cut(row.Value, []byte(" "))
			if id, err := strconv.ParseUint(string(text), 16, 32); err == nil {
				listed[string(key[len(catalogPrefix):])] = id
			}
		}
		match := rowKey.FindSubmatch(key[root:])
		if match == nil {
			return nil
		}
		prefix, suffix := key[:root+len(match[0])], key[root+len(match[0]):]
		if string(suffix) == birthSuffix {
			birth = row.Version
		}
		if last == nil || !bytes.Equal(last.prefix, prefix) {
			name := string(match[1])
			if !occupied[string(prefix)] && !j.cfg.Keyspaces.Recognize(suffix, row.Value) || base.CheckKeyspaceName(name) != nil {
				return nil
			}
			id, _ := strconv.ParseUint(string(match[2]), 16, 32) // the pattern admits nothing else
			last = &savedKeyspace{name: name, id: id, prefix: bytes.Clone(prefix)}
			last.listed = active[string(prefix)]
			if want, ok := listed[name]; ok {
				last.listed = id == want
			}
			saved = append(saved, last)
		}
		if string(suffix) == headSuffix {
			state, expected := j.cfg.Keyspaces.InspectHead(row.Value)
			last.head, last.state, last.served = bytes.Clone(row.Value), state, state == stateActive && expected == birth
		}
		return nil
	}
	markers := &markerRows{rows: map[string]backup.Row{}, keyspaces: map[string]bool{}}
	err := j.readBackup(ctx, span, func(f plannedFile) bool {
		return last == nil || bytes.Compare(f.target.End, slices.Concat(last.prefix, []byte(birthSuffix))) > 0
	}, func(key []byte, row backup.Row) error {
		before := last
		err := visit(key, row)
		if j.point != nil && (last != before || isMarker(key)) {
			markers.put(key, row)
		}
		return err
	})
	if err != nil || j.point == nil {
		return saved, catalog, nil, err
	}
	if err := markers.advance(ctx, j, span); err != nil {
		return nil, nil, nil, err
	}
	for _, k := range saved {
		if k.head != nil { // without its head, a keyspace may only have lost the row by which it was recognized
			markers.keyspaces[string(k.prefix)] = true
		}
	}
	saved, catalog, catalogBytes, last = nil, nil, 0, nil
	clear(listed)
	err = markers.each(visit)
	for _, k := range saved {
		delete(markers.keyspaces, string(k.prefix))
	}
	for prefix := range markers.keyspaces {
		if name := rowKey.FindStringSubmatch(prefix[root:])[1]; base.CheckKeyspaceName(name) == nil {
			gone = append(gone, prefixSpan([]byte(prefix)))
		}
	}
	return saved, catalog, gone, err
}

// exclude removes what a survey leaves out from the work of the job.
func (j *job) exclude(s *survey) {
	j.occupied, j.skipped = wire.Union(s.occupied), wire.Union(s.skipped)
	j.excluded = wire.Union(slices.Concat(j.occupied, j.skipped))
	j.Update(func(p *pb.RestoreResponse) {
		j.done = wire.Union(slices.Concat(j.done, j.excluded))
		p.KeptKeyspaces = s.kept
		p.Notes = append(p.Notes, s.notes...)
		if j.req.DryRun {
			p.ReplacedKeyspaces = s.replaced
		}
		if j.req.OnlyKeyspaces && len(s.added)+len(s.replacing) == 0 {
			p.TotalRows, p.TotalBytes = 0, 0
		}
	})
}

// findPieces divides the target, without what the survey has left out.
func (j *job) findPieces(ctx context.Context) error {
	if err := j.withLocation(func(storage backup.Storage) error { return j.divide(ctx, storage, j.cfg.RulesAfter) }); err != nil {
		return err
	}
	var pieces []wire.Span
	for _, piece := range j.pieces {
		for _, part := range without(piece, j.occupied) {
			if len(without(part, j.skipped)) > 0 {
				pieces = append(pieces, part)
			}
		}
	}
	j.pieces = pieces
	return nil
}

// reserveKeyspaces enters the new keyspaces in the catalog.
func (j *job) reserveKeyspaces(ctx context.Context, added []*savedKeyspace) error {
	for i, k := range added {
		if i > 0 && added[i-1].name == k.name || i+1 < len(added) && added[i+1].name == k.name {
			continue // the catalog can name only one, and nothing says which
		}
		if err := j.retry(ctx, func() error { return finalUnlessTransient(j.cfg.Keyspaces.Reserve(ctx, k.name, k.id)) }); err != nil {
			return err
		}
	}
	return nil
}

// activateKeyspaces activates the new keyspaces that the restore has restored completely. A keyspace that cannot be activated does
// not fail the restore: the response names its problem.
func (j *job) activateKeyspaces(ctx context.Context, added []*savedKeyspace) error {
	for i, k := range added {
		if !j.covers(k) || i > 0 && added[i-1].name == k.name {
			continue
		}
		info, note, err := j.activate(ctx, j.retry, k.name)
		if err != nil {
			return err
		}
		j.Update(func(p *pb.RestoreResponse) {
			p.Keyspaces, p.Detail = append(p.Keyspaces, info), ""
			if note != "" {
				p.Notes = append(p.Notes, note)
			}
		})
	}
	return nil
}

// activate fails only if ctx ends. If the keyspace cannot be activated, the result has only its name and the problem.
func (s *Service) activate(ctx context.Context, retry func(context.Context, func() error) error, name string) (info *pb.KeyspaceInfo, note string, _ error) {
	err := retry(ctx, func() (err error) {
		info, note, err = s.cfg.Keyspaces.Activate(ctx, name)
		return finalUnlessTransient(err)
	})
	switch {
	case ctx.Err() != nil:
		return nil, "", status.FromContextError(ctx.Err()).Err()
	case err != nil:
		info = &pb.KeyspaceInfo{Name: name, Problem: status.Convert(err).Message()}
		s.cfg.Logger.Warn("cannot activate a restored keyspace", "keyspace", name, "reason", info.Problem)
	}
	return info, note, nil
}
