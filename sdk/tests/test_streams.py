"""Watches, feeds and locks."""

import contextlib
import json
import signal
import time
from datetime import datetime, timezone

import pytest
import shardd
from cluster import PATIENCE, Cluster, until


def up_to_mark(events, count=0):
    """Returns at least count changes, and the mark after them."""
    changes, deadline = [], time.monotonic() + PATIENCE
    for event in events:
        assert time.monotonic() < deadline, changes
        if event.key:
            changes.append(event)
        elif event.kind == "mark" and len(changes) >= count:
            return changes, event
    raise AssertionError("the stream has ended")


def brief(events):
    return [(event.kind, event.key, event.value or event.end) for event in events]


def test_a_watch_delivers_rows_and_changes_and_resumes_from_a_cursor(db, other):
    other.put("k/d/1", "first")
    with contextlib.closing(db.prefix("k/d/").watch()) as events:
        rows, _ = up_to_mark(events)
        assert brief(rows) == [("row", b"k/d/1", b"first")]
        version = other.put("k/d/1", "second", ttl=0.05)
        other.put("k/e", "outside")
        changes, mark = up_to_mark(events, 2)
    assert brief(changes) == [("put", b"k/d/1", b"second"), ("expire", b"k/d/1", None)]
    assert (changes[0].version, changes[0].expires is None) == (version, False)

    other.delete("k/d/2")
    other.range("k/d/3", "k/d/5").delete_all()
    with contextlib.closing(db.prefix("k/d/").watch(cursor=mark.cursor)) as events:
        assert brief(up_to_mark(events, 2)[0]) == [("delete", b"k/d/2", None), ("delete_range", b"k/d/3", b"k/d/5")]
    with pytest.raises(shardd.InvalidError):
        next(db.watch(cursor="damaged"))


def test_a_watch_starts_now_or_at_a_version(db, other):
    version = other.put("k/a", "1")
    other.put("k/a", "2")
    with contextlib.closing(db.key("k/a").watch(version=version)) as events:
        assert brief(up_to_mark(events, 1)[0]) == [("put", b"k/a", b"2")]
    with contextlib.closing(db.key("k/a").watch(now=True)) as events:
        assert up_to_mark(events)[0] == []
        other.put("k/a", "3")
        assert brief(up_to_mark(events, 1)[0]) == [("put", b"k/a", b"3")]


def test_a_watch_from_now_begins_at_its_call(form, cluster, other):
    other.put("k/a", "before")
    for count in range(5):
        with contextlib.closing(form.connect(cluster.addresses, timeout=PATIENCE)) as db:
            events = db.prefix("k/").watch(now=True)
            db.put("k/a", str(count))
            assert brief(up_to_mark(events, 1)[0]) == [("put", b"k/a", b"%d" % count)]
            events.close()


def test_the_watches_of_one_client_each_get_their_own_changes(db, other):
    with contextlib.ExitStack() as stack:
        watches = [(key, stack.enter_context(contextlib.closing(db.key(key).watch()))) for key in (b"k/a", b"k/a", b"k/b", b"k/a")]
        for _, events in watches:
            up_to_mark(events)
        for value in (b"1", b"2"):
            other.put("k/a", value)
            other.put("k/b", value)
        for key, events in watches:
            assert brief(up_to_mark(events, 2)[0]) == [("put", key, b"1"), ("put", key, b"2")]


def test_a_watch_may_be_closed_before_its_first_event(db, other, cluster):
    def watches():
        return json.loads(cluster.ctl("watches", "--output=json"))

    until(lambda: not watches(), "the watches of earlier tests to end")
    events = db.prefix("k/").watch(now=True)
    until(watches, "the watch to begin")
    events.close()
    until(lambda: not watches(), "the watch to end")
    assert list(events) == []


def test_streams_of_a_node_that_restarts(forms, tmp_path, pool):
    """A feed continues. A watch says that it is stalled, and then that it may have missed changes."""
    with Cluster(tmp_path, 1) as node, contextlib.ExitStack() as stack:
        (tmp_path / "backups").mkdir()
        node.node_flags = [f"--backup-dir={tmp_path}/backups"]
        node.create()
        clients = [stack.enter_context(contextlib.closing(form.connect(node.addresses, timeout=0.5))) for form in forms.values()]
        for db in clients:
            with pytest.raises(shardd.InvalidError, match="archive"):
                next(db.changes())
        node.ctl("put", "k/a", "1")
        node.ctl("backup", "schedule", "set", "all", f"{tmp_path}/backups/all", "--cron=@daily", "--continuous")

        def open_feed(db):
            with contextlib.suppress(shardd.InvalidError):  # until the archive has begun
                feed = db.prefix("k/").changes()
                return feed, *up_to_mark(feed)

        feeds, cursors = [], []
        for db in clients:
            feed, rows, mark = until(lambda db=db: open_feed(db), "the archive")
            assert (rows[0].kind, rows[-1].key, rows[-1].value, bool(mark.point)) == ("reset", b"k/a", b"1", True)
            feeds.append(feed)
            cursors.append(mark.cursor)
        since = datetime.now(timezone.utc)
        watches = [(db.prefix("k/").watch(), db.prefix("k/").watch(reset_if_lost=True)) for db in clients]
        for pair in watches:
            for watch in pair:
                up_to_mark(watch)

        node.kill(0)
        for strict, _ in watches:
            assert isinstance(next(event for event in strict if event.kind == "stalled").error, shardd.UnavailableError)
        node.start(0)
        node.ctl("put", "k/a", "2")
        node.kill(0, signal.SIGTERM)  # after a crash, the node would find the change in its log
        node.start(0)
        node.wait_healthy()

        for strict, resetting in watches:
            with pytest.raises(shardd.HistoryLostError):
                up_to_mark(strict, 1)
            assert brief(up_to_mark(resetting, 2)[0]) == [("reset", b"k/", b"k0"), ("row", b"k/a", b"2")]
        for db, cursor in zip(clients, cursors, strict=True):
            feeds += [db.prefix("k/").changes(cursor=cursor), db.prefix("k/").changes(since=since)]
        found = pool.map(lambda feed: next(event for event in feed if event.value == b"2"), feeds, timeout=PATIENCE)
        assert [event.key for event in found] == [b"k/a"] * 9


def test_a_lock_excludes_others_until_it_is_released(form, forms, db, other, pool):
    lock = form.lock(db, "k/lock", holder="ada", ttl=3)
    assert (lock.held, other.get("k/lock").split(b" ")[1]) == (True, b"ada")
    for wait in (0, 0.2):
        with pytest.raises(shardd.LockHeldError):
            form.lock(db, "k/lock", wait=wait)
    waiter = pool.submit(form.lock, db, "k/lock")
    until(lambda: other.get_row("k/lock").version > lock.token, "a renewal")
    tx = form.begin(db.prefix("k/z"))
    tx.if_held(lock)
    tx.put("k/z", "fenced")
    tx.commit()
    assert not waiter.done()
    assert [lock.release(), lock.release()] == [True, False]
    second = waiter.result(PATIENCE)
    assert (lock.held, second.held, second.token > lock.token) == (False, True, True)
    with pytest.raises(shardd.LockHeldError):
        forms["blocking"].lock(other, "k/lock", wait=0)
    second.release()
    assert other.get("k/lock") is None


def test_a_lost_lock_fences_its_writes(form, db, other):
    lock = form.lock(db, "k/lock", ttl=2)
    other.put("k/lock", "another holder")
    batch = db.batch()
    batch.put("k/z", "late")
    batch.if_held(lock)
    with pytest.raises(shardd.LockLostError):
        batch.commit()
    until(lambda: not lock.held, "the holder to notice")
    assert lock.release() is False, "an error would say that the work under the lock was not done"
    assert (other.get("k/lock"), other.get("k/z")) == (b"another holder", None)


def test_the_lock_of_a_client_that_is_gone_expires(form, cluster, db):
    gone = form.connect(cluster.addresses, timeout=PATIENCE)
    lock = form.lock(gone, "k/lock", ttl=1)
    gone.close()
    assert lock.release() is False
    second = form.lock(db, "k/lock")
    assert (lock.held, second.token > lock.token) == (False, True)
    second.release()
