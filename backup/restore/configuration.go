package restore

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/placement"
)

// A restore with the backup's configuration has three more steps. Each is idempotent, so a resumed restore repeats them.
//
//	Check      before anything changes, all three parts go through a dry run
//	Placement  the cluster settings and the rules are applied before the rows, because they decide where shards begin and live
//	Access     the access document is applied after the rows, so that programs stay out of a new cluster until it is complete
//
// A part that the backup's cluster had not set stays as it is. In particular, a restore never removes an access document.

const byHand = "Or restore without --with-configuration, and apply the parts by hand: `--dry-run -o json` prints them"

// Admin is the part of the node's AdminService with which a restore applies a configuration, in the name of its caller.
type Admin interface {
	SetBalance(context.Context, *pb.SetBalanceRequest) (*pb.SetBalanceResponse, error)
	ApplyZones(context.Context, *pb.ApplyZonesRequest) (*pb.ApplyZonesResponse, error)
	ApplyAccess(context.Context, *pb.ApplyAccessRequest) (*pb.ApplyAccessResponse, error)
}

// readConfiguration sets j.configuration if the request needs it.
func (j *job) readConfiguration() (err error) {
	if !j.req.WithConfiguration && !j.req.DryRun {
		return nil
	}
	if j.configuration, err = j.manifest.Configuration(); err != nil {
		return errcode.Status(err)
	}
	switch {
	case !j.req.WithConfiguration:
	case len(j.req.Prefix)+len(j.req.ToPrefix) > 0 || j.req.OnlyKeyspaces:
		return status.Error(codes.InvalidArgument, "the configuration is that of the whole cluster, so it cannot be restored with a "+
			"prefix or a single keyspace")
	case j.isUnauthenticated():
		return status.Errorf(codes.FailedPrecondition, "backup %s is not encrypted although this node has backup-key-file, so anybody "+
			"who can write to the location could have chosen its admins: choose an encrypted backup. %s", j.manifest.ID, byHand)
	case j.configuration == nil:
		return status.Errorf(codes.FailedPrecondition, "backup %s has no configuration, because it covers only a range of keys or an "+
			"older release has made it: restore it without --with-configuration", j.manifest.ID)
	}
	return nil
}

// isUnauthenticated reports whether the operator expects encrypted backups, but this one is in clear text.
func (j *job) isUnauthenticated() bool { return j.cfg.Storage.Encrypts() && j.manifest.KeyID == "" }

// outcome is what applying a part has done, or would do.
type outcome struct{ changes, warnings []string }

// part is one of the three parts of a configuration.
type part struct {
	name  string
	apply func(ctx context.Context, dryRun bool) (outcome, error)
}

func (j *job) placementParts() []part {
	return []part{{"cluster settings", j.applySettings}, {"placement rules", j.applyRules}}
}

func (j *job) accessPart() part { return part{"access document", j.applyAccess} }

// configure applies parts if the request asks for that. It reports their changes, unless it only checks them for a real restore.
func (j *job) configure(ctx context.Context, dryRun bool, parts ...part) error {
	if !j.req.WithConfiguration {
		return nil
	}
	for _, part := range parts {
		var did outcome
		err := j.retry(ctx, func() (err error) {
			did, err = part.apply(ctx, dryRun)
			if code := status.Code(err); code == codes.InvalidArgument || code == codes.FailedPrecondition {
				return finalError{status.Errorf(codes.FailedPrecondition, "cannot apply the %s of backup %s: %s. %s",
					part.name, j.manifest.ID, status.Convert(err).Message(), byHand)}
			}
			return err
		})
		if err != nil {
			return err
		}
		if dryRun != j.req.DryRun {
			continue
		}
		j.Update(func(p *pb.RestoreResponse) {
			for _, line := range did.changes {
				p.ConfigurationChanges = append(p.ConfigurationChanges, part.name+": "+line)
			}
			for _, line := range did.warnings {
				p.Notes = append(p.Notes, part.name+": "+line)
			}
		})
	}
	return nil
}

// configurePlacement is the step Placement. It reads the new rules, by which the target is then divided into pieces.
func (j *job) configurePlacement(ctx context.Context) error {
	if err := j.configure(ctx, false, j.placementParts()...); err != nil || !j.req.WithConfiguration {
		return err
	}
	return j.retry(ctx, func() (err error) {
		j.rules, err = j.cfg.Rules(ctx)
		return err
	})
}

func (j *job) applySettings(ctx context.Context, dryRun bool) (did outcome, _ error) {
	old, err := placement.NewDirectory(j.cfg.Meta).Balance(ctx)
	if err != nil {
		return did, err
	}
	l := j.configuration.GetLimits()
	next := placement.Balance{BalanceLimits: placement.BalanceLimits{
		Operators: l.GetOperators(), NodeSnapshots: l.GetNodeSnapshots(), NodeTransfers: l.GetNodeTransfers(),
		DownAfter: time.Duration(l.GetDownAfterMs()) * time.Millisecond, SplitBytes: l.GetSplitBytes(), MergeBytes: l.GetMergeBytes(),
		MergeAge: time.Duration(l.GetMergeAgeMs()) * time.Millisecond, SplitRequests: l.GetSplitRequests(),
	}.Or(old.BalanceLimits)}
	if err := next.Validate(); err != nil {
		return did, status.Error(codes.InvalidArgument, err.Error())
	}
	before := settingTexts(old.BalanceLimits)
	did.changes = slices.DeleteFunc(settingTexts(next.BalanceLimits), func(text string) bool { return slices.Contains(before, text) })
	if !dryRun && len(did.changes) > 0 {
		_, err = j.cfg.Admin.SetBalance(ctx, &pb.SetBalanceRequest{Limits: l})
	}
	return did, err
}

// settingTexts returns the limits as `shardctl balance limits --set` takes them.
func settingTexts(l placement.BalanceLimits) []string {
	return strings.Fields(fmt.Sprintf("operators=%d node-snapshots=%d node-transfers=%d down-after=%s split-bytes=%d merge-bytes=%d "+
		"merge-age=%s split-requests=%g", l.Operators, l.NodeSnapshots, l.NodeTransfers, l.DownAfter, l.SplitBytes, l.MergeBytes,
		l.MergeAge, l.SplitRequests))
}

func (j *job) applyRules(ctx context.Context, dryRun bool) (outcome, error) {
	if j.configuration.RulesYaml == "" {
		return outcome{}, nil
	}
	resp, err := j.cfg.Admin.ApplyZones(ctx, &pb.ApplyZonesRequest{Yaml: j.configuration.RulesYaml, DryRun: dryRun})
	if err != nil {
		return outcome{}, err
	}
	if refusal := refusalIn(resp.Warnings); refusal != "" {
		return outcome{}, status.Errorf(codes.FailedPrecondition, "%s. Add nodes, or give them the labels that the rules name", refusal)
	}
	return outcome{resp.Diff, resp.Warnings}, nil
}

func (j *job) applyAccess(ctx context.Context, dryRun bool) (outcome, error) {
	yaml := j.configuration.AccessYaml
	if yaml == "" {
		return outcome{}, nil
	}
	version, err := j.cfg.CheckAccess(ctx, yaml)
	if err != nil {
		return outcome{}, status.Error(codes.FailedPrecondition, err.Error())
	}
	resp, err := j.cfg.Admin.ApplyAccess(ctx, &pb.ApplyAccessRequest{Yaml: yaml, Version: &version, DryRun: dryRun})
	if err != nil {
		return outcome{}, err
	}
	if refusal := refusalIn(resp.Warnings); refusal != "" {
		return outcome{}, status.Error(codes.FailedPrecondition, refusal)
	}
	if len(resp.Behind) > 0 {
		resp.Warnings = append(resp.Warnings, "some nodes have not confirmed it yet: see `shardctl access show`")
	}
	return outcome{resp.Diff, resp.Warnings}, nil
}

// refusalIn returns the warnings of a dry run that would fail the real call.
func refusalIn(warnings []string) string {
	var refusals []string
	for _, w := range warnings {
		if text, ok := strings.CutPrefix(w, "error: "); ok {
			refusals = append(refusals, text)
		}
	}
	return strings.Join(refusals, "; ")
}
