package backup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strings"
	"time"
)

// A cluster and its copy have one id, and neither catalog knows the jobs of the other. So a running backup keeps a heartbeat in its
// folder, from before it chooses its base until its manifest exists (B3).

const (
	heartbeatPrefix, heartbeatSuffix = "alive-", ".tmp"
	// heartbeatLifetime outlasts the retries of a job that cannot reach the destination.
	heartbeatLifetime = 15 * time.Minute
)

// ErrBusy says that garbage cannot be told from the files that a running backup needs.
var ErrBusy = errors.New("a copy of the cluster, or its original, may be running a backup")

// WriteHeartbeat stores a heartbeat of a backup, and returns its name.
func WriteHeartbeat(ctx context.Context, s Storage, id string, now time.Time) (name string, _ error) {
	name = id + "/" + heartbeatPrefix + NewID(now) + heartbeatSuffix
	return name, forMarkers(s).Put(ctx, name, nil)
}

// Heartbeats returns the names of a backup's recent heartbeats.
func Heartbeats(ctx context.Context, s Storage, id string, now time.Time) (names []string, _ error) {
	entries, err := s.List(ctx, id)
	for _, e := range entries {
		text, found := strings.CutPrefix(e.Name, heartbeatPrefix)
		if at, err := ParseID(strings.TrimSuffix(text, heartbeatSuffix)); found && err == nil && now.Sub(at).Abs() < heartbeatLifetime {
			names = append(names, id+"/"+e.Name)
		}
	}
	return names, err
}

// checkAbandoned fails with ErrBusy if a backup that had no manifest a moment ago is running, or has finished since.
func checkAbandoned(ctx context.Context, s Storage, id string, now time.Time) error {
	heartbeats, err := Heartbeats(ctx, s, id, now)
	if err == nil && len(heartbeats) == 0 {
		if _, err = ReadManifest(ctx, s, id); errors.Is(err, fs.ErrNotExist) {
			return nil
		}
	}
	if err != nil {
		return err
	}
	return fmt.Errorf("%w (%s): give each cluster its own URL", ErrBusy, id)
}
