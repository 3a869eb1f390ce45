package restore

import (
	"context"
	"strings"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

func TestOnlyChecksThatKeepFailingAreAnObstacle(t *testing.T) {
	f, timeout := &follower{replayer: replayer{state: &pb.ReplayState{}}}, context.DeadlineExceeded
	if got := f.noteCheck("", timeout, 0); got != "" {
		t.Errorf("after one timeout: %q", got)
	}
	if got := f.noteCheck("", timeout, maxLag+1); !strings.Contains(got, "unreadable") {
		t.Errorf("after lasting timeouts: %q", got)
	}
	f.state.Obstacle = f.noteCheck("damage", nil, 2*maxLag)
	if got := f.noteCheck("", timeout, 4*maxLag); got != "damage" {
		t.Errorf("a timeout has replaced the last result with %q", got)
	}
}
