"""Counts, estimates and dividing keys."""

import random
from collections.abc import Iterable
from typing import Any

import pytest
import shardd

KEYS = [f"k/{letter}{digit}" for letter in "adnu" for digit in range(4)]


def fill(other: shardd.DB) -> None:
    with other.batch() as batch:
        for key in KEYS:
            batch.put(key, "100")


def count_of(rows: Iterable[shardd.Row]) -> shardd.Count:
    sizes = [len(row.key) + len(row.value) for row in rows]
    return shardd.Count(len(sizes), sum(sizes))


def test_a_count_equals_a_scan(db: Any, other: shardd.DB) -> None:
    assert db.count() == (0, 0)
    fill(other)
    assert db.count() == db.count(at_follower=True) == db.count(latest=True) == shardd.Count(rows=16, bytes=112)
    assert db.range("k/a2", "k/n1").count() == count_of(other.range("k/a2", "k/n1").scan())
    assert db.range("k/b", "k/b").count() == (0, 0)


def test_a_count_sees_the_own_writes_of_its_transaction(db: Any, form: Any, other: shardd.DB) -> None:
    fill(other)
    choose = random.Random(1).choice
    tx = form.begin(db)
    for _ in range(20):
        key = choose([*KEYS, "k/b", "k/z"])
        step = choose(["put", "put", "delete", "add", "add", "delete_all"])
        getattr(tx, step)(*{"put": (key, "7"), "delete": (key,), "add": (key, 900), "delete_all": (db.prefix(key[:3]),)}[step])
        keys = db.range(choose(KEYS[:8]), choose([*KEYS[8:], "l"]))
        assert tx.count(keys) == count_of(tx.scan(keys))
    count = tx.count()
    tx.commit()
    assert other.count() == count


@pytest.mark.parametrize(("key", "conflicts"), [("k/e", True), ("k/d1", True), ("l", False)])
def test_a_commit_checks_a_count(db: Any, form: Any, other: shardd.DB, key: str, conflicts: bool) -> None:
    fill(other)
    tx = form.begin(db)
    before = tx.count(db.prefix("k/"))
    other.put(key, "other")
    assert tx.count(db.prefix("k/")) == before
    tx.put("result", "1")
    if conflicts:
        with pytest.raises(shardd.ConflictError):
            tx.commit()
    else:
        tx.commit()


def test_an_estimate_divides_a_range(db: Any, other: shardd.DB) -> None:
    keys = db.prefix("k/")
    assert [(part.start, part.end) for part in keys.divide(4)] == [(b"k/", b"k0")]
    fill(other)
    assert keys.estimate() == db.estimate() == 112
    assert db.range("k/b", "k/b").estimate() == 0
    parts = db.divide(8)
    assert [part.count().rows for part in parts] == [2] * 8
    assert [part.start for part in parts] + [None] == [b""] + [part.end for part in parts]
    for wrong in (0, 257):
        with pytest.raises(shardd.InvalidError):
            keys.divide(wrong)
