package restore

import (
	"bytes"
	"context"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// The rows of a keyspace hold its tenants' values, the hashes of their passwords and the key of their tokens. Only their place below
// base.KeyspaceRoot protects them, so a restore that renames keys must not make ordinary keys of them by accident:
//
//   - If its prefix merely contains keyspaces, it leaves them out, as a scan of that prefix would.
//   - If its prefix names a keyspace, it fails if that has users, and otherwise says what it does.
//
// A keyspace that only gets another name stays protected.

// protectKeyspaces adds to a survey what has to be left out, and what the operator has to know.
func (j *job) protectKeyspaces(ctx context.Context, s *survey) error {
	for _, k := range s.replacing {
		note, err := j.cfg.Keyspaces.ChangeOfUsers(ctx, k.name, k.head)
		if err != nil {
			return finalUnlessTransient(err)
		}
		if note != "" {
			s.notes = append(s.notes, note)
		}
	}
	if _, exposes := j.exposedSpan(); !exposes || j.req.OnlyKeyspaces {
		return nil
	}
	named := base.KeyspaceOf(base.UserKey(j.from))
	found, err := j.sourceKeyspaces(ctx, named)
	if err != nil {
		return err
	}
	for _, k := range found {
		target, restored := j.moved(prefixSpan(k.prefix))
		switch {
		case !restored || j.staysKeyspace(base.KeyspaceOf(k.prefix)):
		case named == nil:
			s.skipped = append(s.skipped, target)
			if entry, ok := j.moved(wire.SpanOf(catalogKey(k.name))); ok {
				s.skipped = append(s.skipped, entry)
			}
			s.notes = append(s.notes, fmt.Sprintf("keyspace %s is left out, because its rows would be unprotected under another prefix: "+
				"restore it with --keyspace %[1]s --to-keyspace NAME", k.name))
		case j.cfg.Keyspaces.HasUsers(k.head):
			return finalError{status.Errorf(codes.FailedPrecondition, "the rows of keyspace %s would become ordinary keys, and could show "+
				"the hashes of its users' passwords: restore it with --keyspace %[1]s --to-keyspace NAME", k.name)}
		default:
			s.notes = append(s.notes, fmt.Sprintf("the rows of keyspace %s become ordinary keys: whoever may read %q can read its values",
				k.name, j.to))
		}
	}
	s.notes = slices.Compact(s.notes)
	return nil
}

// protectStandby is protectKeyspaces for a standby. It decides by the prefixes alone, because the source may create keyspaces later.
func (j *job) protectStandby(standby *pb.ReplayState) error {
	exposed, exposes := j.exposedSpan()
	if !exposes {
		return nil
	}
	var s survey
	switch {
	case isStandby(standby) && slices.EqualFunc(standby.Bounds, [][]byte{j.target.Start, j.target.End}, bytes.Equal):
		s.notes = []string{fmt.Sprintf("an older release began this standby, so it also copies keys below %s: whoever may read %q "+
			"may see the values and password hashes of keyspaces", base.KeyspaceRoot, j.to)}
	case len(without(j.target, wire.Spans{exposed})) == 0:
		return status.Errorf(codes.FailedPrecondition, "a standby cannot move these keys, because rows of keyspaces could become ordinary keys: "+
			"use --keyspace NAME --to-keyspace NAME, or give both prefixes as %sNAME/ with the trailing slash", base.KeyspaceRoot)
	default:
		s.skipped = append(s.skipped, exposed)
		s.notes = []string{"the keys below " + base.KeyspaceRoot + " are left out, because keyspaces would be unprotected under another prefix"}
	}
	j.exclude(&s)
	return nil
}

// exposedSpan returns the part of the target in which rows of keyspaces could become ordinary keys, if there is one.
func (j *job) exposedSpan() (wire.Span, bool) {
	root, meets := j.moved(wire.KeyspaceRoot())
	return root, meets && !besideKeyspaces(base.UserKey(j.from)) && !bytes.Equal(j.from, j.to) && !j.staysKeyspace(base.KeyspaceOf(base.UserKey(j.from)))
}

// besideKeyspaces reports whether a prefix goes on after the name of a keyspace with something that cannot be an id. It then has only
// ordinary keys, whichever keyspaces the source creates.
func besideKeyspaces(prefix []byte) bool {
	name := base.KeyspaceOf(prefix)
	id, _, _ := bytes.Cut(prefix[len(name):], []byte("/"))
	return name != nil && len(bytes.Trim(id, "0123456789abcdef")) > 0
}

// moved returns where the job puts the rows that the source has in a span of routing keys, if it restores any of them.
func (j *job) moved(source wire.Span) (wire.Span, bool) {
	target, ok := j.translate(backup.Span{Start: source.Start[1:], End: source.End[1:]})
	if !ok {
		return wire.Span{}, false
	}
	return target.Within(j.target.Start, j.target.End)
}

// staysKeyspace reports whether the job moves a result of base.KeyspaceOf to the prefix of a valid name.
func (j *job) staysKeyspace(prefix []byte) bool {
	rest, whole := bytes.CutPrefix(prefix, base.UserKey(j.from))
	name, below := bytes.CutPrefix(slices.Concat(j.to, rest), []byte(base.KeyspaceRoot))
	name, ends := bytes.CutSuffix(name, []byte("/"))
	return whole && below && ends && base.CheckKeyspaceName(string(name)) == nil
}

// sourceKeyspaces returns the keyspaces below a result of base.KeyspaceOf, or all for nil, with the keys that they have in the source.
// It includes those that a replay creates and deletes again.
func (j *job) sourceKeyspaces(ctx context.Context, prefix []byte) ([]*savedKeyspace, error) {
	if prefix == nil {
		prefix = wire.KeyspaceRoot().Start
	}
	inPlace := *j
	inPlace.plan = newPlan(j.manifest, prefix[1:], prefix[1:])
	found, _, gone, err := inPlace.readKeyspaces(ctx, inPlace.target, nil)
	for _, span := range gone {
		name := rowKey.FindSubmatch(span.Start[1+len(base.KeyspaceRoot):])[1]
		found = append(found, &savedKeyspace{name: string(name), prefix: span.Start})
	}
	return found, err
}
