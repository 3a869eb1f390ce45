package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/etcd"
)

// followInterval is the pause of a follower that has caught up. It is also how long etcd must be free of writes before an import ends.
const followInterval = time.Second

// errEnded means that the activation of the keyspace has begun, so that it takes no more changes.
var errEnded = errors.New("the import has ended")

// followedImport is a keyspaceImport with --follow or --finish. etcd.Follower explains how the keys are copied.
//
// The command keeps no state. Each update stores the position in etcd together with its keys, and is conditional on the previous
// update. A run whose update fails for that reason reads the stored position, and continues there. This one rule covers a resumed
// run, a lost response, and two runs at once.
//
// --finish is such a second run. It does not stop the follower, so the keyspace stays up to date if the finish fails:
//
//	Catch up: It applies the remaining changes, and compares the number of keys with etcd's.
//	Wait:     etcd must have had no write for followInterval, except for the ends of leases.
//	Store:    It replaces the leases and users, which have no revisions and cannot be watched.
//	Activate: It catches up and checks for writes again. The activation is conditional too, and makes the position final.
//	Report:   Any later write to etcd is an error. The follower sees the activation, and ends in the same way.
//
// A run that dies before the activation leaves an import that can still be followed. Any later run completes an activation that has begun.
//
// Two runs of the same kind are probably a mistake, and two that finish could delete each other's leases. So each run puts a random id
// into the position, and ends if a later run of its kind has replaced it.
type followedImport struct {
	*keyspaceImport
	admin *admin.Client
	id    uint64 // of this run; 0 until it is stored

	// state is the last one that was read or stored, but the follower advances its position.
	state    *sharddv1.FollowedImport
	follower *etcd.Follower // nil if it has to be opened at the position
	batch    keyBatch

	counted   bool // the keyspace was found to have as many keys as etcd
	oversized oversizedKeys
	status    followStatus
}

// keyBatch holds the keys of the next update, with only the last change of each.
type keyBatch struct {
	keys  []*sharddv1.ImportedKey
	index map[string]int
	cost  int
}

// checkFollowFlags rejects the flags that would make the keyspace differ from etcd.
func (f *etcdImport) checkFollowFlags(c *cobra.Command) error {
	for _, flag := range []string{"prefix", "to-prefix", "leases", "skip-bad", "dry-run"} {
		if (f.follow || f.finish) && c.Flags().Changed(flag) {
			return cli.Usagef("--%s does not apply with --follow or --finish, which import all keys and leases as they are", flag)
		}
	}
	return nil
}

func (im *followedImport) run(ctx context.Context, o *env.Conn, name string) error {
	if im.cluster == nil {
		return cli.Usagef("--follow and --finish need the URL of a running etcd, but %s is a file", name)
	}
	im.status = newFollowStatus(im.c.ErrOrStderr())
	defer im.closeFollower()
	err := im.findImport(ctx)
	switch {
	case err != nil:
	case im.finish:
		err = im.finishImport(ctx)
	default:
		err = im.followSource(ctx, name)
	}
	if errors.Is(err, errEnded) {
		return im.report(ctx)
	}
	switch err = o.Explain(ctx, err); {
	case errors.Is(err, etcd.ErrOtherHistory):
		return advise(err, "Name the right etcd, or start over: run `shardctl keyspace delete %s`, and then the import.", im.keyspace)
	case errors.Is(err, etcd.ErrChangesLost):
		return advise(err, "Start over: run `shardctl keyspace delete %s`, and then the import. If it was running all the time, pass "+
			"--priority normal, or let etcd keep more history.", im.keyspace)
	case im.state != nil && cli.ExitCode(err) != cli.ExitConflict:
		return advise(err, "To resume, repeat the command before etcd compacts its history.")
	}
	return err
}

// findImport reads the state of an earlier run, if there is one.
func (im *followedImport) findImport(ctx context.Context) (err error) {
	im.state, err = im.admin.DescribeKeyspaceImport(ctx, im.keyspace)
	switch {
	case errors.Is(err, admin.ErrNotFound) && im.finish:
		return cli.Fail(cli.ExitNotFound, "Run the command with --follow first.", "no import follows an etcd into keyspace %s", im.keyspace)
	case errors.Is(err, admin.ErrNotFound):
		return nil
	case err != nil:
		return err
	}
	err = im.cluster.CheckCluster(im.state.Position)
	switch {
	case im.state.Ended && err != nil:
		return cli.Fail(cli.ExitConflict, "Choose another name.", "keyspace %s exists already, and was imported from another etcd", im.keyspace)
	case im.state.Ended:
		return errEnded
	}
	return err
}

// followSource begins or resumes the import, and keeps the keyspace up to date. It always returns an error, which may be errEnded.
func (im *followedImport) followSource(ctx context.Context, name string) error {
	users, err := im.readUsers(ctx) // it may take minutes, so it comes before the first revision is chosen
	if err == nil && im.state == nil {
		err = im.begin(ctx)
	}
	if err == nil {
		err = im.claim(ctx, users)
	}
	if err == nil {
		err = im.retry(ctx, func() error { return im.catchUp(ctx) })
	}
	if err == nil && im.state.Keys == 0 {
		err = im.explainNoKeys(im.c, name)
	}
	if err != nil {
		return err
	}
	im.oversized.warn(im.status.above())
	fmt.Fprintln(im.status.above(), "The keyspace has caught up. Stop the programs that write to etcd, and run the same command with --finish.")
	for ctxutil.Sleep(ctx, followInterval) {
		if err := im.reload(ctx); err != nil {
			return err
		}
		if err := im.retry(ctx, func() error { return im.catchUp(ctx) }); err != nil {
			return err
		}
	}
	return ctx.Err()
}

func (im *followedImport) begin(ctx context.Context) error {
	at, err := im.cluster.Start(ctx)
	if err != nil {
		return err
	}
	target, err := im.beginImport(ctx, im.admin, at.Revision)
	if err != nil {
		return err
	}
	im.state = &sharddv1.FollowedImport{ImportId: target.ID(), Position: at}
	return nil
}

// finishImport takes the steps up to Activate. It returns errEnded if they succeed.
func (im *followedImport) finishImport(ctx context.Context) error {
	im.priority = normalPriority // the writers are waiting
	began := time.Now()
	if err := im.retry(ctx, func() error { return im.catchUp(ctx) }); err != nil {
		return err
	}
	ctxutil.Sleep(ctx, followInterval-time.Since(began))
	if err := im.requireNoWriters(ctx); err != nil {
		return err
	}
	users, err := im.readUsers(ctx)
	if err == nil {
		err = im.claim(ctx, users)
	}
	if err == nil {
		err = im.storeLeases(ctx)
	}
	if err != nil {
		return err
	}
	return im.retry(ctx, func() error {
		if err := im.catchUp(ctx); err != nil {
			return err
		}
		if err := im.requireNoWriters(ctx); err != nil {
			return err
		}
		if _, err := im.activate(ctx); err != nil {
			return err
		}
		return errEnded
	})
}

// requireNoWriters fails if etcd was written since this run opened it.
func (im *followedImport) requireNoWriters(ctx context.Context) error {
	write, err := im.cluster.WriteAfter(ctx, im.source.Revision())
	if write == nil {
		return err
	}
	return cli.Fail(cli.ExitConflict, "Stop all programs that write to etcd, and repeat the command. Keep --follow running until then.",
		"etcd is still being written: key %.128q has changed at revision %d; keyspace %s is not activated", write.Key, write.ModRevision, im.keyspace)
}

// readUsers returns the users that the keyspace should have, or nil if it has them already.
func (im *followedImport) readUsers(ctx context.Context) (*sharddv1.KeyspaceUsers, error) {
	at := im.state.GetPosition()
	im.skipUsers = im.skipUsers || at.GetSkipUsers()
	if !im.skipUsers && im.cluster.UsersAreAt(ctx, at.GetAuthRevision(), at.GetAuthEnabled()) {
		return nil, nil
	}
	users, err := im.usersToImport(ctx)
	return cmp.Or(users, &sharddv1.KeyspaceUsers{}), err
}

// owner returns the field of the position that names the latest run of this kind.
func (im *followedImport) owner(at *sharddv1.ImportPosition) *uint64 {
	return render.Either(im.finish, &at.Finisher, &at.Follower)
}

// claim stores the id of this run, with its users and limits. If the run finishes the import, it also deletes the stored leases.
//
// A run that has stored its id in the meantime may have read newer users, and may be about to activate them. So claim then reads them again.
func (im *followedImport) claim(ctx context.Context, users *sharddv1.KeyspaceUsers) error {
	storedIDs := func() [2]uint64 { return [2]uint64{im.state.Position.Follower, im.state.Position.Finisher} }
	id, idsAtRead := rand.Uint64()|1, storedIDs()
	err := im.retry(ctx, func() (err error) {
		if ids := storedIDs(); ids != idsAtRead {
			if users, err = im.readUsers(ctx); err != nil {
				return err
			}
			idsAtRead = ids
		}
		if err := im.openFollower(ctx); err != nil { // a run with the wrong etcd must not take over
			return err
		}
		at := im.state.Position
		*im.owner(at), at.SkipUsers = id, im.skipUsers
		if users != nil {
			at.AuthRevision, at.AuthEnabled = users.Revision, users.Enabled
		}
		return im.update(ctx, &sharddv1.UpdateKeyspaceImportRequest{Users: users, Limits: im.changedLimits(), ClearLeases: im.finish})
	})
	im.id, im.oversized.limit = id, im.state.Keyspace.GetMaxRequestBytes()
	return err
}

// changedLimits returns the limits of the keyspace, with those replaced that the command line sets. It returns nil for a new keyspace.
func (im *followedImport) changedLimits() *sharddv1.CreateKeyspaceRequest {
	stored, flags, changed := im.state.Keyspace, im.limits(), im.c.Flags().Changed
	if stored == nil {
		return nil
	}
	return &sharddv1.CreateKeyspaceRequest{
		QuotaBytes:      render.Either(changed("quota"), flags.QuotaBytes, stored.QuotaBytes),
		HistoryAgeMs:    render.Either(changed("history-age"), flags.HistoryAgeMs, stored.HistoryAgeMs),
		MaxTxnOps:       render.Either(changed("max-txn-ops"), flags.MaxTxnOps, stored.MaxTxnOps),
		MaxRequestBytes: render.Either(changed("max-request-bytes"), flags.MaxRequestBytes, stored.MaxRequestBytes),
	}
}

func (im *followedImport) storeLeases(ctx context.Context) (err error) {
	if im.leases, err = im.source.Leases(ctx); err != nil {
		return err
	}
	if len(im.leases) > base.KeyspaceMaxLeases {
		return cli.Fail(cli.ExitUsage, "Revoke leases in etcd.", "etcd has %d leases, but a keyspace holds at most %d", len(im.leases), base.KeyspaceMaxLeases)
	}
	for leases := range im.leaseBatches() {
		if err := im.retry(ctx, func() error { return im.update(ctx, &sharddv1.UpdateKeyspaceImportRequest{Leases: leases}) }); err != nil {
			return err
		}
	}
	return nil
}

// catchUp copies the remaining keys, and stores all changes up to a revision that etcd had during the call.
func (im *followedImport) catchUp(ctx context.Context) error {
	if err := im.openFollower(ctx); err != nil {
		return err
	}
	add := func(k *sharddv1.ImportedKey) error { return im.add(ctx, k) }
	for at := im.state.Position; ; {
		before, asked := at.Revision, time.Now()
		newest, err := im.follower.Newest(ctx)
		if err != nil {
			return err
		}
		im.status.newest = newest
		if err := im.follower.Changes(ctx, newest, add); err != nil {
			return err
		}
		copying := !at.Copied
		if copying {
			// The next round advances past a compaction, or finds that the changes are lost.
			if err := im.follower.Page(ctx, add); err != nil && !errors.Is(err, etcd.ErrCompacted) {
				return err
			}
		}
		if copying || at.Revision != before {
			if err := im.flush(ctx); err != nil {
				return err
			}
		}
		im.status.current = asked
		im.status.show(im.state)
		if at.Copied {
			if err := im.compareCounts(ctx); !errors.Is(err, etcd.ErrCompacted) {
				return err
			}
		}
	}
}

// compareCounts checks once in each run that no key is missing.
func (im *followedImport) compareCounts(ctx context.Context) error {
	if im.counted {
		return nil
	}
	want, err := im.follower.Count(ctx)
	if err == nil && want != im.state.Keys {
		err = cli.Fail(cli.ExitConflict, "Run the command with --dry-run in place of --follow or --finish. If it lists keys that are too large, "+
			"change them in etcd and resume. Otherwise etcd has left keys or changes out, so delete the keyspace and start over.",
			"etcd has %s at revision %d, but keyspace %s has %d", base.Count(want, "key"), im.state.Position.Revision, im.keyspace, im.state.Keys)
	}
	im.counted = err == nil
	return err
}

// add puts a key into the batch. If the batch is full, it first stores it with the position, which does not cover the key yet.
func (im *followedImport) add(ctx context.Context, k *sharddv1.ImportedKey) error {
	// An error would stop every later run at the same change. So the key is left out, and the count of the keys fails until it is gone.
	if err := base.CheckKeyspaceEntry(k.Key, len(k.Value)); err != nil {
		if k.Version != 0 {
			fmt.Fprintf(im.status.above(), "warning: the import cannot finish while etcd has key %.256q: %v\n", k.Key, err)
		}
		if base.CheckKeyspaceEntry(k.Key, 0) != nil {
			return nil
		}
		k = &sharddv1.ImportedKey{Key: k.Key, ModRevision: k.ModRevision}
	}
	im.oversized.note(k)
	b := &im.batch
	if len(b.keys) > 0 && b.cost+loadCost(k) > loadBytes {
		if err := im.flush(ctx); err != nil {
			return err
		}
		im.status.show(im.state)
	}
	b.cost += loadCost(k)
	if i, ok := b.index[string(k.Key)]; ok {
		b.keys[i] = k
		return nil
	}
	b.index[string(k.Key)], b.keys = len(b.keys), append(b.keys, k)
	return nil
}

func (im *followedImport) flush(ctx context.Context) error {
	req := &sharddv1.UpdateKeyspaceImportRequest{Keys: im.batch.keys}
	im.batch = keyBatch{index: map[string]int{}}
	if im.finish { // it catches up before its claim, and the changes may need its larger quota
		req.Limits = im.changedLimits()
	}
	return im.update(ctx, req)
}

// update completes a request with the position, and sends it.
func (im *followedImport) update(ctx context.Context, req *sharddv1.UpdateKeyspaceImportRequest) error {
	req.Name, req.ImportId, req.Offset, req.Position = im.keyspace, im.state.ImportId, im.state.Offset, im.state.Position
	req.NormalPriority = im.priority == normalPriority
	state, err := im.admin.UpdateKeyspaceImport(ctx, req)
	if err == nil {
		state.Position = req.Position // the follower keeps advancing this one
		im.state = state
	}
	return err
}

// retry repeats a step from the stored position for as long as other updates come between.
func (im *followedImport) retry(ctx context.Context, step func() error) error {
	for {
		if err := step(); !admin.IsImportOutdated(err) {
			return err
		}
		im.closeFollower()
		if err := im.reload(ctx); err != nil {
			return err
		}
	}
}

// reload reads the stored state, and fails if this run must end. It keeps the follower if the position is still its own.
func (im *followedImport) reload(ctx context.Context) error {
	state, err := im.admin.DescribeKeyspaceImport(ctx, im.keyspace)
	switch {
	case errors.Is(err, admin.ErrNotFound), err == nil && state.ImportId != im.state.ImportId:
		return cli.Fail(cli.ExitConflict, "", "keyspace %s was deleted during the import, or another import has replaced it", im.keyspace)
	case err != nil:
		return err
	case state.Ended:
		im.state = state
		return errEnded
	case im.id != 0 && *im.owner(state.Position) != im.id:
		return cli.Fail(cli.ExitConflict, "Let that run continue, or repeat this command to take the import back.",
			"another run with %s has taken over the import into keyspace %s", render.Either(im.finish, "--finish", "--follow"), im.keyspace)
	case im.follower == nil || state.Offset != im.state.Offset:
		im.closeFollower()
		im.state = state
	}
	return nil
}

func (im *followedImport) openFollower(ctx context.Context) (err error) {
	if im.follower == nil {
		im.batch = keyBatch{index: map[string]int{}}
		im.follower, err = im.cluster.Follow(ctx, im.state.Position)
	}
	return err
}

func (im *followedImport) closeFollower() {
	if im.follower != nil {
		im.follower.Close()
		im.follower = nil
	}
}

func (im *followedImport) activate(ctx context.Context) (*sharddv1.KeyspaceInfo, error) {
	req := &sharddv1.FinishKeyspaceImportRequest{Name: im.keyspace, ImportId: im.state.ImportId, Total: im.state.Offset}
	return im.admin.FinishKeyspaceImport(ctx, req)
}

// report completes the activation if that is necessary, prints the result, and checks that etcd has no later writes.
func (im *followedImport) report(ctx context.Context) error {
	k, err := im.activate(ctx)
	for admin.IsImportOutdated(err) { // another run is doing the same
		k, err = im.activate(ctx)
	}
	if err != nil {
		return err
	}
	final := im.state.Position.Revision
	fmt.Fprintf(im.status.above(), "imported %s, as of etcd's revision %d\n%s\n", base.Count(im.state.Keys, "key"), final, activeText(k))
	if im.asJSON {
		result := map[string]any{"rows": im.state.Keys, "revision": final, "keyspace": map[string]any{"name": k.Name, "revision": k.Revision}}
		if err := cli.JSON(im.c.OutOrStdout(), result); err != nil {
			return err
		}
	}
	write, err := im.cluster.WriteAfter(ctx, final)
	switch {
	case err != nil:
		return fmt.Errorf("keyspace %s is active, but etcd may have been written after revision %d: %w", im.keyspace, final, err)
	case write != nil:
		return cli.Fail(cli.ExitFailed, fmt.Sprintf("Stop the program that still uses etcd. `etcdctl watch '' --prefix --rev %d` shows what "+
			"the keyspace lacks.", final+1), "etcd was written after the final revision %d: key %.128q has changed at revision %d",
			final, write.Key, write.ModRevision)
	}
	return nil
}
