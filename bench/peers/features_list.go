package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

// The methods through which features are measured. Reads return how much they have found, which the features check.
type (
	getter interface {
		get(ctx context.Context, key string) (bytes int, err error)
	}
	// staleGetter lets any replica respond from what it has.
	staleGetter interface {
		getStale(ctx context.Context, key string) (bytes int, err error)
	}
	multiGetter interface {
		multiGet(ctx context.Context, keys []string) (rows int, err error)
	}
	scanner interface {
		scan(ctx context.Context, lo, hi string, reverse bool) (rows int, err error)
	}
	putter interface {
		put(ctx context.Context, key string, value []byte) error
	}
	// expirer gives a key a TTL of its own.
	expirer interface {
		putFor(ctx context.Context, key string, value []byte, ttl time.Duration) error
	}
	deleter interface {
		putter
		delete(ctx context.Context, key string) error
	}
	batcher interface {
		batch(ctx context.Context, keys []string, value []byte) error
	}
	prefixDeleter interface {
		batcher
		scanner
		deletePrefix(ctx context.Context, prefix string) error
	}
	// creator puts a key on the condition that it is absent.
	creator interface {
		create(ctx context.Context, key string, value []byte) error
	}
	adder interface {
		add(ctx context.Context, key string) error
	}
	// updater reads keys one by one, and writes them, in a transaction that it repeats after a conflict.
	updater interface {
		update(ctx context.Context, keys []string, value []byte) error
	}
	// viewer reads keys one by one from one state.
	viewer interface {
		view(ctx context.Context, keys []string) error
	}
	// beginner is updater with an explicit begin and commit.
	beginner interface {
		beginAndCommit(ctx context.Context, keys []string, value []byte) error
	}
	// locker returns a function with which one caller acquires a lock and releases it.
	locker interface {
		newHolder(ctx context.Context) (func(key string) error, error)
	}
	// watcher follows a prefix until ctx ends. It calls ready when later writes will be seen, perhaps repeatedly, and seen for each put.
	watcher interface {
		putter
		watch(ctx context.Context, prefix string, ready, seen func()) error
	}
	// mirrorer copies a prefix into memory, and starts to follow it.
	mirrorer interface {
		mirror(ctx context.Context, prefix string) (rows int, err error)
	}
	// replayer reads so many puts that were made after a loader's position.
	replayer interface {
		replay(ctx context.Context, prefix, position string, puts int) error
	}
	// connector opens a new client, gets a key and closes the client.
	connector interface {
		connect(ctx context.Context, key string) (bytes int, err error)
	}
	// backupTaker backs up the whole cluster, and returns when the backup is complete.
	backupTaker interface {
		getter
		backUpAll(ctx context.Context) error
	}
	// archiver moves all rows of a store, which has only the prefix, to and from files. Each name is new, or comes from backup or export.
	archiver interface {
		export(ctx context.Context, prefix, name string) error
		backup(ctx context.Context, prefix, name string) error
		restore(ctx context.Context, prefix, name string) error
	}
	importer interface {
		archiver
		prefixDeleter
		importFile(ctx context.Context, name string, flags ...string) error
	}
)

// feature is one kind of load.
type feature struct {
	name  string
	table tableName
	load
	// baseline describes what the other side does, if that is not simply the same.
	baseline string
	// instead is the baseline of a feature that etcd lacks. It runs on Shardd, through the same interface.
	instead *load
}

// load prepares one side of a row, and returns its operation.
type load struct {
	supports func(api any) bool
	begin    func(ctx context.Context, api any, s *rowSide) (operation, error)
}

// using returns a load for the interfaces that have the methods of API.
func using[API any](begin func(context.Context, API, *rowSide) (operation, error)) load {
	return load{
		supports: func(api any) bool { _, ok := api.(API); return ok },
		begin:    func(ctx context.Context, api any, s *rowSide) (operation, error) { return begin(ctx, api.(API), s) },
	}
}

// repeating is using for an operation that needs no preparation.
func repeating[API any](op func(context.Context, API, *table) error) load {
	return using(func(ctx context.Context, api API, s *rowSide) (operation, error) {
		return func(int) error { return op(ctx, api, s.table) }, nil
	})
}

// by returns the load with more than one caller.
func (l load) by(callers between) load {
	return load{supports: l.supports, begin: func(ctx context.Context, api any, s *rowSide) (operation, error) {
		s.callers = s.pick(callers)
		return l.begin(ctx, api, s)
	}}
}

func (f feature) existsIn(i userInterface) bool {
	hasBaseline := f.instead != nil || f.supports(i.theirs.zero)
	return f.supports(i.ours.zero) && hasBaseline && !(i.keyspace && f.table == spreadTable)
}

func features() []feature {
	several, many := between{6, 12}, between{32, 96}
	get := repeating(func(ctx context.Context, api getter, t *table) error {
		return wanting(len(t.value))(api.get(ctx, t.anyKey()))
	})
	put := repeating(func(ctx context.Context, api putter, t *table) error { return api.put(ctx, t.anyKey(), t.value) })
	update := repeating(func(ctx context.Context, api updater, t *table) error { return api.update(ctx, t.anyKeys(2), t.value) })
	begin := repeating(func(ctx context.Context, api beginner, t *table) error {
		return api.beginAndCommit(ctx, t.anyKeys(2), t.value)
	})
	view := repeating(func(ctx context.Context, api viewer, t *table) error { return api.view(ctx, t.anyKeys(2)) })
	connect := repeating(func(ctx context.Context, api connector, t *table) error {
		return wanting(len(t.value))(api.connect(ctx, t.anyKey()))
	})
	short, long, few, dozens := between{3, 20}, between{1000, 2500}, between{2, 5}, between{60, 120}
	const stm, atRevision, swaps = "etcd's STM", "etcd, with gets at one revision", "etcd, with a get and a conditional put"
	return []feature{
		{name: "get/one", table: freshTable, load: get},
		{name: "get/many", table: freshTable, load: get.by(many)},
		{name: "get/medium", table: mediumTable, load: get.by(several)},
		{name: "get/large", table: largeTable, load: get.by(several)},
		{name: "get/stale", table: freshTable, load: repeating(getStale).by(many)},
		{name: "multi-get", table: freshTable, load: multiGets(dozens).by(several)},
		{name: "scan/short", table: freshTable, load: scans(short, false).by(several)},
		{name: "scan/long", table: freshTable, load: scans(long, false).by(several)},
		{name: "scan/reverse", table: freshTable, load: scans(long, true).by(several)},
		{name: "scan/overwritten", table: overwrittenTable, load: afterOverwrites(scans(long, false)).by(several)},
		{name: "scan/overwritten-reverse", table: overwrittenTable, load: afterOverwrites(scans(long, true)).by(several)},
		{name: "scan/between-writes", table: overwrittenTable, load: betweenWrites(scans(long, false)).by(several)},
		{name: "count", table: bulkTable, load: repeating(countTable[rowCounter])},
		{name: "estimate", table: bulkTable, load: repeating(estimateTable), baseline: "a count", instead: new(repeating(countTable[estimator]))},

		{name: "put/one", table: writtenTable, load: put},
		{name: "put/many", table: writtenTable, load: put.by(many)},
		{name: "put/medium", table: mediumTable, load: put.by(several)},
		{name: "put/large", table: largeTable, load: put.by(several)},
		{name: "put/ttl", table: emptyTable, load: repeating(putWithTTL).by(many), baseline: "etcd, with a lease for each put"},
		{name: "put/if-absent", table: emptyTable, load: repeating(create).by(many)},
		{name: "put-and-delete", table: emptyTable, load: repeating(putAndDelete).by(many)},
		{name: "batch/few", table: writtenTable, load: batchesOf(few).by(several)},
		{name: "batch/adjacent", table: writtenTable, load: using(adjacentBatches).by(several)},
		{name: "batch/overlapping", table: writtenTable, load: batchesOf(dozens).by(several)},
		{name: "batch-and-delete-prefix", table: emptyTable, load: using(prefixDeletions).by(several)},

		{name: "update/one", table: writtenTable, load: update, baseline: stm},
		{name: "update/many", table: writtenTable, load: update.by(many), baseline: stm},
		{name: "begin/one", table: writtenTable, load: begin, baseline: stm},
		{name: "begin/many", table: writtenTable, load: begin.by(many), baseline: stm},
		{name: "view/one", table: freshTable, load: view, baseline: atRevision},
		{name: "view/many", table: freshTable, load: view.by(many), baseline: atRevision},
		{name: "counter/own", table: emptyTable, load: counters(false).by(many), baseline: swaps},
		{name: "counter/shared", table: emptyTable, load: counters(true).by(several), baseline: swaps},
		{name: "lock/own", table: emptyTable, load: locks(false).by(several)},
		{name: "lock/shared", table: emptyTable, load: locks(true).by(several)},

		{name: "watch/start", table: emptyTable, load: repeating(startWatch)},
		{name: "watch/one", table: emptyTable, load: watchedPuts(between{1, 1}, between{})},
		{name: "watch/fan-out", table: emptyTable, load: watchedPuts(between{100, 400}, between{})},
		{name: "watch/among-idle", table: emptyTable, load: watchedPuts(between{1, 1}, between{500, 2000})},
		{name: "mirror", table: freshTable, load: repeating(mirror), baseline: "etcd, with a range and a watch"},
		{name: "connect", table: freshTable, load: connect},

		{name: "many-shards/get", table: spreadTable, load: get.by(many)},
		{name: "many-shards/scan", table: spreadTable, load: scans(long, false).by(several)},
		{name: "many-shards/put", table: spreadTable, load: put.by(many)},
		{name: "many-shards/batch", table: spreadTable, load: batchesOf(few).by(several)},
		{name: "many-shards/update", table: spreadTable, load: update.by(many), baseline: stm},
		{name: "many-shards/connect", table: spreadTable, load: connect},

		{name: "get/during-backups", table: bulkTable, load: duringBackups(get.by(many)), baseline: "the same gets alone", instead: new(get.by(many))},
		{name: "export", table: bulkTable, load: repeating(export), baseline: "etcdctl get"},
		{name: "backup", table: bulkTable, load: repeating(backup), baseline: "etcdctl snapshot save"},
		{name: "restore", table: bulkTable, load: using(restores[archiver]), baseline: "etcdutl snapshot restore, for three members"},
		{name: "import", table: bulkTable, load: imports(), baseline: "shardctl backup restore", instead: new(using(restores[importer]))},
		{name: "import/bulk", table: bulkTable, load: imports("--bulk"), baseline: "shardctl import", instead: new(imports())},
		{name: "feed", table: archivedTable, load: using(replays), baseline: "etcd's watch from an old revision"},
	}
}

// wanting returns a function that checks the result of a read.
func wanting(want int) func(int, error) error {
	return func(got int, err error) error {
		if err == nil && got != want {
			return fmt.Errorf("a read has returned %d rows or bytes, but should have %d", got, want)
		}
		return err
	}
}

// newName returns a name that no other operation has. No name is the prefix of another.
func newName() string { return fmt.Sprintf("%016x", rand.Uint64()) }

func (t *table) newKey() string { return t.prefix() + newName() }

func getStale(ctx context.Context, api staleGetter, t *table) error {
	_, err := api.getStale(ctx, t.anyKey()) // the replica may not have the row yet
	return err
}

func multiGets(keys between) load {
	return using(func(ctx context.Context, api multiGetter, s *rowSide) (operation, error) {
		n := s.draw("keys", keys)
		return func(int) error { return wanting(n)(api.multiGet(ctx, s.table.anyKeys(n))) }, nil
	})
}

func scans(length between, reverse bool) load {
	return using(func(ctx context.Context, api scanner, s *rowSide) (operation, error) {
		t, n := s.table, s.draw("scanned", length)
		return func(int) error {
			from := rand.IntN(t.rows - n)
			return wanting(n)(api.scan(ctx, t.key(from), t.key(from+n), reverse))
		}, nil
	})
}

// afterOverwrites writes each row many times before the load begins.
func afterOverwrites(l load) load {
	return load{supports: l.supports, begin: func(ctx context.Context, api any, s *rowSide) (operation, error) {
		for range s.draw("versions", between{8, 30}) {
			if err := s.store.write(ctx, s.table); err != nil {
				return nil, err
			}
		}
		return l.begin(ctx, api, s)
	}}
}

// betweenWrites overwrites some adjacent rows before each operation. Their time counts too.
func betweenWrites(l load) load {
	return load{supports: l.supports, begin: func(ctx context.Context, api any, s *rowSide) (operation, error) {
		t, n := s.table, s.draw("written", between{20, 100})
		op, err := l.begin(ctx, api, s)
		return func(caller int) error {
			if err := s.store.loader.batch(ctx, t.keys(rand.IntN(t.rows-n), n), t.value); err != nil {
				return err
			}
			return op(caller)
		}, err
	}}
}

// duringBackups takes one backup after the other during each turn. The rate of the load shows how far the governor slows them down.
func duringBackups(l load) load {
	return using(func(ctx context.Context, api backupTaker, s *rowSide) (operation, error) {
		s.background = func() error { return api.backUpAll(ctx) }
		return l.begin(ctx, api, s)
	})
}

func putWithTTL(ctx context.Context, api expirer, t *table) error {
	return api.putFor(ctx, t.newKey(), t.value, 24*time.Hour) // an expiry would disturb a later row
}

func create(ctx context.Context, api creator, t *table) error {
	return api.create(ctx, t.newKey(), t.value)
}

// errExists is for the interfaces that report a failed condition as a result.
var errExists = errors.New("a new key exists already")

func putAndDelete(ctx context.Context, api deleter, t *table) error {
	key := t.newKey()
	if err := api.put(ctx, key, t.value); err != nil {
		return err
	}
	return api.delete(ctx, key)
}

// batchesOf puts random keys. Two batches of dozens of them usually have one in common.
func batchesOf(keys between) load {
	return using(func(ctx context.Context, api batcher, s *rowSide) (operation, error) {
		n := s.draw("keys", keys)
		return func(int) error { return api.batch(ctx, s.table.anyKeys(n), s.table.value) }, nil
	})
}

func adjacentBatches(ctx context.Context, api batcher, s *rowSide) (operation, error) {
	t, n := s.table, s.draw("keys", between{60, 120})
	return func(int) error { return api.batch(ctx, t.keys(rand.IntN(t.rows-n), n), t.value) }, nil
}

// prefixDeletions reads after each deletion, because reads pay for range tombstones.
func prefixDeletions(ctx context.Context, api prefixDeleter, s *rowSide) (operation, error) {
	n := s.draw("keys", between{10, 100})
	return func(int) error {
		own := table{name: tableName(s.table.newKey())}
		if err := api.batch(ctx, own.keys(0, n), s.table.value); err != nil {
			return err
		}
		if err := api.deletePrefix(ctx, own.prefix()); err != nil {
			return err
		}
		return wanting(0)(api.scan(ctx, own.key(0), own.key(n), false))
	}, nil
}

// keysOfCallers returns one new key for all callers, or one for each.
func keysOfCallers(t *table, shared bool) func(caller int) string {
	prefix := t.newKey()
	return func(caller int) string {
		if shared {
			caller = 0
		}
		return fmt.Sprintf("%s/%04d", prefix, caller)
	}
}

func counters(shared bool) load {
	return using(func(ctx context.Context, api adder, s *rowSide) (operation, error) {
		key := keysOfCallers(s.table, shared)
		return func(caller int) error { return api.add(ctx, key(caller)) }, nil
	})
}

func locks(shared bool) load {
	return using(func(ctx context.Context, api locker, s *rowSide) (_ operation, err error) {
		key, holders := keysOfCallers(s.table, shared), make([]func(string) error, s.callers)
		for i := range holders {
			if holders[i], err = api.newHolder(ctx); err != nil {
				return nil, err
			}
		}
		return func(caller int) error { return holders[caller](key(caller)) }, nil
	})
}

// openWatch returns once a watch is ready. It goes on until ctx ends, and passes the reason of its end to fail, which must end ctx.
func openWatch(ctx context.Context, fail context.CancelCauseFunc, api watcher, prefix string, seen func()) error {
	ready, setReady := context.WithCancel(context.Background())
	defer setReady()
	go func() { fail(fmt.Errorf("a watch has ended: %v", api.watch(ctx, prefix, setReady, seen))) }()
	select {
	case <-ready.Done():
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func startWatch(ctx context.Context, api watcher, t *table) error {
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	return openWatch(ctx, stop, api, t.newKey(), func() {})
}

// watchedPuts has one operation for a put that all watches of its key have seen. The idle watches follow other keys.
func watchedPuts(watches, idle between) load {
	return using(func(ctx context.Context, api watcher, s *rowSide) (operation, error) {
		ctx, fail := context.WithCancelCause(ctx)
		key, n := s.table.newKey(), s.draw("watches", watches)
		var events atomic.Int64
		allSeen := make(chan struct{}, 1)
		seen := func() {
			if events.Add(1)%int64(n) == 0 {
				allSeen <- struct{}{}
			}
		}
		var starts errgroup.Group
		starts.SetLimit(32)
		start := func(prefix string, seen func()) {
			starts.Go(func() error { return openWatch(ctx, fail, api, prefix, seen) })
		}
		for range n {
			start(key, seen)
		}
		if idle != (between{}) {
			for range s.draw("idle watches", idle) {
				start(s.table.newKey(), func() {})
			}
		}
		s.watching = true
		return func(int) error {
			if err := api.put(ctx, key, s.table.value); err != nil {
				return errors.Join(err, context.Cause(ctx))
			}
			select {
			case <-allSeen:
				return nil
			case <-ctx.Done():
				return context.Cause(ctx)
			}
		}, starts.Wait()
	})
}

func mirror(ctx context.Context, api mirrorer, t *table) error {
	return wanting(t.rows)(api.mirror(ctx, t.prefix()))
}

func replays(ctx context.Context, api replayer, s *rowSide) (operation, error) {
	t := s.table
	position, err := s.store.loader.position(ctx, t.prefix())
	if err != nil {
		return nil, err
	}
	if err := s.store.write(ctx, t); err != nil {
		return nil, err
	}
	op := func(int) error { return api.replay(ctx, t.prefix(), position, t.rows) }
	return op, op(0) // the first one waits until the archive has the puts
}

func export(ctx context.Context, api archiver, t *table) error {
	return api.export(ctx, t.prefix(), newName())
}
func backup(ctx context.Context, api archiver, t *table) error {
	return api.backup(ctx, t.prefix(), newName())
}

func restores[API archiver](ctx context.Context, api API, s *rowSide) (operation, error) {
	prefix, name := s.table.prefix(), newName()
	return func(int) error { return api.restore(ctx, prefix, name) }, api.backup(ctx, prefix, name)
}

// imports fill an empty range, as a restore does.
func imports(flags ...string) load {
	return using(func(ctx context.Context, api importer, s *rowSide) (operation, error) {
		prefix, name := s.table.prefix(), newName()
		return func(int) error {
			if err := api.deletePrefix(ctx, prefix); err != nil {
				return err
			}
			return api.importFile(ctx, name, flags...)
		}, api.export(ctx, prefix, name)
	})
}
