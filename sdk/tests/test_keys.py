"""Calls outside transactions."""

from datetime import datetime, timedelta, timezone

import pytest
import shardd
from cluster import until

SPREAD = [b"k/a", b"k/d", b"k/n", b"k/u"]
"""One key in each shard."""


def keys_of(rows):
    return [row.key for row in rows]


def fill(db, keys, value=b"v"):
    batch = db.batch()
    for key in keys:
        batch.put(key, value)
    return batch.commit().version


def test_text_is_utf8_and_bytes_stay_bytes(db, other):
    version = db.put("ключ", "wert €")
    assert other.get_row("ключ".encode()) == shardd.Row("ключ".encode(), "wert €".encode(), version)
    every_byte = bytes(range(256))
    db.put(every_byte, every_byte)
    assert db.get(every_byte) == every_byte
    db.put("empty", "")
    assert (db.get("empty"), db.get("absent"), db.get_row("absent")) == (b"", None, None)
    assert db.delete("empty") > 0
    assert db.get("empty") is None


def test_the_longest_key_may_be_absent_or_fail_a_condition(db):
    key = b"\xff" * 4096
    assert (db.get(key), db.get_rows([key]), db.update(lambda tx: tx.get(key))) == (None, [None], None)
    with pytest.raises(shardd.ConditionFailedError):
        db.touch(key, 1)


def test_mistakes_are_refused_and_write_nothing(db, other):
    other.put("k/a", "kept")
    for mistake in (
        lambda: db.put("k/a", "x", ttl_seconds=5),
        lambda: db.put("k/a", None),
        lambda: db.put("k/a", 5),
        lambda: db.put("k/a", "x", if_version="1"),
        lambda: db.add("k/b", 1.5),
        lambda: db.delete("k/a", version=1),
        lambda: db.delete_all(prefix="k/b"),
        lambda: db.delete_all("k/b"),
        lambda: db.get_rows("k/a"),
        lambda: db.put("k/a", "x", if_version=False),
        lambda: db.put("k/a", "x", if_version=None),
        lambda: db.put("k/a", "x", if_version=None, ttl=100),
        lambda: db.delete("k/a", if_version=None),
        lambda: db.update(lambda tx: list(tx.scan(""))),
        lambda: db.batch().delete_all("k/"),
        lambda: db.scan(prefix="k/"),
        lambda: db.watch(from_now=True),
        lambda: db.batch().delete("k/a", if_version=1),
        lambda: db.batch().if_version("k/a", None),
        lambda: db.update(lambda tx: tx.put("k/a", "x", if_version=1)),
    ):
        with pytest.raises(TypeError):
            mistake()
    for mistake in (
        lambda: db.put("", "x"),
        lambda: db.put("k" * 4097, "x"),
        lambda: db.put("k/a", "x" * (2**20 + 1)),
        lambda: db.put("k/a", "x", ttl=0),
        lambda: db.put("k/a", "x", ttl=1, keep_ttl=True),
        lambda: db.add("k/a", 1),
        lambda: db.prefix("").delete_all(),
        lambda: db.range("", None).delete_all(),
        lambda: db.range("k/", None).delete_all(),
        lambda: db.range("", "z").delete_all(),
        lambda: db.prefix("k/").range(None, "k/b").delete_all(),
        lambda: db.batch().delete_all(db.range("k/", None)),
        lambda: db.update(lambda tx: tx.delete_all(db.range("k/", None))),
        lambda: db.scan(limit=-1),
        lambda: db.watch(now=True, version=1),
    ):
        with pytest.raises(shardd.InvalidError):
            mistake()
    assert [(row.key, row.value) for row in other.scan()] == [(b"k/a", b"kept")]


def test_connect_refuses_mistakes(form):
    for endpoints, options in [("", {}), ("host", {}), ("http://host:1", {}), ("host:1", {"token": "secret"})]:
        with pytest.raises(shardd.InvalidError):
            form.connect(endpoints, **options)
    with pytest.raises(TypeError):
        form.connect("host:1", tls=True)


def test_conditions_report_the_version_that_was_found(db):
    version = db.put("k/a", "1", if_version=0)
    assert version > 2**53, "a double would round such a version"
    for write in (
        lambda: db.put("k/a", "2", if_version=0),
        lambda: db.put("k/a", "2", if_version=0, ttl=100),
        lambda: db.put("k/a", "2", if_version=version + 1),
        lambda: db.delete("k/a", if_version=version - 1),
    ):
        with pytest.raises(shardd.ConditionFailedError) as failed:
            write()
        assert (failed.value.step, failed.value.version) == (0, version)
    db.delete("k/a", if_version=db.put("k/a", "2", if_version=version))
    assert db.put("k/a", "3", if_version=0, ttl=100) > version


def test_counters_have_64_bits(db):
    assert db.add("n", 2**62 + 1) == 2**62 + 1
    assert db.add("n", -3) == 2**62 - 2
    assert (db.max("n", 5), db.min("n", -5), db.add("n", 5)) == (2**62 - 2, -5, 0)
    with pytest.raises(ValueError, match=r"range|64 bits"):
        db.add("n", 2**63)
    db.append("n", "7")
    assert db.get("n") == b"07"


def test_rows_expire(db):
    def minutes_left():
        expires = db.get_row("k/a").expires
        return expires and round((expires - datetime.now(timezone.utc)) / timedelta(minutes=10)) * 10

    db.put("k/a", "1", ttl=3600)
    db.put("k/a", "2", keep_ttl=True)
    db.add("k/a", 1, ttl=600)
    assert minutes_left() == 60
    db.touch("k/a", 1200)
    assert minutes_left() == 20
    db.put("k/a", "3")
    assert minutes_left() is None
    db.touch("k/a", 0.0001)
    until(lambda: db.get("k/a") is None, "the row to expire")
    with pytest.raises(shardd.ConditionFailedError):
        db.touch("k/a", 1)


def test_a_batch_is_atomic_across_shards(db):
    version = fill(db, SPREAD)
    assert [row.version for row in db.get_rows(SPREAD)] == [version] * 4

    def attempt(value):
        batch = db.batch()
        batch.delete_all(db.range("k/d", "k/u"))
        batch.if_version("k/a", version)
        batch.if_present("k/u")
        batch.if_absent("k/z")
        batch.if_value("k/u", value)
        batch.add("k/z", 2)
        batch.commit()
        return batch

    with pytest.raises(shardd.ConditionFailedError) as failed:
        attempt("other")
    assert (failed.value.step, failed.value.version) == (4, version)
    assert keys_of(db.scan()) == SPREAD
    batch = attempt("v")
    assert batch.commit() == batch.committed, "a second commit must neither write nor say that nothing was written"
    with pytest.raises(shardd.InvalidError, match="has ended"):
        batch.put("k/a", "late")
    assert [(row.key, row.value) for row in db.scan()] == [(b"k/a", b"v"), (b"k/u", b"v"), (b"k/z", b"2")]
    assert db.batch().commit().version == 0


def test_a_handle_stays_within_its_bounds(db):
    longest = b"k/" + b"x" * 4094
    fill(db, [b"k", *SPREAD, longest, b"k/\xff\xff", b"k0", b"\xff\xff"])
    middle = db.prefix("k/").range("k/b", None).range(None, "k/u")
    assert (middle.start, middle.end) == (b"k/b", b"k/u")
    assert keys_of(db.prefix(b"k/\xff").scan()) == [b"k/\xff\xff"]
    assert keys_of(db.prefix(b"\xff").scan()) == [b"\xff\xff"]
    assert keys_of(db.key(longest).scan()) == [longest]
    assert keys_of(db.scan(after=longest, limit=1)) == [b"k/\xff\xff"]
    for outside in (
        lambda: middle.get("k/a"),
        lambda: middle.prefix("k/"),
        lambda: middle.put("k/u", "x"),
        lambda: middle.batch().delete_all(db.prefix("k/")),
        lambda: middle.put_stamped("k/", "x"),
    ):
        with pytest.raises(shardd.InvalidError, match="outside the range"):
            outside()
    for empty in (db.range("k/", ""), db.range("z", "a")):
        assert (list(empty.scan()), empty.delete_all()) == ([], 0)
    middle.delete_all(unbounded=True)
    assert keys_of(db.range("k", "k/v").scan()) == [b"k", b"k/a", b"k/u"]
    db.delete_all()
    assert list(db.scan()) == []


def test_a_scan_pages_through_one_snapshot(db, other):
    keys = [b"%s/%03d" % (start, i) for start in SPREAD for i in range(280)]
    fill(other, keys)
    rows = db.scan()
    first = next(rows)
    other.delete(keys[-1])
    assert keys_of([first, *rows]) == keys
    assert keys_of(db.scan(reverse=True, limit=1001, after=keys[-2], latest=True)) == keys[-3:-1004:-1]
    assert [(row.key, row.value) for row in db.scan(after=keys[279], limit=1, keys_only=True)] == [(keys[280], b"")]
    assert list(db.scan(limit=0)) == []
    assert [row and row.key for row in db.get_rows([keys[0], *keys])] == [keys[0], *keys[:-1], None]


def test_reads_may_exceed_one_response(db, other, pool):
    values = {b"k/%c" % letter: bytes([letter]) * 2**20 for letter in b"adnuz"}
    for key, value in values.items():
        other.put(key, value)
    assert {row.key: row.value for row in db.get_rows(list(values))} == values
    assert list(pool.map(db.get, values)) == list(values.values())


def test_stamped_keys_grow_with_the_order_of_commits(db):
    first = db.put_stamped("k/log/", "1")

    def log(tx):
        tx.put("k/a", "order")
        stamped = [tx.put_stamped("k/log/", "2"), tx.put_stamped("k/log/", "3", ttl=100)]
        tx.put("k/z", "order")
        with pytest.raises(shardd.InvalidError, match="after its commit"):
            _ = stamped[0].key
        return stamped

    second, third = db.update(log)
    rows = [(row.key, row.value) for row in db.prefix("k/log/").scan()]
    assert rows == [(first, b"1"), (second.key, b"2"), (third.key, b"3")]
    assert keys_of(db.prefix("k/log/").scan(after=second.key)) == [third.key]


def test_close_interrupts_calls(db, pool):
    events = db.watch()
    next(events)
    watching = pool.submit(list, events)
    db.close()
    for call in (watching.result, lambda: db.get("k"), lambda: db.put("k", "v")):
        with pytest.raises(shardd.ClosedError):
            call()
