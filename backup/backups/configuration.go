package backups

import (
	"context"
	"fmt"
	"regexp"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/placement"
)

// addConfiguration gives a backup of all keys what admins have set for the cluster. A backup of a range gets nothing, because it
// may be handed to the owner of that range. Paused parts of the placement driver are left out: a pause is for one occasion.
func (s *Service) addConfiguration(ctx context.Context, m *backup.Manifest) error {
	if !m.Equal(backup.Span{}) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	dir := placement.NewDirectory(s.cfg.Meta)
	rules, err := dir.Rules(ctx)
	if err != nil {
		return err
	}
	b, err := dir.Balance(ctx)
	if err != nil {
		return fmt.Errorf("read the cluster settings: %w", err)
	}
	c := &pb.BackupConfiguration{RulesYaml: rules.YAML, Limits: &pb.BalanceLimits{
		Operators: b.Operators, NodeSnapshots: b.NodeSnapshots, NodeTransfers: b.NodeTransfers,
		DownAfterMs: uint64(b.DownAfter.Milliseconds()), SplitBytes: b.SplitBytes, MergeBytes: b.MergeBytes,
		MergeAgeMs: uint64(b.MergeAge.Milliseconds()), SplitRequests: b.SplitRequests,
	}}
	document, err := dir.Access(ctx)
	if err == nil && document.Version != 0 {
		c.AccessYaml, err = withoutVersion(document.YAML)
	}
	if err != nil {
		return fmt.Errorf("read the access document: %w", err)
	}
	return m.SetConfiguration(c)
}

// withoutVersion returns an access document that any cluster accepts. It keeps the comments if the layout allows that.
func withoutVersion(text string) (string, error) {
	d, err := access.Parse("access document", []byte(text))
	if err != nil {
		return "", err
	}
	d.Version = 0
	plain := string(d.Marshal())
	text = regexp.MustCompile(`(?m)^version:.*\n?`).ReplaceAllString(text, "")
	if again, err := access.Parse("access document", []byte(text)); err != nil || string(again.Marshal()) != plain {
		return plain, nil
	}
	return text, nil
}
