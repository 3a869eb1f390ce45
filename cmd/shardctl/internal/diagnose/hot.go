package diagnose

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

func newHot(o *env.Conn) *cobra.Command {
	c := &cobra.Command{
		Use:   "hot",
		Short: "Show the busiest shards, the busiest keys, or a heat map of the key space",
	}
	c.AddCommand(newHotShards(o), newHotKeys(o), newHotMap(o))
	return c
}

// measures are what shards can be ordered by.
var measures = []string{admin.ByRequests, admin.ByBytes, admin.ByCPU, admin.BySize}

// checkMeasure checks the flag --by against the measures that a verb has.
func checkMeasure(by string, measures []string) error {
	if slices.Contains(measures, by) {
		return nil
	}
	return cli.Usagef("--by %q: want %s", by, strings.Join(measures, ", "))
}

func newHotShards(o *env.Conn) *cobra.Command {
	var by string
	var limit uint32
	c := &cobra.Command{
		Use:   "shards",
		Short: "List the busiest shards",
		Long: `List the busiest shards. The figures come from the leaders' last reports, and are averages over about half a minute. A
shard is flagged if a single key has most of its load, because splitting such a shard does not help.`,
		Example: "  shardctl hot shards --by bytes --limit 5",
		RunE: func(c *cobra.Command, _ []string) error {
			if err := checkMeasure(by, measures); err != nil {
				return err
			}
			return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
				r, err := a.Top(ctx, limit, by)
				if err != nil {
					return err
				}
				return render.PrintList(c, o.JSON(), r.GetShards(), render.ToShardJSON, hotColumns)
			})
		},
	}
	c.Flags().StringVar(&by, "by", admin.ByRequests, strings.Join(measures, ", "))
	c.Flags().Uint32Var(&limit, "limit", 0, "maximum number of rows to list; 0 means 20")
	return c
}

// hotNote is what is special about a shard.
func hotNote(s *sharddv1.ShardInfo) string {
	var notes []string
	if k := render.UserKey(s.GetHotKey()); k != "" {
		notes = append(notes, "hot key "+k)
	}
	if s.GetMergingInto() != 0 {
		notes = append(notes, "merging into "+render.ShardName(s.GetMergingInto()))
	}
	return strings.Join(notes, ", ")
}

// hotKeyJSON is a busy key.
type hotKeyJSON struct {
	Key   string           `json:"key"`
	Share float64          `json:"share"` // of the shard's requests, at most
	Error float64          `json:"error"` // at least share less this
	Plain render.PlainJSON `json:"plain,omitempty"`
}

func newHotKeys(o *env.Conn) *cobra.Command {
	var limit uint32
	c := &cobra.Command{
		Use:   "keys SHARD",
		Short: "List the busiest keys of a shard",
		Long: `List the busiest keys of a shard, with each key's share of the shard's requests. The shard's leader samples the
requests. The share is an estimate, and its true value lies between the two figures shown.`,
		Example: "  shardctl hot keys s12",
		Args:    cobra.ExactArgs(1),
		RunE: o.RunOnID("shard", "s", func(ctx context.Context, a *admin.Client, c *cobra.Command, id uint64, asJSON bool) error {
			r, err := a.HotKeys(ctx, id, limit)
			if err != nil {
				return err
			}
			keys := []hotKeyJSON{}
			for _, k := range r.GetKeys() {
				keys = append(keys, hotKeyJSON{Key: render.UserKey(k.GetKey()), Share: k.GetShare(), Error: k.GetError(),
					Plain: render.PlainJSON{}.With("key", k.GetKey())})
			}
			out := map[string]any{"shard": render.ShardName(id), "node": render.NodeName(r.GetNodeId()), "sampled": r.GetSampled(), "keys": keys}
			return render.Print(c, asJSON, out, nil, hotKeysText(id, r))
		}),
	}
	c.Flags().Uint32Var(&limit, "limit", 0, "maximum number of rows to list; 0 means 20")
	return c
}

func hotKeysText(id uint64, r *sharddv1.HotKeysResponse) string {
	shard, leader := render.ShardName(id), render.NodeName(r.GetNodeId())
	if r.GetSampled() == 0 {
		return fmt.Sprintf("%s: its leader %s has sampled no requests recently\n", shard, leader)
	}
	if len(r.GetKeys()) == 0 {
		return fmt.Sprintf("%s: no key stands out in %d requests sampled at %s\n", shard, r.GetSampled(), leader)
	}
	return hotKeyColumns.Text(r.GetKeys()) + fmt.Sprintf("of %d requests of %s sampled at %s\n", r.GetSampled(), shard, leader)
}

type hotMapFlags struct {
	back    time.Duration
	by      string
	columns uint32
	rows    uint32
}

func newHotMap(o *env.Conn) *cobra.Command {
	var f hotMapFlags
	by := []string{admin.ByRequests, admin.ByBytes, admin.ByCPU}
	c := &cobra.Command{
		Use:   "map",
		Short: "Draw a heat map of the key space over time",
		Long: `Draw a heat map of the key space over time. Each row is a key range, and each column is a period of time. A darker
shade or a warmer colour means more load, and the legend gives the scale. A dot means that there is no data, and a
blank means that there was no load.

A horizontal line is a key range that is always busy. A diagonal line is a load that moves through the keys, and a
vertical line is a burst. Older data has a lower resolution.`,
		Example: `  shardctl hot map
  shardctl hot map --back 24h --by bytes`,
		RunE: func(c *cobra.Command, _ []string) error {
			if err := checkMeasure(f.by, by); err != nil {
				return err
			}
			if f.back < time.Minute {
				return cli.Usagef("--back %s: want a minute or more", f.back)
			}
			return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
				width, req := f.fit(cli.Size(c.OutOrStdout()))
				m, err := a.HotMap(ctx, req)
				if err != nil {
					return err
				}
				return render.Printf(c, o.JSON(), toHotMapJSON(m), "%s\n", strings.Join(drawHotMap(m, width, cli.Terminal(c.OutOrStdout())), "\n"))
			})
		},
	}
	fl := c.Flags()
	fl.DurationVar(&f.back, "back", time.Hour, "how far back")
	fl.StringVar(&f.by, "by", admin.ByRequests, strings.Join(by, ", "))
	fl.Uint32Var(&f.columns, "columns", 0, "number of time periods; 0 fits the terminal's width")
	fl.Uint32Var(&f.rows, "rows", 0, "number of key ranges; 0 fits the terminal's height")
	return c
}

// Columns and rows of a map that are not cells.
const (
	mapLabel   = 20 // longest key that is shown
	mapNow     = 8  // the latest figure of each row
	mapMargins = 6  // title, time axis, legend, prompt
)

// fit is the width to draw for and the request for a map that fits in it; columns and rows are 0 off a terminal.
func (f *hotMapFlags) fit(columns, rows int) (width int, req *sharddv1.HotMapRequest) {
	if columns == 0 {
		columns, rows = 100, 30
	}
	req = &sharddv1.HotMapRequest{BackMs: uint64(f.back.Milliseconds()), By: f.by, Columns: f.columns, Rows: f.rows}
	req.Columns = cmp.Or(req.Columns, uint32(max(columns-mapLabel-mapNow-3, 10)))
	req.Rows = cmp.Or(req.Rows, uint32(min(max(rows-mapMargins, 5), 48)))
	return columns, req
}

// hotMapJSON has a row of cells for each range of keys, a cell for each span of time, null where nothing is known.
type hotMapJSON struct {
	Unit   string           `json:"unit"`
	Bounds []string         `json:"bounds"` // of the rows, one more than there are
	Times  []string         `json:"times"`  // ends of the columns, RFC 3339
	Cells  [][]*float64     `json:"cells"`
	Plain  render.PlainJSON `json:"plain,omitempty"`
}

func toHotMapJSON(m *sharddv1.HotMapResponse) hotMapJSON {
	out := hotMapJSON{Unit: m.GetUnit(), Bounds: render.ListOf(m.GetBounds(), mapKey), Times: render.ListOf(m.GetTimes(), render.RFC3339),
		Cells: [][]*float64{}, Plain: render.PlainJSON{}.WithList("bounds", m.GetBounds())}
	for _, row := range mapRows(m) {
		cells := make([]*float64, len(row))
		for i := range row {
			if row[i] >= 0 {
				cells[i] = &row[i]
			}
		}
		out.Cells = append(out.Cells, cells)
	}
	return out
}

// mapRows are the cells row by row; a response that is cut short has fewer.
func mapRows(m *sharddv1.HotMapResponse) [][]float64 {
	var rows [][]float64
	n := len(m.GetTimes())
	for i := 0; n > 0 && i+1 < len(m.GetBounds()) && (i+1)*n <= len(m.GetCells()); i++ {
		rows = append(rows, m.GetCells()[i*n:(i+1)*n])
	}
	return rows
}

// mapKey is a row's bound: "" is either end of the user's keys.
func mapKey(k []byte) string {
	if len(k) > 1 && k[0] == render.SpaceSystem {
		return "system " + cli.Quote(k[1:])
	}
	return render.UserKey(k)
}

// Shades of a map, coldest first, each a constant factor above the one before: background colours of the 256 that
// terminals have, or blocks. The hottest is the largest value of the map.
var (
	mapColours = []int{17, 18, 54, 91, 127, 162, 197, 203, 209, 215, 222, 229}
	mapBlocks  = []rune("░▒▓█")
)

// Factors from shade to shade: the scales reach down to about a 175th and a 64th of the largest value.
const (
	colourFactor = 1.6
	blockFactor  = 4
)

// drawHotMap draws a map in so many columns.
func drawHotMap(m *sharddv1.HotMapResponse, width int, colours bool) []string {
	rows := mapRows(m)
	if len(rows) == 0 {
		return []string{"no load has been recorded yet: the placement driver starts recording when it starts"}
	}
	most := 0.0
	for _, row := range rows {
		most = max(most, slices.Max(row))
	}
	label := 0
	for i := range rows {
		label = max(label, utf8.RuneCountInString(mapLabelOf(m, i)))
	}
	label = min(label, mapLabel)
	room := max(width-label-mapNow-3, 1)
	cells := min(len(m.GetTimes()), room)
	lines := []string{fmt.Sprintf("%s  %s", strings.Repeat(" ", label), mapTitle(m))}
	for i, row := range rows {
		line := render.Pad(mapLabelOf(m, i), label) + "  " + mapCells(row[len(row)-cells:], most, colours)
		lines = append(lines, strings.TrimRight(line+"  "+mapValue(lastKnown(row), m.GetUnit()), " "))
	}
	lines = append(lines, strings.TrimRight(strings.Repeat(" ", label+2)+timeAxis(m.GetTimes()[len(m.GetTimes())-cells:]),
		" "))
	return append(lines, strings.Repeat(" ", label+2)+mapLegend(most, m.GetUnit(), colours))
}

// mapLabelOf is the key that a row begins with.
func mapLabelOf(m *sharddv1.HotMapResponse, row int) string {
	return cmp.Or(mapKey(m.GetBounds()[row]), "first")
}

func mapTitle(m *sharddv1.HotMapResponse) string {
	times := m.GetTimes()
	each := time.Duration(0)
	if len(times) > 1 {
		each = render.Millis((times[len(times)-1] - times[0]) / uint64(len(times)-1))
	}
	return fmt.Sprintf("%s by key range, a column is %s, the last figure is the latest", m.GetUnit(),
		render.Duration(each.Round(time.Second)))
}

// shadeOf is the shade of a value, from 1; 0 is none, -1 unknown.
func shadeOf(v, most float64, shades int, factor float64) int {
	switch {
	case v < 0:
		return -1
	case v == 0 || most <= 0:
		return 0
	}
	// The hottest shade ends at the largest value; a little slack for rounding.
	below := math.Floor(math.Log(most/v)/math.Log(factor) + 1e-9)
	return max(shades-int(below), 1)
}

func mapCells(row []float64, most float64, colours bool) string {
	var b strings.Builder
	last := -2 // background in force
	for _, v := range row {
		if !colours {
			switch s := shadeOf(v, most, len(mapBlocks), blockFactor); s {
			case -1:
				b.WriteRune('·')
			case 0:
				b.WriteByte(' ')
			default:
				b.WriteRune(mapBlocks[s-1])
			}
			continue
		}
		s := shadeOf(v, most, len(mapColours), colourFactor)
		if s != last && (s > 0 || last > 0) {
			b.WriteString(background(s))
		}
		last = s
		if s < 0 {
			b.WriteRune('·')
		} else {
			b.WriteByte(' ')
		}
	}
	if last > 0 {
		b.WriteString(background(0))
	}
	return b.String()
}

// background switches to the background of a shade, or back to the terminal's own.
func background(shade int) string {
	if shade <= 0 {
		return "\x1b[0m"
	}
	return fmt.Sprintf("\x1b[48;5;%dm", mapColours[shade-1])
}

func lastKnown(row []float64) float64 {
	for i := len(row) - 1; i >= 0; i-- {
		if row[i] >= 0 {
			return row[i]
		}
	}
	return -1
}

// mapValue is a figure of the map without its unit, unless that says bytes or is a part of a core.
func mapValue(v float64, unit string) string {
	switch {
	case v < 0:
		return "-"
	case strings.Contains(unit, admin.ByBytes):
		return cli.Bytes(uint64(v))
	case strings.HasPrefix(unit, microseconds):
		return render.Cores(v / 1e6)
	}
	return render.Rate(v)
}

// microseconds begins the unit of the processor's load.
const microseconds = "microseconds"

// mapUnit is the unit that goes with the figures of mapValue.
func mapUnit(unit string) string {
	switch {
	case strings.HasPrefix(unit, microseconds):
		return "of a core"
	case strings.HasPrefix(unit, admin.ByBytes):
		return strings.TrimSpace(strings.TrimPrefix(unit, admin.ByBytes))
	}
	return unit
}

// timeAxis writes the time of day under every twelfth column or so, for the end of the column.
func timeAxis(times []uint64) string {
	const every = 12
	line := []rune{}
	for i := 0; i < len(times); i += every {
		text := "|" + time.UnixMilli(int64(times[i])).Format("15:04")
		if i+len(text) > len(times)+mapNow {
			break
		}
		for len(line) < i {
			line = append(line, ' ')
		}
		line = append(line, []rune(text)...)
	}
	return string(line)
}

func mapLegend(most float64, unit string, colours bool) string {
	if most <= 0 {
		return "no load"
	}
	if colours {
		var b strings.Builder
		for i := range mapColours {
			b.WriteString(background(i+1) + " ")
		}
		least := most / math.Pow(colourFactor, float64(len(mapColours)-1))
		return fmt.Sprintf("up to %s %s\x1b[0m %s %s", mapValue(least, unit), b.String(), mapValue(most, unit), mapUnit(unit))
	}
	var parts []string
	for i, r := range mapBlocks {
		top := most / math.Pow(blockFactor, float64(len(mapBlocks)-1-i))
		parts = append(parts, fmt.Sprintf("%c up to %s", r, mapValue(top, unit)))
	}
	return strings.Join(parts, "  ") + " " + mapUnit(unit)
}

type shard = *sharddv1.ShardInfo

// hotColumns are the columns of "hot shards", and of the shards in "top".
var hotColumns = render.Columns[shard]{
	{Header: "SHARD", Value: func(s shard) string { return render.ShardName(s.GetShardId()) }},
	{Header: "LEADER", Value: func(s shard) string { return render.NodeName(s.GetLeader()) }},
	{Header: "REQ/S", Value: func(s shard) string { return render.Requests(s.GetLoad()) }},
	{Header: "READS", Value: func(s shard) string { return render.Rate(s.GetLoad().GetReads()) }, OnlyIf: hasLoad},
	{Header: "WRITES", Value: func(s shard) string { return render.Rate(s.GetLoad().GetWrites()) }, OnlyIf: hasLoad},
	{Header: "BYTES/S", Value: func(s shard) string { return render.LoadBytes(s.GetLoad()) }},
	{Header: "CPU", Value: func(s shard) string { return render.LoadCPU(s.GetLoad()) }},
	{Header: "SIZE", Value: func(s shard) string { return cli.Bytes(s.GetSizeBytes()) }},
	{Header: "KEYS", Value: render.KeyRange},
	{Header: "", Value: hotNote},
}

func hasLoad(s shard) bool { return s.GetLoad() != nil }

var hotKeyColumns = render.Columns[*sharddv1.HotKey]{
	{Header: "AT LEAST", Value: func(k *sharddv1.HotKey) string { return render.Percent(max(k.GetShare()-k.GetError(), 0)) }},
	{Header: "AT MOST", Value: func(k *sharddv1.HotKey) string { return render.Percent(k.GetShare()) }},
	{Header: "KEY", Value: func(k *sharddv1.HotKey) string { return render.UserKey(k.GetKey()) }},
}
