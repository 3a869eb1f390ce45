package diagnose

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	tea "charm.land/bubbletea/v2"
	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

func newTop(o *env.Conn) *cobra.Command {
	var by string
	var once bool
	var every time.Duration
	var shards uint32
	c := &cobra.Command{
		Use:   "top",
		Short: "Show a live view of the nodes and the busiest shards",
		Long: `Show a full-screen view of the nodes and the busiest shards, and refresh it every second. With --once, or if standard
output is not a terminal, the view is printed once.

Press r, b, c or s to sort the shards by requests, bytes, CPU or size. Press the space bar to pause the display, and q
to quit.`,
		Example: `  shardctl top
  shardctl top --by cpu --once`,
		RunE: func(c *cobra.Command, _ []string) error {
			if err := checkMeasure(by, measures); err != nil {
				return err
			}
			if every < 100*time.Millisecond {
				return cli.Usagef("--every %s: want 100ms or more", every)
			}
			if columns, _ := cli.Size(c.OutOrStdout()); !o.JSON() && !once && columns > 0 && env.CanAsk(c.InOrStdin()) {
				return watchTop(o, c, by, every)
			}
			return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
				t, err := a.Top(ctx, shards, by)
				if err != nil {
					return err
				}
				return render.Print(c, o.JSON(), topJSON(t), nil, topText(t))
			})
		},
	}
	c.Flags().StringVar(&by, "by", admin.ByRequests, "sort the shards by "+strings.Join(measures, ", "))
	c.Flags().BoolVar(&once, "once", false, "print the view once and exit")
	c.Flags().DurationVar(&every, "every", time.Second, "refresh interval")
	c.Flags().Uint32Var(&shards, "shards", 0, "number of shards to print with --once; 0 means 20")
	return c
}

func topJSON(t *sharddv1.TopResponse) map[string]any {
	return map[string]any{"shard_count": t.GetShardCount(), "load": render.ToLoadJSON(t.GetTotal()),
		"nodes": render.ListOf(t.GetNodes(), render.ToNodeJSON), "shards": render.ListOf(t.GetShards(), render.ToShardJSON)}
}

func topText(t *sharddv1.TopResponse) string {
	nodes := slices.DeleteFunc(slices.Clone(t.GetNodes()), render.Removed)
	return topSum(t) + "\n\n" + topNodeColumns.Text(nodes) + "\n" + hotColumns.Text(t.GetShards())
}

// topSum is the cluster in one line.
func topSum(t *sharddv1.TopResponse) string {
	up, all := render.NodesUp(t.GetNodes())
	l := t.GetTotal()
	return fmt.Sprintf("%d of %d nodes up, %d shards, %s requests/s (%s reads, %s writes), %s", up, all,
		t.GetShardCount(), render.Requests(l), render.Rate(l.GetReads()), render.Rate(l.GetWrites()), render.LoadBytes(l))
}

// watchTop shows the live view until the user ends it.
func watchTop(o *env.Conn, c *cobra.Command, by string, every time.Duration) error {
	a, err := o.OpenAdmin()
	if err != nil {
		return o.Explain(c.Context(), err)
	}
	defer a.Close()
	ask := func(by string, shards uint32) (*sharddv1.TopResponse, error) {
		ctx, cancel := context.WithTimeout(c.Context(), o.Timeout)
		defer cancel()
		return a.Top(ctx, shards, by)
	}
	m := &topModel{ask: ask, now: time.Now, topScreen: topScreen{by: by, every: every, width: 80, height: 24}}
	p := tea.NewProgram(m, tea.WithContext(c.Context()), tea.WithInput(c.InOrStdin()), tea.WithOutput(c.OutOrStdout()),
		tea.WithoutSignalHandler())
	_, err = p.Run()
	if errors.Is(err, tea.ErrProgramKilled) && c.Context().Err() != nil {
		return nil // ended from outside, with the terminal restored
	}
	if err != nil {
		return fmt.Errorf("show the screen: %w", err)
	}
	return o.Explain(c.Context(), m.fatal)
}

// The live view of "shardctl top": ask, draw, wait, ask again, until the user ends it. The drawing is a function of what
// was last answered, so that a test can look at it without a terminal.

// topScreen is what the view shows.
type topScreen struct {
	by            string
	every         time.Duration
	width, height int
	last          *sharddv1.TopResponse // nil before the first response
	at            time.Time             // of the last response
	trouble       error                 // why the last request got none
	held          bool
}

// topModel is a topScreen that asks and listens.
type topModel struct {
	topScreen
	ask    func(by string, shards uint32) (*sharddv1.TopResponse, error)
	now    func() time.Time
	asking bool
	fatal  error // ends the view: asking again would fail in the same way
}

type (
	topResponse struct {
		by  string
		t   *sharddv1.TopResponse
		err error
	}
	topTick struct{}
)

func (m *topModel) Init() tea.Cmd { return tea.Batch(m.question(), m.tick()) }

// question asks once, unless the last request is still out.
func (m *topModel) question() tea.Cmd {
	if m.asking {
		return nil
	}
	m.asking = true
	by, shards := m.by, uint32(max(m.height, 20))
	return func() tea.Msg {
		t, err := m.ask(by, shards)
		return topResponse{by, t, err}
	}
}

func (m *topModel) tick() tea.Cmd {
	return tea.Tick(m.every, func(time.Time) tea.Msg { return topTick{} })
}

func (m *topModel) Update(msg tea.Msg) (tea.Model, tea.Cmd) {
	switch msg := msg.(type) {
	case tea.WindowSizeMsg:
		m.width, m.height = msg.Width, msg.Height
	case topTick:
		if m.held {
			return m, m.tick()
		}
		return m, tea.Batch(m.question(), m.tick())
	case topResponse:
		m.asking = false
		switch {
		case msg.err != nil && !env.Retryable(msg.err):
			m.fatal = msg.err
			return m, tea.Quit
		case msg.err != nil:
			m.trouble = msg.err
		case msg.by != m.by:
			return m, m.question() // the order was changed in between
		default:
			m.last, m.at, m.trouble = msg.t, m.now(), nil
		}
	case tea.KeyPressMsg:
		return m, m.key(msg.String())
	}
	return m, nil
}

func (m *topModel) key(k string) tea.Cmd {
	switch k {
	case "q", "esc", "ctrl+c":
		return tea.Quit
	case "space":
		m.held = !m.held
		return nil
	}
	for _, by := range measures {
		if k == by[:1] && by != m.by {
			m.by = by
			return m.question()
		}
	}
	return nil
}

func (m *topModel) View() tea.View {
	v := tea.NewView(strings.Join(m.lines(m.now()), "\n"))
	v.AltScreen = true
	return v
}

// lines returns the screen, at most height lines of at most width columns. Nodes take at most half of it; if they do not
// all fit, it shows the busiest.
func (s *topScreen) lines(now time.Time) []string {
	head, foot := s.frame(now)
	lines := []string{head, ""}
	if s.last == nil {
		text := "asking ..."
		if s.trouble != nil {
			text = s.trouble.Error()
		}
		return s.cut(append(lines, text), foot)
	}
	room := s.height - 6 // head, blank, two headers, blank, foot
	nodes := slices.DeleteFunc(slices.Clone(s.last.GetNodes()), render.Removed)
	if most := max(room/2, 3); len(nodes) > most {
		slices.SortStableFunc(nodes, func(a, b *sharddv1.NodeInfo) int { return busier(a, b, s.by) })
		nodes = nodes[:most]
	}
	lines = append(lines, topNodeColumns.Lines(nodes)...)
	lines = append(lines, "")
	shards := s.last.GetShards()
	if most := max(room-len(nodes), 1); len(shards) > most {
		shards = shards[:most]
	}
	lines = append(lines, hotColumns.Lines(shards)...)
	return s.cut(lines, foot)
}

// frame is the first and the last line.
func (s *topScreen) frame(now time.Time) (head, foot string) {
	head = "shardd"
	if s.last != nil {
		head = topSum(s.last)
	}
	state := "live"
	switch {
	case s.held:
		state = "held"
	case s.trouble != nil && s.last != nil:
		state = fmt.Sprintf("no response for %s, retrying", render.Clock(now.Sub(s.at)))
	}
	return head, fmt.Sprintf("%s by %s   r requests  b bytes  c cpu  s size   space pause  q quit", state, s.by)
}

// cut fits lines to the screen, the foot on its last line.
func (s *topScreen) cut(lines []string, foot string) []string {
	if most := max(s.height-1, 1); len(lines) > most {
		lines = lines[:most]
	}
	for len(lines) < s.height-1 {
		lines = append(lines, "")
	}
	lines = append(lines, foot)
	for i, l := range lines {
		lines[i] = cli.Truncate(l, s.width)
	}
	return lines
}

// busier orders nodes by load, the busier first.
func busier(a, b *sharddv1.NodeInfo, by string) int {
	value := func(n *sharddv1.NodeInfo) float64 {
		switch l := n.GetLoad(); by {
		case admin.ByBytes:
			return l.GetReadBytes() + l.GetWriteBytes()
		case admin.ByCPU:
			return float64(n.GetCpuMillis())
		case admin.BySize:
			return float64(n.GetShardBytes())
		default:
			return l.GetReads() + l.GetWrites()
		}
	}
	return cmp.Compare(value(b), value(a))
}

type node = *sharddv1.NodeInfo

var topNodeColumns = render.Columns[node]{
	{Header: "NODE", Value: func(n node) string { return render.NodeTitle(render.NodeName(n.GetNodeId()), n.GetName()) }},
	{Header: "UP", Value: func(n node) string { return render.Either(n.GetAlive(), "yes", "NO") }},
	{Header: "REQ/S", Value: func(n node) string { return render.Requests(n.GetLoad()) }},
	{Header: "BYTES/S", Value: func(n node) string { return render.LoadBytes(n.GetLoad()) }},
	{Header: "CPU", Value: render.NodeCPU},
	{Header: "LEADERS", Value: func(n node) string { return fmt.Sprint(n.GetLeaders()) }},
	{Header: "REPLICAS", Value: func(n node) string { return fmt.Sprint(n.GetReplicas()) }},
	{Header: "SIZE", Value: func(n node) string { return cli.Bytes(n.GetShardBytes()) }},
	{Header: "FREE", Value: render.DiskFree},
	{Header: "STATE", Value: render.NodeState},
}
