package catalog

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strconv"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// Users may have keys of their own below base.KeyspaceRoot, and such a key can look like that of a row: the date in
// _etcd/backup/20261227/config is a valid id. So the form of a key never shows that a keyspace exists. Rows belong to a keyspace if
// the catalog names their id, or if the content of one of them shows it. That is normally the head. Older releases wrote the head
// last in a restore and deleted it first, so rows that they have left behind are recognized by the other tables.

// headTable is the letter of the head row.
const headTable = 'z'

// Recognize reports whether a row has a content that only a keyspace writes. The suffix is the part of its key after the id and
// the slash. Rows of the tables that hold too little to tell, such as leases, are never recognized.
func Recognize(suffix, value []byte) bool {
	if len(suffix) == 0 {
		return false
	}
	switch suffix[0] {
	case rows.TableCurrent:
		m, _, err := rows.DecodeMeta(value)
		return err == nil && plausible(m) && bytes.Equal(value, m.Append(nil))
	case rows.TableVersions:
		m, _, err := rows.DecodeMeta(value)
		return err == nil && plausible(m) && bytes.HasSuffix(suffix, rows.AppendPosition(nil, m.At))
	case rows.TableChanges:
		c, err := rows.DecodeChange(value)
		return err == nil && plausible(c.Meta) && bytes.Equal(suffix[1:], rows.AppendPosition(nil, c.At))
	case headTable:
		h, err := rows.DecodeHead(value, 0)
		return err == nil && len(suffix) == 1 && h.State >= rows.Active && h.State <= rows.Damaged
	}
	return false
}

func plausible(m rows.Meta) bool { return m.Create > 0 && m.Create <= m.At.Rev && m.Version >= 0 }

// IdsOf returns the ids below the prefix of a name whose rows are recognized as those of a keyspace. It ignores the catalog.
func (s *Catalog) IdsOf(ctx context.Context, name string) (ids []uint64, err error) {
	prefix := base.KeyspacePrefix(name)
	keys := s.newSeeker(prefix)
	err = keys.eachChild(ctx, func(child string) error {
		id, err := strconv.ParseUint(child, 16, 32)
		if err != nil || child != fmt.Sprintf("%08x", id) {
			return nil
		}
		found, err := recognizeAny(ctx, keys, rows.New(s.cfg.Router, name, id))
		if found {
			ids = append(ids, id)
		}
		return err
	})
	return ids, err
}

// Recognizes reports whether the rows of some tables are recognized as those of a keyspace. It ignores the catalog.
func (s *Catalog) Recognizes(ctx context.Context, r rows.Tables) (bool, error) {
	return recognizeAny(ctx, s.newSeeker(r.Prefix[1:]), r)
}

// recognizeAny tests the first row of each table that Recognize knows.
func recognizeAny(ctx context.Context, keys *seeker, r rows.Tables) (bool, error) {
	for _, table := range []byte{rows.TableCurrent, rows.TableVersions, rows.TableChanges, headTable} {
		key, err := keys.seek(ctx, r.Key(table, 0))
		if err != nil {
			return false, err
		}
		if !r.Table(table).Contains(key) {
			continue
		}
		found, err := r.Get(ctx, rows.AtLeader, key)
		if err != nil {
			return false, err
		}
		if Recognize(key[len(r.Prefix):], found[0].Value) {
			return true, nil
		}
	}
	return false, nil
}

// HasRows reports whether any row has the prefix of some tables.
func HasRows(ctx context.Context, r rows.Tables) (bool, error) {
	for _, err := range r.Router.Scan(ctx, r.Prefix, base.PrefixEnd(r.Prefix), router.ScanOptions{Limit: 1, KeysOnly: true}) {
		return err == nil, err
	}
	return false, nil
}

// Children returns the distinct names that follow a prefix of user keys and end with a slash.
func (s *Catalog) Children(ctx context.Context, prefix []byte) (names []string, err error) {
	err = s.newSeeker(prefix).eachChild(ctx, func(name string) error {
		names = append(names, name)
		return nil
	})
	return names, err
}

// seekerPage is how many keys a seeker reads at once. Many small groups of keys then need few requests.
const seekerPage = 64

// seeker finds keys below a prefix, in ascending order.
type seeker struct {
	router *router.Router
	span   wire.Span
	page   [][]byte // the keys that were read and not passed yet
	ended  bool     // no key follows the page
}

func (s *Catalog) newSeeker(prefix []byte) *seeker {
	return &seeker{router: s.cfg.Router, span: rows.PrefixSpan(prefix)}
}

// seek returns the first routing key at or after from, or nil. from must not be below that of an earlier call.
func (s *seeker) seek(ctx context.Context, from []byte) ([]byte, error) {
	passed, _ := slices.BinarySearchFunc(s.page, from, bytes.Compare)
	s.page = s.page[passed:]
	if len(s.page) == 0 && !s.ended && s.span.Contains(from) {
		for row, err := range s.router.Scan(ctx, from, s.span.End, router.ScanOptions{Limit: seekerPage, KeysOnly: true}) {
			if err != nil {
				return nil, err
			}
			s.page = append(s.page, bytes.Clone(row.Key))
		}
		s.ended = len(s.page) < seekerPage
	}
	if len(s.page) == 0 {
		return nil, nil
	}
	return s.page[0], nil
}

// eachChild calls visit for each name that follows the prefix and ends with a slash. visit may seek among the keys of that name.
func (s *seeker) eachChild(ctx context.Context, visit func(name string) error) error {
	for from := s.span.Start; ; {
		key, err := s.seek(ctx, from)
		if err != nil || key == nil {
			return err
		}
		name, _, isChild := bytes.Cut(key[len(s.span.Start):], []byte("/"))
		if !isChild {
			from = wire.SpanOf(key).End
			continue
		}
		if err := visit(string(name)); err != nil {
			return err
		}
		from = base.PrefixEnd(key[:len(s.span.Start)+len(name)+1])
	}
}
