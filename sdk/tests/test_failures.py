"""Lost responses, and nodes that are killed or paused."""

import contextlib
import random
import signal
import threading

import pytest
import shardd
from cluster import PATIENCE, Cluster, Proxy, free_addresses, until


@pytest.fixture
def proxy(cluster):
    with Proxy(cluster.addresses[0]) as running:
        yield running


@pytest.fixture
def behind(form, proxy, other):
    """A connected client whose only endpoint is the proxy."""
    with contextlib.closing(form.connect(proxy.address, timeout=PATIENCE, discover=False)) as client:
        client.get("k/a")
        yield client


def test_a_commit_whose_response_is_lost_happens_once(behind, proxy, other, pool):
    runs = []

    def count(tx):
        runs.append(tx.get("k/a"))
        tx.add("k/a", 1)
        tx.add("k/z", 1)
        proxy.deaf = True

    update = pool.submit(behind.update, count)
    until(lambda: other.get("k/z"), "the commit")
    assert not update.done()
    proxy.heal()
    update.result(PATIENCE)
    assert (runs, other.get("k/a"), other.get("k/z")) == ([None], b"1", b"1")


def test_an_unknown_outcome_is_settled_by_retry(behind, proxy, other):
    proxy.deaf = True
    with pytest.raises(shardd.OutcomeUnknownError) as unknown:
        behind.add("k/a", 7, timeout=0.3)
    with pytest.raises(shardd.OutcomeUnknownError):
        behind.retry(unknown.value, timeout=0.1)
    with pytest.raises(shardd.UnavailableError):
        behind.put("k/b", "never sent", timeout=0.1)
    proxy.heal()
    assert [behind.retry(unknown.value).number for _ in range(2)] == [7, 7]
    assert (other.get("k/a"), other.get("k/b")) == (b"7", None)


def test_a_connection_that_is_dead_without_notice_is_replaced(forms, proxy):
    """Even if all calls have short timeouts."""

    def responds(db):
        with contextlib.suppress(shardd.UnavailableError):
            return db.get("absent", timeout=0.3) is None

    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(contextlib.closing(form.connect(proxy.address, discover=False))) for form in forms.values()]
        until(lambda: all(map(responds, clients)), "the connections")
        proxy.deaf = True
        assert not any(map(responds, clients))
        proxy.deaf = False  # the connections that have lost a response stay deaf
        for db in clients:
            until(lambda db=db: responds(db), "a new connection")


def test_a_write_that_reaches_no_node_is_not_done(form):
    with contextlib.closing(form.connect(free_addresses(2), timeout=0.2)) as db, pytest.raises(shardd.UnavailableError):
        db.put("k/a", "1")


def test_a_client_does_not_fail_over_to_another_cluster(form, proxy, tmp_path):
    with Cluster(tmp_path, 1) as stranger:
        endpoints = [proxy.address, *stranger.addresses]
        with contextlib.closing(form.connect(endpoints, timeout=PATIENCE, discover=False)) as db:
            db.get("k/a")
            stranger.create()
            proxy.deaf = True
            with pytest.raises(shardd.UnavailableError):
                db.get("k/a", timeout=0.1)
            with pytest.raises(shardd.UnavailableError):
                db.put("k/a", "astray", timeout=0.3)
        assert "astray" not in stranger.ctl("scan")


def test_update_runs_again_if_its_snapshot_is_lost(form, tmp_path):
    """Even if the function catches the error. A reader of its own gets it."""
    with Cluster(tmp_path, 1) as node, contextlib.closing(form.connect(node.addresses, timeout=PATIENCE)) as db:
        node.create()
        db.put("k/a", "old")
        reader, seen = form.begin(db), []

        def copy(tx):
            tx.get("k/b")
            if not seen:
                db.put("k/a", "new")
                node.kill(0, signal.SIGTERM)
                node.start(0)
            try:
                seen.append(tx.get("k/a"))
            except shardd.HistoryLostError:
                seen.append(b"lost")
            tx.put("k/b", seen[-1])

        db.update(copy)
        assert (seen, db.get("k/b")) == ([b"lost", b"new"], b"new")
        with pytest.raises(shardd.HistoryLostError):
            reader.get("k/a")


ACCOUNTS = [b"k/a", b"k/d", b"k/n", b"k/u"]
TOTAL = 400


class Workload:
    """The loops of one form. They all use the same bank, but have their own counter, log and lock."""

    def __init__(self, name, form, db):
        self.form, self.db = form, db
        self.counter, self.log = f"k/count/{name}", db.prefix(f"k/v/{name}/")
        self.lock = form.lock(db, f"k/lock/{name}", ttl=PATIENCE / 3)
        self.events = db.key(self.counter).watch()
        assert next(self.events).key == b""
        self.sums, self.watched, self.logged, self.tailed = [], [], [], []
        self.steps = dict.fromkeys([self.add, self.transfer, self.audit, self.watch, self.tail], 0)

    def add(self):
        self.sums.append(self.db.add(self.counter, 1))

    def transfer(self):
        def move(tx):
            balances = {key: int(tx.get(key)) for key in ACCOUNTS}
            assert sum(balances.values()) == TOTAL
            source, target = random.sample(ACCOUNTS, 2)
            tx.put(source, str(balances[source] - 7))
            tx.add(target, 7)
            return tx.put_stamped(self.log.start, "moved")

        self.logged.append(self.db.update(move).key)

    def audit(self):
        with contextlib.suppress(shardd.HistoryLostError):
            assert self.form.read(self.db, lambda tx: sum(int(tx.get(key)) for key in ACCOUNTS)) == TOTAL
        assert sum(int(row.value) for row in self.db.get_rows(ACCOUNTS)) == TOTAL

    def watch(self):
        while (event := next(self.events)).kind not in ("mark", "progress"):
            if event.key:
                self.watched.append(int(event.value))

    def tail(self):
        self.tailed += [row.key for row in self.log.scan(after=self.tailed[-1] if self.tailed else "")]

    def repeat(self, step, done):
        while not done.wait(0.01):
            step()
            self.steps[step] += 1


def test_the_bank_and_all_loops_survive_kills_and_pauses(forms, cluster, other, pool):
    """Each node is killed once and paused once, so every client loses its node and every shard its leader."""
    for account in ACCOUNTS:
        other.put(account, str(TOTAL // len(ACCOUNTS)))
    done = threading.Event()
    with contextlib.ExitStack() as stack:
        workloads = [
            Workload(name, form, stack.enter_context(contextlib.closing(form.connect(cluster.addresses, timeout=PATIENCE))))
            for name, form in forms.items()
        ]
        stack.callback(done.set)
        loops = [pool.submit(workload.repeat, step, done) for workload in workloads for step in workload.steps]

        def wait_for_progress():
            before = [(workload, step, count) for workload in workloads for step, count in workload.steps.items()]

            def progressed():
                for loop in loops:
                    if loop.done():
                        loop.result()
                return all(workload.steps[step] >= count + 3 for workload, step, count in before)

            until(progressed, "all loops to make progress")

        for fail, recover in [(cluster.kill, cluster.start), (cluster.pause, cluster.resume)]:
            for node in range(len(cluster.addresses)):
                wait_for_progress()
                fail(node)
                try:
                    wait_for_progress()
                finally:
                    recover(node)
                    cluster.wait_healthy()
        done.set()
        for loop in loops:
            loop.result(PATIENCE)

        for workload in workloads:
            assert workload.sums == list(range(1, int(other.get(workload.counter)) + 1))
            until(lambda w=workload: w.watch() or len(w.watched) >= len(w.sums), "the watch")
            assert workload.watched == workload.sums
            workload.tail()
            assert workload.tailed == workload.logged
            assert workload.lock.held
            assert workload.lock.release()
            workload.events.close()
    assert sum(int(row.value) for row in other.get_rows(ACCOUNTS)) == TOTAL
