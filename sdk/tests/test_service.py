"""Reads from followers, low priority, shared states and the hook."""

import contextlib

import pytest
import shardd
import wire
from cluster import PATIENCE, Proxy, until

TRACEPARENT = "00-0123456789abcdef0123456789abcdef-0123456789abcdef-01"


@pytest.fixture
def proxy(cluster):
    with Proxy(cluster.addresses[0]) as running:
        yield running


@pytest.fixture
def connect(form, proxy, other):
    with contextlib.ExitStack() as stack:
        yield lambda **options: stack.enter_context(
            contextlib.closing(form.connect(proxy.address, timeout=PATIENCE, discover=False, **options))
        )


def test_reads_may_go_to_followers_or_be_stale(connect, proxy, other):
    db = connect()
    other.put("k/a", "1")
    many = ["k/a", *(f"k/{i}" for i in range(1100))]

    def read(**options):
        rows = [db.get_row("k/a", **options), db.get_rows(many, **options)[0], *db.scan(**options)]
        return [db.get("k/a", **options), *(row and row.value for row in rows)]

    def sent_options():
        field = {wire.GET: 2, wire.MULTI_GET: 2, wire.SCAN: 6}
        reads = [call for call in wire.calls_through(proxy) if call[2][0] in field]
        return [wire.decode(wire.decode(call[3][0])[field[call[2][0]]][0]) for call in reads]

    assert read(at_follower=True) == [b"1"] * 4
    fresh = sent_options()
    assert {(*options[1], *options[2]) for options in fresh} == {(1,)}
    until(lambda: read(stale=0.2509) == [b"1"] * 4, "the write to be old enough")
    assert {tuple(options[2]) for options in sent_options()[len(fresh) :]} == {(250,)}
    with pytest.raises(shardd.InvalidError):
        db.get("k/a", stale=0.0009)


def test_low_priority_goes_with_the_work_of_a_handle_but_not_with_its_locks(form, connect, proxy):
    db = connect()
    bulk = db.low_priority().prefix("k/")

    def priorities(work):
        before = len(wire.calls_through(proxy))
        work()
        calls = wire.calls_through(proxy)[before:]
        return {bool(call[5]) for call in calls if call[2][0] in (wire.PUT, wire.DELETE, wire.BATCH, wire.COMMIT, wire.SCAN)}

    for work in (
        lambda: bulk.put("k/a", "1"),
        lambda: bulk.key("k/a").add("k/a", 1),
        lambda: bulk.update(lambda tx: tx.put("k/z", next(iter(tx.scan())).value)),
        lambda: list(bulk.scan()),
        lambda: bulk.delete("k/a"),
        lambda: db.low_priority().delete_all(),
    ):
        assert priorities(work) == {True}
    for work in (lambda: db.put("k/a", "1"), lambda: form.lock(bulk, "k/lock").release()):
        assert priorities(work) == {False}


def test_other_clients_read_the_same_state(form, forms, cluster, db, other):
    other.put("k/a", "old")
    first = form.begin(db)
    version = first.read_version()
    other.put("k/a", "new")
    other.put("k/z", "new")
    with contextlib.ExitStack() as stack:
        sharers = []
        for each in forms.values():
            keys = stack.enter_context(contextlib.closing(each.connect(cluster.addresses, timeout=PATIENCE))).prefix("k/")
            assert each.read(keys, lambda tx: [row.value for row in tx.scan()], at=version) == [b"old"]
            sharers.append(each.begin(keys, at=version))
        first.rollback()
        for tx in sharers:
            assert (tx.read_version(), tx.get("k/a"), tx.get("k/z")) == (version, b"old", None)
            tx.put("k/a", "lost update")
            with pytest.raises(shardd.ConflictError):
                tx.commit()
    with pytest.raises(TypeError):
        form.begin(db, at=None)
    with pytest.raises(shardd.InvalidError):
        form.begin(db, at=0)


def test_the_hook_sees_each_call_once(form, connect, proxy):
    recorder = form.recorder(TRACEPARENT)
    db = connect(on_call=recorder.hook())
    db.put("k/a", "1", ttl=100)
    proxy.heal()  # so the next call takes two attempts
    db.get_row("k/a")
    with pytest.raises(shardd.ConditionFailedError):
        db.delete("k/a", if_version=1)
    db.add("k/a", 1)
    db.get_rows(["k/a"])
    list(db.scan())
    batch = db.batch()
    batch.put("k/b", "1")
    batch.commit()
    db.update(lambda tx: tx.put("k/b", tx.get("k/a")))
    form.lock(db, "k/lock", ttl=PATIENCE).release()
    db.prefix("k/").delete_all()
    ended = ["put", "get", "delete ConditionFailedError", "add", "multi-get", "scan", "batch", "get", "update", "lock", "release"]
    assert recorder.ended == [*ended, "delete-all"]
    # Only the renewal of a slow transaction belongs to no call.
    assert {tuple(call[6]) for call in wire.calls_through(proxy) if call[2] != [wire.BEGIN]} == {(TRACEPARENT.encode(),)}
