package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
)

func newUnsafe(o *env.Conn) *cobra.Command {
	c := &cobra.Command{
		Use:   "unsafe",
		Short: "Recover from a disaster, at the risk of losing data",
	}
	c.AddCommand(newRecoverQuorum(o))
	return c
}

type recoverFlags struct {
	failed  []string
	confirm string
	status  bool
	cancel  bool
	dryRun  bool
	damaged bool
}

func (f *recoverFlags) options() admin.RecoverOptions {
	return admin.RecoverOptions{GiveUpDamaged: f.damaged}
}

func newRecoverQuorum(o *env.Conn) *cobra.Command {
	var f recoverFlags
	c := &cobra.Command{
		Use:   "recover-quorum --failed NODE,NODE | --status | --cancel",
		Short: "Recover shards that have permanently lost a majority of their replicas",
		Long: `Recover shards that have permanently lost a majority of their replicas. For each such shard, the most up-to-date
surviving replica becomes the only replica, and the cluster then copies it to other nodes. Acknowledged writes that had
not reached the survivor are lost. A shard without any survivor is recreated empty. Shards that still have a quorum are
not changed.

A faulted replica cannot be used, although it may have only one bad block. If a faulted replica is the last copy of a
range, the recovery does not start. Restart its node to reopen the replica, or pass --give-up-damaged to discard its
data.

The command refuses if a failed node responds to a surviving node or to this machine. It warns if this machine cannot
check that, as behind a forwarded port.

The command prints a plan with the possible losses of each shard, and asks you to type a phrase. In a script, pass the
phrase with --confirm. The recovery first removes the failed nodes, and they can never rejoin. If you can restore their
disks, do that instead. docs/runbooks/quorum-loss.md describes the procedure.

The recovery has three stages: fence, meta and shards. If shardctl or a node stops, repeat the command to resume the
recovery, or pass --status to see its progress. The exit code is 0 if all shards were recovered, 1 if a shard failed,
and 8 if the recovery was cancelled.`,
		Example: `  shardctl unsafe recover-quorum --failed n2,n3 --dry-run
  shardctl unsafe recover-quorum --failed n2,n3
  shardctl unsafe recover-quorum --status`,
		RunE: func(c *cobra.Command, _ []string) error {
			asJSON := o.JSON()
			switch {
			case f.status:
				return recoveryStatus(o, c, asJSON)
			case f.cancel:
				return cancelRecovery(o, c, asJSON)
			}
			failed, err := f.nodes(c, o)
			if err != nil {
				return err
			}
			return recoverQuorum(o, c, failed, &f, asJSON)
		},
	}
	fl := c.Flags()
	fl.StringSliceVar(&f.failed, "failed", nil, "nodes that are permanently lost, such as n2,n3")
	fl.StringVar(&f.confirm, "confirm", "", "confirm without a prompt; pass the phrase that the plan prints")
	fl.BoolVar(&f.dryRun, "dry-run", false, "only print the plan")
	fl.BoolVar(&f.damaged, "give-up-damaged", false,
		"recreate ranges empty even if a surviving node has a faulted replica of them")
	fl.BoolVar(&f.status, "status", false, "show the progress of the recovery")
	fl.BoolVar(&f.cancel, "cancel", false, "stop the recovery; shards that are already recovered stay recovered")
	c.MarkFlagsMutuallyExclusive("failed", "status", "cancel")
	c.MarkFlagsMutuallyExclusive("confirm", "dry-run", "status", "cancel")
	return c
}

// nodes are the failed nodes, in order.
func (f *recoverFlags) nodes(c *cobra.Command, o *env.Conn) ([]uint64, error) {
	var out []uint64
	for _, n := range f.failed {
		id, err := env.NodeID(c, o, strings.TrimSpace(n))
		if err != nil {
			return nil, err
		}
		out = append(out, id)
	}
	if len(out) == 0 {
		return nil, cli.Usagef("--failed is not set: name the nodes that are permanently lost, such as n2,n3; `shardctl nodes " +
			"list` shows which nodes are down")
	}
	slices.Sort(out)
	return slices.Compact(out), nil
}

// phrase is the text that the user types to confirm. It has the nodes and the number of shards that may lose data, so it
// does not confirm a plan with other losses.
func phrase(plan *sharddv1.RecoverQuorumResponse, failed []uint64) string {
	return fmt.Sprintf("give up %s and recover %s", render.NodeNames(failed), base.Count(len(plan.GetShards()), "shard"))
}

// recovering reports whether a recovery is in progress.
func recovering(r *sharddv1.RecoverQuorumResponse) bool {
	return slices.Contains([]string{admin.RecoverFence, admin.RecoverMeta, admin.RecoverShards}, r.GetStage())
}

// recoverQuorum plans a recovery, asks the user, starts it and follows it. If a recovery for the same nodes is in progress, it
// follows that recovery. If more nodes have failed since, it makes a new plan.
func recoverQuorum(o *env.Conn, c *cobra.Command, failed []uint64, f *recoverFlags, asJSON bool) error {
	var plan *sharddv1.RecoverQuorumResponse
	under := false
	if err := o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
		now, err := a.RecoveryStatus(ctx)
		if err != nil && !errors.Is(err, admin.ErrNotFound) {
			return err
		}
		old := slices.Sorted(slices.Values(now.GetFailedNodes()))
		under = recovering(now) && slices.Equal(old, failed)
		switch {
		case under && !f.dryRun:
			plan = now
			return nil
		case recovering(now) && slices.ContainsFunc(old, func(id uint64) bool { return !slices.Contains(failed, id) }):
			return cli.Fail(cli.ExitConflict, "`shardctl unsafe recover-quorum --status` shows that recovery, and --cancel stops it. "+
				"If more nodes have failed, add them to the same --failed list.", "a recovery from the loss of %s is in progress", render.NodeNames(old))
		}
		plan, err = a.PlanRecoveryWith(ctx, failed, f.options())
		return err
	}); err != nil {
		return err
	}
	var found search
	run := func(ctx context.Context, a *admin.Client) error {
		return runRecovery(ctx, o, c, a, failed, plan, f, found)
	}
	refuseIfAlive := func() (err error) {
		found, err = searchFailed(c.Context(), o, failed)
		if err != nil || len(found.alive) == 0 {
			return err
		}
		refusal := &sharddv1.RecoverQuorumResponse{Problems: found.alive}
		err = cli.Fail(cli.ExitConflict, "Nothing was changed. Repair the network between the nodes: a recovery would destroy "+
			"the writes that the running nodes have acknowledged.", "a node that was named as failed is running")
		return render.Print(c, asJSON, toRecoveryJSON(refusal, failed), err, recoveryText(refusal, failed))
	}
	if under && !f.dryRun {
		fmt.Fprintf(render.Messages(c, asJSON), "a recovery from the loss of %s is in progress: resuming it\n", render.NodeNames(failed))
		return o.WithAdminNoDeadline(c, run)
	}
	if plan.GetPlanToken() != "" {
		if err := refuseIfAlive(); err != nil {
			return err
		}
	}
	if err := render.Write(render.Preview(c, asJSON, f.confirm == "" && !f.dryRun), found.warning()+recoveryText(plan, failed)); err != nil {
		return err
	}
	switch {
	case len(plan.GetProblems()) > 0 && (len(plan.GetShards()) == 0 || plan.GetPlanToken() == ""): // the plan cannot be started
		err := cli.Fail(cli.ExitConflict, "Nothing was changed. Fix the listed problems and run the command again.",
			"cannot recover from the loss of %s at the moment", render.NodeNames(failed))
		return render.Print(c, asJSON, toRecoveryJSON(plan, failed), err, "")
	case f.dryRun, len(plan.GetShards()) == 0:
		return render.Print(c, asJSON, toRecoveryJSON(plan, failed).with(found), nil, "")
	}
	want := phrase(plan, failed)
	if f.confirm != "" && f.confirm != want {
		return cli.Fail(cli.ExitConflict, "Nothing was changed. Read the plan, and pass the phrase on its last line to --confirm.",
			"--confirm %q is not the phrase of this plan", f.confirm)
	}
	if f.confirm == "" {
		question := fmt.Sprintf("\nAfter this, %s can never rejoin the cluster, and the listed data may be lost.", render.NodeNames(failed))
		if err := env.AskPhrase(c, question, want, "--confirm PHRASE"); err != nil {
			return err
		}
		if err := refuseIfAlive(); err != nil { // a node may have started while the prompt waited
			return err
		}
	}
	return o.WithAdminNoDeadline(c, run)
}

// recoveryStatus shows the state of the recovery. It returns an error if the recovery of a shard has failed.
func recoveryStatus(o *env.Conn, c *cobra.Command, asJSON bool) error {
	return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
		r, err := a.RecoveryStatus(ctx)
		if err != nil {
			return err
		}
		return render.Print(c, asJSON, toRecoveryJSON(r, r.GetFailedNodes()), recoveryFailure(r), recoveryProgress(r))
	})
}

func cancelRecovery(o *env.Conn, c *cobra.Command, asJSON bool) error {
	return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
		r, err := a.CancelRecovery(ctx)
		if err != nil {
			return err
		}
		out := toRecoveryJSON(r, r.GetFailedNodes())
		if r.GetStage() == "cancelled" {
			return render.Printf(c, asJSON, out, "the recovery is cancelled and no replica was changed: %s may rejoin\n",
				render.NodeNames(r.GetFailedNodes()))
		}
		return render.Printf(c, asJSON, out, "the recovery is stopped: %s recovered, and the other shards are unchanged; %s "+
			"cannot rejoin\n", recovered(r), render.NodeNames(r.GetFailedNodes()))
	})
}

// recoveryJSON is the plan or the progress of a recovery.
type recoveryJSON struct {
	Failed   []string             `json:"failed_nodes"`
	Stage    string               `json:"stage,omitempty"`  // fence, meta, shards or done; none: a plan
	Phrase   string               `json:"phrase,omitempty"` // what --confirm takes
	Shards   []recoveredShardJSON `json:"shards"`
	Problems []string             `json:"problems"`
	// Unchecked says why this machine could not check that the failed nodes are down.
	Unchecked []string `json:"unchecked,omitempty"`
}

func (j recoveryJSON) with(s search) recoveryJSON {
	j.Unchecked = s.unchecked
	return j
}

type recoveredShardJSON struct {
	Shard     string           `json:"shard"`
	Start     string           `json:"start"`
	End       string           `json:"end"`
	Survivor  string           `json:"survivor,omitempty"` // empty if the range is recreated without data
	Applied   uint64           `json:"applied"`
	Commit    uint64           `json:"commit"`
	LastIndex uint64           `json:"last_index"`
	Loss      string           `json:"loss"`
	Dropped   []string         `json:"dropped,omitempty"` // nodes whose surviving replica is given up
	State     string           `json:"state,omitempty"`   // waiting, done or failed
	Error     string           `json:"error,omitempty"`
	Plain     render.PlainJSON `json:"plain,omitempty"`
}

func toRecoveryJSON(r *sharddv1.RecoverQuorumResponse, failed []uint64) recoveryJSON {
	out := recoveryJSON{Failed: render.ListOf(failed, render.NodeName), Stage: r.GetStage(), Shards: []recoveredShardJSON{},
		Problems: append([]string{}, r.GetProblems()...)}
	if r.GetStage() == "" && r.GetPlanToken() != "" {
		out.Phrase = phrase(r, failed)
	}
	for _, s := range r.GetShards() {
		j := recoveredShardJSON{Shard: render.ShardName(s.GetShardId()), Start: render.UserKey(s.GetStart()), End: render.UserKey(s.GetEnd()),
			Applied: s.GetApplied(), Commit: s.GetCommit(), LastIndex: s.GetLastIndex(), Loss: s.GetLoss(),
			State: s.GetState(), Error: s.GetError(), Dropped: render.ListOf(s.GetDropped(), render.NodeName),
			Plain: render.PlainRange(s.GetStart(), s.GetEnd())}
		j.Survivor = render.Optional(s.GetSurvivor(), render.NodeName)
		out.Shards = append(out.Shards, j)
	}
	return out
}

// recoveryText describes the plan of a recovery.
func recoveryText(r *sharddv1.RecoverQuorumResponse, failed []uint64) string {
	if len(r.GetShards()) == 0 && len(r.GetProblems()) > 0 {
		return render.Section("obstacles", r.GetProblems())
	}
	if len(r.GetShards()) == 0 {
		return fmt.Sprintf("without %s no shard lacks a quorum: nothing to recover\n"+
			"`shardctl nodes remove NODE --dead` takes a lost node out of the cluster.\n", render.NodeNames(failed))
	}
	losses := render.ListOf(r.GetShards(), func(s lostShard) string { return shardOf(s) + ": " + s.GetLoss() })
	text := cli.Fields("permanently lost", render.NodeNames(failed), "to recover", base.Count(len(r.GetShards()), "shard")+" without a quorum")
	text += planColumns.Section(r.GetShards()) + render.Section("what may be lost", losses)
	if r.GetPlanToken() == "" { // the plan cannot be started
		return text + render.Section("obstacles", r.GetProblems())
	}
	return text + render.Section("problems", r.GetProblems()) + "\nphrase: " + phrase(r, failed) + "\n"
}

func recoveredRange(s *sharddv1.RecoverShard) string {
	return render.KeyRange(&sharddv1.ShardInfo{Start: s.GetStart(), End: s.GetEnd()})
}

// recoveryProgress describes the progress of a recovery.
func recoveryProgress(r *sharddv1.RecoverQuorumResponse) string {
	if r.GetStage() == "" {
		return "no recovery is in progress\n"
	}
	return cli.Fields("permanently lost", render.NodeNames(r.GetFailedNodes()), "stage", stageText(r.GetStage()), "recovered", recovered(r)) +
		recoveryColumns.Section(r.GetShards()) + render.Section("problems", r.GetProblems())
}

// stageText is a stage with what happens in it.
func stageText(stage string) string {
	what := map[string]string{admin.RecoverFence: "removing the lost nodes", admin.RecoverMeta: "the meta shard",
		admin.RecoverShards: "all other shards"}[stage]
	if what == "" {
		return stage
	}
	return stage + ": " + what
}

func recovered(r *sharddv1.RecoverQuorumResponse) string {
	text := fmt.Sprintf("%d of %d shards", len(shardsIn(r, "done")), len(r.GetShards()))
	if n := len(shardsIn(r, "failed")); n > 0 {
		text += fmt.Sprintf(", %d failed", n)
	}
	return text
}

// shardsIn returns the names of the shards whose recovery is in a state.
func shardsIn(r *sharddv1.RecoverQuorumResponse, state string) []string {
	return render.ListOf(slices.DeleteFunc(slices.Clone(r.GetShards()), func(s lostShard) bool { return s.GetState() != state }), shardOf)
}

// recoveryFailure is the failure of a recovery in which shards could not be brought back, nil if there is none.
func recoveryFailure(r *sharddv1.RecoverQuorumResponse) error {
	names := shardsIn(r, "failed")
	if len(names) == 0 {
		return nil
	}
	return cli.Fail(cli.ExitFailed, "`shardctl unsafe recover-quorum --status` shows the reasons. Repeat the command to retry "+
		"these shards.",
		"not recovered: %s", strings.Join(names, " "))
}

// Like a job, a recovery runs in the cluster and continues if shardctl exits.

// runRecovery starts or resumes the recovery of a plan, and follows it until it ends.
func runRecovery(ctx context.Context, o *env.Conn, c *cobra.Command, a *admin.Client, failed []uint64,
	plan *sharddv1.RecoverQuorumResponse, f *recoverFlags, found search) error {
	r, err := a.StartRecoveryWith(ctx, failed, plan.GetPlanToken(), f.options())
	if err != nil && !env.Retryable(err) {
		return err
	}
	if err != nil {
		r = plan // the next response says whether the recovery has begun
	}
	w := render.Messages(c, o.JSON())
	v := &recoveryView{w: w, screen: cli.NewScreen(w)}
	err = env.Poll(ctx, a.RecoveryStatus, func(now *sharddv1.RecoverQuorumResponse, trouble string) (bool, error) {
		if trouble == "" {
			r = now
		}
		return trouble == "" && !recovering(r), v.show(r, trouble)
	})
	switch {
	case c.Context().Err() != nil:
		return cli.Fail(cli.ExitInterrupted, "The recovery continues. `shardctl unsafe recover-quorum --status` shows it, and "+
			"--cancel stops it.",
			"no longer watching the recovery")
	case errors.Is(err, context.DeadlineExceeded) && ctx.Err() != nil:
		return cli.Fail(cli.ExitTimeout, "The recovery continues. `shardctl unsafe recover-quorum --status` shows it.",
			"the recovery had not ended after %s", o.Timeout)
	case err != nil && env.Retryable(err):
		return cli.Fail(cli.ExitUnreachable, "Start the surviving nodes, and repeat the command to resume the recovery.",
			"no node has reported on the recovery for %s: %w", env.MaxSilence, err)
	case err != nil:
		return err
	}
	err = recoveryFailure(r)
	if r.GetStage() == "" {
		err = cli.Fail(cli.ExitCancelled, "Shards that were already recovered stay recovered. Repeat the command to make a new plan.",
			"the recovery was cancelled")
	}
	if err := render.Print(c, o.JSON(), toRecoveryJSON(r, r.GetFailedNodes()).with(found), err, ""); err != nil {
		return err
	}
	return render.Writef(w, "recovered %s. Each shard now has one replica. The placement driver adds "+
		"more when nodes are available,\nand `shardctl balance status` shows the progress.\n", recovered(r))
}

// recoveryView shows how far a recovery is: redrawn in place on a terminal, a line per change elsewhere, nothing for
// JSON.
type recoveryView struct {
	w      io.Writer
	screen *cli.Screen
	last   string
}

func (v *recoveryView) show(r *sharddv1.RecoverQuorumResponse, trouble string) error {
	if r.GetStage() == "" {
		return nil
	}
	line := stageText(r.GetStage()) + ", recovered " + recovered(r)
	if v.screen == nil {
		if trouble != "" {
			line = trouble[:len("no answer")] // print this once, not after every request
		}
		if line == v.last {
			return nil
		}
		v.last = line
		return render.Write(v.w, line+"\n")
	}
	lines := []string{line}
	for _, s := range r.GetShards() {
		if s.GetState() == "failed" && len(lines) < render.MaxNames {
			lines = append(lines, fmt.Sprintf("  %s: %s", render.ShardName(s.GetShardId()), s.GetError()))
		}
	}
	for _, p := range r.GetProblems() {
		lines = append(lines, "  "+p)
	}
	if trouble != "" {
		lines = append(lines, "  "+trouble)
	}
	return v.screen.Draw(lines)
}

type lostShard = *sharddv1.RecoverShard

var planColumns = render.Columns[lostShard]{
	{Header: "SHARD", Value: shardOf},
	{Header: "KEYS", Value: recoveredRange},
	{Header: "MADE", Value: recoveredFrom},
	{Header: "APPLIED", Value: appliedOf, OnlyIf: func(s lostShard) bool { return s.GetSurvivor() != 0 }},
	{Header: "GIVEN UP", Value: func(s lostShard) string { return cmp.Or(render.NodeNames(s.GetDropped()), "-") }},
}

var recoveryColumns = render.Columns[lostShard]{
	{Header: "SHARD", Value: shardOf},
	{Header: "KEYS", Value: recoveredRange},
	{Header: "MADE", Value: recoveredFrom},
	{Header: "STATE", Value: lostShard.GetState},
	{Header: "", Value: func(s lostShard) string { return render.Printable(s.GetError()) }},
}

func shardOf(s lostShard) string   { return render.ShardName(s.GetShardId()) }
func appliedOf(s lostShard) string { return fmt.Sprintf("%d of %d", s.GetApplied(), s.GetLastIndex()) }

func recoveredFrom(s lostShard) string {
	return render.Either(s.GetSurvivor() == 0, "new, empty", "from "+render.NodeName(s.GetSurvivor()))
}
