package programs

import (
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/test/testutil"
)

var etcdTransient = regexp.MustCompile(`code = Unavailable|deadline exceeded|request timed out|no leader|leader changed`)

func newEtcdctl(t *testing.T, endpoints []string, flags ...string) tool {
	return tool{t, "etcdctl", append([]string{"--endpoints", strings.Join(endpoints, ",")}, flags...), etcdTransient}
}

// startEtcdctl starts a cluster with the keyspace "app".
func startEtcdctl(t *testing.T) (*harness.Cluster, tool) {
	t.Helper()
	need(t, "etcdctl")
	c := startKeyspace(t, "app")
	return c, newEtcdctl(t, c.EtcdAddrs())
}

// The parts of etcdctl's JSON output that the tests read.
type (
	keyValue struct {
		Key, Value     []byte
		Version, Lease int64
		CreateRevision int64 `json:"create_revision"`
		ModRevision    int64 `json:"mod_revision"`
	}
	response struct {
		Header struct{ Revision int64 }
		Kvs    []keyValue
		Events []event
	}
	event struct {
		Type int // 1 for a deletion
		Kv   keyValue
	}
)

func (kv keyValue) String() string {
	return fmt.Sprintf("%s=%.40s (version %d, created %d, modified %d, lease %x)", kv.Key, kv.Value, kv.Version, kv.CreateRevision,
		kv.ModRevision, kv.Lease)
}

func ask(ctl tool, args ...string) response {
	ctl.t.Helper()
	return decode[response](ctl.t, ctl.run(append(args, "-w", "json")...))
}

func itoa(n int64) string { return strconv.FormatInt(n, 10) }

// compact accepts the error that a repeated compaction gets.
func compact(ctl tool, revision int64) {
	ctl.t.Helper()
	if _, err := ctl.settle("", "compaction", itoa(revision)); err != nil && !strings.Contains(err.Error(), "has been compacted") {
		ctl.t.Fatal(err)
	}
}

func TestEtcdctlWritesReadsWatchesAndCompacts(t *testing.T) {
	c, ctl := startEtcdctl(t)
	t.Log(ctl.run("version"))
	first := ask(ctl, "put", "counter", "0").Header.Revision
	watch := startDaemon(t, c, "watch", ctl.command("watch", "", "--prefix", "--rev", itoa(first), "-w", "json"))
	churn := c.StartChurn(c.DB(), "app", calm)

	n := 0
	churn.During(func() {
		n++
		key, value := fmt.Sprintf("key/%04d", n), strconv.Itoa(n)
		ctl.expect("OK", "put", key, value)
		ctl.expect(value, "get", key, "--print-value-only")
		// If the transaction has to be repeated, its comparison keeps it from counting twice.
		ctl.pipe(fmt.Sprintf("value(\"counter\") = \"%d\"\n\nput counter %d\nput last %s\n\nget counter\n\n", n-1, n, key), "txn")
		if got := ask(ctl, "get", "counter").Kvs[0]; string(got.Value) != value || got.Version != int64(n+1) {
			t.Fatalf("after %d transactions: %s", n, got)
		}
		if n%3 == 0 {
			ctl.run("del", key)
			ctl.expect("", "get", key)
		}
		ctl.expect("0", "get", "counter", "--rev", itoa(first), "--print-value-only")
		time.Sleep(pace)
	})
	if out := ctl.pipe("value(\"counter\") = \"0\"\n\nput counter wrong\n\nget last\n\n", "txn"); !strings.HasPrefix(out, "FAILURE") {
		t.Fatalf("a transaction with a false comparison printed %q", out)
	}

	all := ask(ctl, "get", "", "--prefix")
	if want := 2 + n - n/3; len(all.Kvs) != want {
		t.Errorf("there are %d keys, want %d", len(all.Kvs), want)
	}
	events := awaitEvents(t, watch, all.Header.Revision)
	if got := replay(t, events, first); fmt.Sprint(got) != fmt.Sprint(all.Kvs) {
		t.Errorf("the events lead to\n%s\nbut the keys are\n%s", got, all.Kvs)
	}
	t.Logf("%d iterations, %d events", n, len(events))

	compact(ctl, all.Header.Revision)
	ctl.refuse("required revision has been compacted", "get", "counter", "--rev", itoa(first))
	ctl.refuse("required revision has been compacted", "watch", "counter", "--rev", itoa(first))
	ctl.refuse("required revision is a future revision", "get", "counter", "--rev", itoa(all.Header.Revision+100))
	finish(t, c, churn, "app")
	if got := ask(ctl, "get", "", "--prefix"); fmt.Sprint(got) != fmt.Sprint(all) {
		t.Errorf("the compaction has changed the keys from\n%v\nto\n%v", all, got)
	}
}

// awaitEvents waits until `etcdctl watch -w json` has printed a revision, and returns all its events.
func awaitEvents(t *testing.T, watch *daemon, revision int64) (events []event) {
	t.Helper()
	until(t, "the watch catches up", func() error {
		watch.mustRun()
		events = nil
		for _, line := range watch.lines() {
			events = append(events, decode[response](t, line).Events...)
		}
		if len(events) == 0 || events[len(events)-1].Kv.ModRevision < revision {
			return fmt.Errorf("its %d events do not reach revision %d", len(events), revision)
		}
		return nil
	})
	return events
}

// replay checks that the events skip no revision and repeat no change, and returns the keys that they leave.
func replay(t *testing.T, events []event, first int64) []keyValue {
	t.Helper()
	keys := map[string]keyValue{}
	revision := first - 1
	for _, e := range events {
		if step := e.Kv.ModRevision - revision; step != 0 && step != 1 {
			t.Fatalf("revision %d is followed by %s", revision, e.Kv)
		}
		revision = e.Kv.ModRevision
		switch before, exists := keys[string(e.Kv.Key)]; {
		case e.Type == 1 && exists:
			delete(keys, string(e.Kv.Key))
		case e.Type == 0 && e.Kv.Version == before.Version+1:
			keys[string(e.Kv.Key)] = e.Kv
		default:
			t.Fatalf("the event %v does not follow from %s", e, before)
		}
	}
	return slices.SortedFunc(maps.Values(keys), func(a, b keyValue) int { return slices.Compare(a.Key, b.Key) })
}

func TestEtcdctlKeepsALeaseAlive(t *testing.T) {
	c, ctl := startEtcdctl(t)
	const ttl = 10 * time.Second
	grant := func(key string, ttl time.Duration) (id string) {
		id = strings.Fields(ctl.run("lease", "grant", fmt.Sprint(ttl.Seconds())))[1]
		ctl.run("put", key, "here", "--lease", id)
		return id
	}
	kept := grant("kept", ttl)
	keeper := startDaemon(t, c, "keep-alive", ctl.command("lease", "keep-alive", kept))
	churn := c.StartChurn(c.DB(), "app", calm)
	for began := time.Now(); time.Since(began) < 2*ttl || churn.Rounds() < 2; time.Sleep(pace) {
		keeper.mustRun()
		ctl.expect("here", "get", "kept", "--print-value-only")
	}
	if out := ctl.run("lease", "timetolive", kept, "--keys"); !strings.Contains(out, "TTL(10s)") || !strings.Contains(out, "[kept]") {
		t.Errorf("timetolive printed %q", out)
	}
	ctl.expect("found 1 leases\n"+kept, "lease", "list")

	revoked := grant("revoked", time.Hour)
	if _, err := ctl.settle("", "lease", "revoke", revoked); err != nil && !strings.Contains(err.Error(), "lease not found") {
		t.Fatal(err)
	}
	ctl.expect("", "get", "revoked")
	ctl.refuse("requested lease not found", "put", "late", "x", "--lease", revoked)

	// As in etcd, each new sequencer gives a short lease its full TTL again, so it may not expire before the faults end.
	finish(t, c, churn, "app")
	ctl.expect("here", "get", "kept", "--print-value-only")
	keeper.Kill()
	until(t, "the lease expires", func() error {
		if out := ctl.run("get", "kept"); out != "" {
			return fmt.Errorf("get printed %q", out)
		}
		return nil
	})
	ctl.expect("lease "+kept+" already expired", "lease", "timetolive", kept)
}

func TestEtcdctlLockHasOneHolderAtATime(t *testing.T) {
	c, ctl := startEtcdctl(t)
	const workers = 3
	journal := filepath.Join(c.Dir, "journal")
	const section = `echo "enter $1 $ETCD_LOCK_REV" >>"$0"; sleep 0.3; echo "leave $1 $ETCD_LOCK_REV" >>"$0"`
	churn := c.StartChurn(c.DB(), "app", calm)

	var wg sync.WaitGroup
	var stopped atomic.Bool
	stop := func() {
		stopped.Store(true)
		wg.Wait()
	}
	t.Cleanup(stop)
	var held [workers]atomic.Int64
	for w := range workers {
		wg.Go(func() {
			for !stopped.Load() && t.Context().Err() == nil {
				switch _, err := ctl.try("", "lock", "mutex", "--", "sh", "-c", section, journal, strconv.Itoa(w)); {
				case err == nil:
					held[w].Add(1)
				case etcdTransient.MatchString(err.Error()):
					t.Logf("%.600v", err)
				default:
					t.Error(err)
					return
				}
			}
		})
	}
	churn.During(func() { time.Sleep(pace) })
	for w := range workers {
		before := held[w].Load()
		until(t, "each worker still gets the lock", func() error {
			if held[w].Load() == before {
				return fmt.Errorf("worker %d has held it %d times", w, before)
			}
			return nil
		})
	}
	finish(t, c, churn, "app")
	stop()

	text, err := os.ReadFile(journal)
	testutil.Must(t, err)
	lines := strings.Split(strings.TrimSpace(string(text)), "\n")
	var last int64
	for pair := range slices.Chunk(lines, 2) {
		var worker, revision int64
		_, err := fmt.Sscanf(pair[0], "enter %d %d", &worker, &revision)
		if err != nil || len(pair) != 2 || pair[1] != fmt.Sprintf("leave %d %d", worker, revision) {
			t.Fatalf("two workers have held the lock at once: %q", pair)
		}
		if revision <= last {
			t.Fatalf("the fencing token went from %d to %d", last, revision)
		}
		last = revision
	}
	t.Logf("the lock was held %d times", len(lines)/2)
}

func TestEtcdctlElectsOneLeader(t *testing.T) {
	c, ctl := startEtcdctl(t)
	await := func(d *daemon, proposal string) {
		t.Helper()
		until(t, d.Name+" prints the leader", func() error {
			if d.mustRun(); !slices.Contains(d.lines(), proposal) {
				return fmt.Errorf("it has printed %q, want %q", d.lines(), proposal)
			}
			return nil
		})
	}
	first := startDaemon(t, c, "first", ctl.command("elect", "office", "ann"))
	await(first, "ann")
	second := startDaemon(t, c, "second", ctl.command("elect", "office", "bob"))
	observer := startDaemon(t, c, "observer", ctl.command("elect", "--listen", "office"))
	await(observer, "ann")
	until(t, "both candidates campaign", func() error {
		if kvs := ask(ctl, "get", "office/", "--prefix").Kvs; len(kvs) != 2 {
			return fmt.Errorf("the candidates are %s", kvs)
		}
		return nil
	})

	churn := c.StartChurn(c.DB(), "app", calm)
	churn.During(func() {
		first.mustRun()
		if second.mustRun(); slices.Contains(second.lines(), "bob") {
			t.Fatal("the second candidate was elected while the first was the leader")
		}
		time.Sleep(pace)
	})
	_, err := first.Stop(harness.WaitTimeout) // it resigns
	testutil.Must(t, err)
	await(second, "bob")
	await(observer, "bob")
	finish(t, c, churn, "app")
}

func TestEtcdctlInspectsAndMaintainsAKeyspace(t *testing.T) {
	c, ctl := startEtcdctl(t)
	ctl.run("put", "a", "1")
	revision := ask(ctl, "put", "b", "2").Header.Revision
	churn := c.StartChurn(c.DB(), "app", calm)

	hashes, terms := map[uint32]bool{}, map[string]uint64{}
	hashAt := func(ctl tool, revision int64) (uint32, error) {
		out, err := ctl.try("", "endpoint", "hashkv", "--rev", itoa(revision), "-w", "json")
		if err != nil {
			return 0, err
		}
		return decode[[]struct{ HashKV struct{ Hash uint32 } }](t, out)[0].HashKV.Hash, nil
	}
	// These commands go to one endpoint each, so they have to wait while its node is down.
	inspect := func(endpoint string) error {
		one := newEtcdctl(t, []string{endpoint})
		if _, err := one.try("", "endpoint", "health"); err != nil {
			return err
		}
		out, err := one.try("", "endpoint", "status", "-w", "json")
		if err != nil {
			return err
		}
		s := decode[[]struct {
			Status struct {
				response
				Version          string
				Leader, RaftTerm uint64
				DBSize           int64
			}
		}](t, out)[0].Status
		if s.Header.Revision != revision || s.Leader == 0 || s.DBSize == 0 || s.Version == "" || s.RaftTerm < terms[endpoint] {
			t.Fatalf("at revision %d and after term %d, the status is %s", revision, terms[endpoint], out)
		}
		terms[endpoint] = s.RaftTerm
		hash, err := hashAt(one, revision)
		if err != nil {
			return err
		}
		hashes[hash] = true
		_, err = one.try("", "defrag")
		return err
	}
	churn.During(func() {
		for _, endpoint := range c.EtcdAddrs() {
			until(t, "inspect "+endpoint, func() error { return inspect(endpoint) })
		}
		ctl.expect("", "alarm", "list")
		if out := ctl.run("member", "list"); strings.Count(out, ", started, ") < nodes-1 {
			t.Fatalf("member list printed %q", out)
		}
		time.Sleep(pace)
	})
	ctl.refuse("shardctl", "member", "remove", "1")
	finish(t, c, churn, "app")

	if len(hashes) != 1 {
		t.Errorf("one revision had the hashes %v", hashes)
	}
	if hash, err := hashAt(newEtcdctl(t, c.EtcdAddrs()[:1]), ask(ctl, "put", "b", "3").Header.Revision); err != nil || hashes[hash] {
		t.Errorf("after a put the hash is %d, %v; before it was %v", hash, err, hashes)
	}
	until(t, "the member list leads to all nodes", func() error {
		out, err := newEtcdctl(t, c.EtcdAddrs()[:1]).try("", "endpoint", "status", "--cluster")
		for _, url := range urls("http", c.EtcdAddrs()) {
			if err == nil && !strings.Contains(out, url) {
				err = fmt.Errorf("%s is missing from %q", url, out)
			}
		}
		return err
	})
}

func TestEtcdctlSeesTheAlarmOfAFullKeyspace(t *testing.T) {
	need(t, "etcdctl")
	c := harness.New(t, harness.Built(), nodes)
	for i, n := range c.Nodes {
		n.Args = slices.Clone(smallNode)
		c.ServeEtcd(i, "app")
	}
	c.StartAll()
	c.Init(nil)
	c.MustCtl("keyspace", "create", "app", "--quota", "2MiB")
	ctl := newEtcdctl(t, c.EtcdAddrs())
	churn := c.StartChurn(c.DB(), "app", calm)

	value := strings.Repeat("x", 300<<10)
	churn.During(func() {
		var err error
		for i := 0; err == nil && i < 20; i++ {
			_, err = ctl.settle(value, "put", fmt.Sprint("large/", i))
		}
		if err == nil || !strings.Contains(err.Error(), "database space exceeded") {
			t.Fatalf("puts of three times the quota ended with %v", err)
		}
		if out := ctl.run("alarm", "list"); !strings.Contains(out, "alarm:NOSPACE") {
			t.Fatalf("alarm list printed %q", out)
		}
		ctl.expect(value, "get", "large/0", "--print-value-only")

		// This is etcd's own procedure, without the defragmentation.
		compact(ctl, ask(ctl, "del", "large/", "--prefix").Header.Revision)
		until(t, "the alarm ends", func() error {
			ctl.run("alarm", "disarm")
			if out := ctl.run("alarm", "list"); out != "" {
				return fmt.Errorf("alarm list printed %q", out)
			}
			return nil
		})
		ctl.expect("OK", "put", "small", "fits")
		time.Sleep(calm)
	})
	finish(t, c, churn, "app")
}

func TestEtcdctlSavesASnapshotThatEtcdRestores(t *testing.T) {
	need(t, "etcd", "etcdutl")
	c, ctl := startEtcdctl(t)
	lease := strings.Fields(ctl.run("lease", "grant", "3600"))[1]
	ctl.run("put", "leased", "x", "--lease", lease)
	ctl.pipe(strings.Repeat("x", 1200<<10), "put", "large")
	churn := c.StartChurn(c.DB(), "app", calm)

	file, n := filepath.Join(c.Dir, "snapshot.db"), 0
	var want response
	churn.During(func() {
		n++
		ctl.run("put", fmt.Sprint("key/", n%7), strconv.Itoa(n))
		want = ask(ctl, "get", "", "--prefix")
		until(t, "save a snapshot", func() error {
			_, err := newEtcdctl(t, []string{c.EtcdAddrs()[n%nodes]}, "--command-timeout", "30s").try("", "snapshot", "save", file)
			return err
		})
		status := tool{t, "etcdutl", nil, etcdTransient}.run("snapshot", "status", file, "-w", "json")
		if got := decode[struct{ Revision int64 }](t, status); got.Revision != want.Header.Revision {
			t.Fatalf("the snapshot of revision %d has the status %s", want.Header.Revision, status)
		}
		time.Sleep(2 * pace)
	})
	finish(t, c, churn, "app")

	addrs := urls("http", harness.FreePorts(t, 2))
	member := []string{"--data-dir", filepath.Join(c.Dir, "etcd"), "--initial-advertise-peer-urls", addrs[1],
		"--initial-cluster", "default=" + addrs[1]}
	tool{t, "etcdutl", nil, etcdTransient}.run(append([]string{"snapshot", "restore", file}, member...)...)
	startDaemon(t, c, "etcd", exec.Command("etcd", append(member, "--listen-peer-urls", addrs[1], "--listen-client-urls", addrs[0],
		"--advertise-client-urls", addrs[0])...))
	etcd := newEtcdctl(t, addrs[:1])
	if got := ask(etcd, "get", "", "--prefix"); fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("etcd has\n%v\nbut the keyspace had\n%v", got, want)
	}
	etcd.expect("found 1 leases\n"+lease, "lease", "list")
}

// `check perf` fails if one request takes over half a second. It therefore runs without faults, and needs a quiet machine.
func TestEtcdctlCheckPerfPasses(t *testing.T) {
	need(t, "etcdctl")
	c := harness.StartKeyspace(t, harness.Built(), 3, "app")
	ctl := newEtcdctl(t, c.EtcdAddrs())
	out, err := ctl.try("", "check", "perf", "--auto-compact", "--auto-defrag")
	t.Log(strings.Join(regexp.MustCompile(`(?m)(PASS|FAIL|Slowest|Stddev).*$`).FindAllString(out, -1), "\n"))
	testutil.Must(t, err)
	if !strings.HasSuffix(out, "\nPASS") {
		t.Errorf("the output does not end with PASS")
	}
	ctl.expect("", "get", "", "--prefix", "--keys-only")
}
