package transfer

import (
	"bytes"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
)

// badRowsInJSON bounds the list of rows that do not fit, which JSON holds in memory. Text names all of them.
const badRowsInJSON = 1000

// rowProgress tells how far an export or import is: on a terminal as it goes, and at its end.
type rowProgress struct {
	c     *cobra.Command
	verb  string
	began time.Time
	shown time.Time
	on    *cli.Screen
	rows  int64
	bytes int64

	expiring, resumed      int64                   // of rows
	expired, leased, bad   int64                   // left out
	ofKeyspaces, different int64                   // left out
	leases                 int64                   // of an import into a keyspace
	users                  *sharddv1.KeyspaceUsers // of the same; may be nil
	keyspace               *sharddv1.KeyspaceInfo
	activated              []*sharddv1.KeyspaceInfo // whose rows a file had
	kept                   []string                 // keyspaces whose rows were left out, because the cluster has them
	badRows                []map[string]any
	revision               int64 // of an etcd that is read
	hashChecked            *bool // of its file
	oneMoment              *bool // of the rows of an export
}

func newRowProgress(c *cobra.Command, verb string) *rowProgress {
	now := time.Now()
	return &rowProgress{c: c, verb: verb, began: now, shown: now, on: cli.NewScreen(c.ErrOrStderr())}
}

func (p *rowProgress) add(rows, bytes int) {
	p.rows, p.bytes = p.rows+int64(rows), p.bytes+int64(bytes)
	if p.on != nil && p.rows%256 < int64(rows) && time.Since(p.shown) > 500*time.Millisecond {
		p.shown = time.Now()
		_ = p.on.Draw([]string{p.String()}) // nothing depends on it
	}
}

// addBad counts a row that does not fit, and with show names it at once.
func (p *rowProgress) addBad(key []byte, why error, show bool) {
	const shownBytes = 256
	key = key[:min(len(key), shownBytes)]
	if p.bad++; p.bad <= badRowsInJSON {
		p.badRows = append(p.badRows, render.WithKey(map[string]any{"error": why.Error()}, bytes.Clone(key)))
	}
	if show {
		p.on = nil // it would draw over the line
		fmt.Fprintf(p.c.ErrOrStderr(), "key %q: %v\n", key, why)
	}
}

// String is the state in a line.
func (p *rowProgress) String() string {
	took := max(time.Since(p.began), time.Millisecond)
	return fmt.Sprintf("%s %s, %s in %s (%s rows/s)", p.verb, base.Count(p.rows, "row"), cli.Bytes(uint64(p.bytes)), render.Duration(took),
		render.Rate(float64(p.rows)/took.Seconds()))
}

// end says how many rows there were: on standard error, or as JSON on standard output.
func (p *rowProgress) end(asJSON bool) error {
	out, lines := map[string]any{"rows": p.rows, "bytes": p.bytes}, []string{p.String()}
	for _, n := range []struct {
		value      int64
		name, text string
	}{
		{p.revision, "revision", "revision of etcd"},
		{p.expiring, "expiring", "rows that expire"},
		{p.resumed, "resumed_rows", "stored before an interruption"},
		{p.expired, "expired", "left out, expired already"},
		{p.leased, "leased", "left out, with a lease"},
		{p.different, "different", "left out, different in the cluster"},
		{p.leases, "leases", "leases"},
		{int64(len(p.users.GetUsers())), "users", "users"},
		{int64(len(p.users.GetRoles())), "roles", "roles"},
		{p.ofKeyspaces, "keyspace_rows", "left out, rows of keyspaces"},
		{p.bad, "bad", "rows that are too large"},
	} {
		if n.value != 0 {
			out[n.name], lines = n.value, append(lines, fmt.Sprintf("  %s: %d", n.text, n.value))
		}
	}
	if p.bad > 0 {
		out["bad_rows"] = p.badRows
	}
	if k := p.keyspace; k != nil {
		out["keyspace"], lines = map[string]any{"name": k.Name, "revision": k.Revision}, append(lines, activeText(k))
	}
	var activated []map[string]any
	for _, k := range p.activated {
		activated, lines = append(activated, map[string]any{"name": k.Name, "revision": k.Revision}), append(lines, activeText(k))
		out["keyspaces"] = activated
	}
	for _, name := range p.kept {
		out["keyspaces_kept"] = p.kept
		lines = append(lines, fmt.Sprintf("keyspace %[1]s exists and stays as it is; to take it from the file, run "+
			"`shardctl keyspace delete %[1]s` and import again", name))
	}
	if p.hashChecked != nil {
		out["hash_checked"] = *p.hashChecked
	}
	if p.oneMoment != nil {
		out["one_moment"] = *p.oneMoment
	}
	if asJSON {
		return cli.JSON(p.c.OutOrStdout(), out)
	}
	if p.on != nil {
		return p.on.Draw(lines)
	}
	_, err := fmt.Fprintln(p.c.ErrOrStderr(), strings.Join(lines, "\n"))
	return err
}
