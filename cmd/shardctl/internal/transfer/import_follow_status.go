package transfer

import (
	"fmt"
	"io"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
)

// statusInterval is the time between two lines of status, unless they go to a terminal.
const statusInterval = 10 * time.Second

// followStatus shows the progress and the lag of a followedImport.
type followStatus struct {
	w     io.Writer
	on    *cli.Screen // nil if w is not a terminal
	shown time.Time

	newest  int64     // the last revision that etcd has reported
	current time.Time // all changes before this time are stored
}

func newFollowStatus(w io.Writer) followStatus {
	return followStatus{w: w, on: cli.NewScreen(w), current: time.Now()}
}

func (s *followStatus) show(state *sharddv1.FollowedImport) {
	at := state.Position
	line := fmt.Sprintf("%s: %s, %s at revision %d; lag %s, %s", render.Either(at.Copied, "following", "copying"),
		base.Count(state.Keys, "key"), cli.Bytes(uint64(state.Keyspace.GetBytes())), at.Revision,
		render.Duration(time.Since(s.current)), base.Count(max(0, s.newest-at.Revision), "revision"))
	if s.on != nil {
		_ = s.on.Draw([]string{line}) // nothing depends on it
	} else if time.Since(s.shown) >= statusInterval {
		s.shown = time.Now()
		fmt.Fprintln(s.w, line)
	}
}

// above returns a writer for lines that stay above the status.
func (s *followStatus) above() io.Writer {
	if s.on != nil {
		_ = s.on.Draw(nil)
	}
	return s.w
}
