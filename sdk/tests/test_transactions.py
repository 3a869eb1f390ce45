"""update, begin and read."""

import contextlib
import json
import random
import threading
import time
from datetime import datetime, timedelta, timezone

import pytest
import shardd
from cluster import PATIENCE, Cluster, until


def test_update_runs_again_after_a_conflict(db, other):
    other.put("k/a", "1")
    seen = []

    def double(tx):
        seen.append(tx.get("k/a"))
        if len(seen) == 1:
            other.put("k/a", "5")
        assert tx.get("k/a") == seen[-1]
        tx.put("k/z", seen[-1] * 2)
        return tx

    assert db.update(double).committed.version == other.get_row("k/z").version
    assert (seen, other.get("k/z")) == ([b"1", b"5"], b"55")


def test_an_error_of_the_function_writes_nothing(db):
    escaped = []

    def fail(tx):
        escaped.append(tx)
        tx.put("k/a", "1")
        raise LookupError("mine")

    with pytest.raises(LookupError, match="mine"):
        db.update(fail)
    assert (len(escaped), db.get("k/a")) == (1, None)
    for late in (lambda: escaped[0].put("k/a", "1"), lambda: escaped[0].get("k/a")):
        with pytest.raises(shardd.InvalidError, match="has ended"):
            late()


def test_a_failed_read_fails_the_commit_even_if_it_is_caught(db):
    def swallow(tx):
        with pytest.raises(shardd.InvalidError):
            tx.get("k" * 5000)
        tx.put("k/a", "1")

    with pytest.raises(shardd.InvalidError):
        db.update(swallow)
    assert db.get("k/a") is None


def test_no_error_says_not_done_after_a_commit(form, db):
    def commit_early(tx):
        tx.add("k/a", 1)
        tx.commit()

    with pytest.raises(shardd.InvalidError):
        db.update(commit_early)
    assert db.get("k/a") is None
    tx = form.begin(db)
    tx.add("k/a", 1)
    assert tx.commit() == tx.commit()
    assert db.get("k/a") == b"1"


def test_reads_have_the_expiry_that_the_commit_leaves(form, db, other):
    def hours_left(rows):
        return [row.expires and round((row.expires - datetime.now(timezone.utc)) / timedelta(hours=1)) for row in rows]

    stored = [f"k/{letter}" for letter in "abcdefg"]
    for key in stored:
        other.put(key, "1", ttl=3600)
    assert form.read(db, lambda tx: hours_left([tx.get_row("k/a"), *tx.scan()])) == [1] * 8
    tx = form.begin(db)
    tx.put("k/b", "2")
    tx.put("k/c", "2", keep_ttl=True)
    tx.put("k/d", "2", ttl=7200)
    tx.add("k/e", 1, ttl=7200)
    tx.touch("k/f", 7200)
    tx.delete("k/g")
    tx.put("k/g", "2", keep_ttl=True)
    tx.append("k/h", "2", ttl=7200)
    want = [1, None, 1, 2, 1, 2, None, 2]
    assert hours_left(tx.get_rows([*stored, "k/h"])) == hours_left(tx.scan()) == hours_left(tx.scan(keys_only=True)) == want
    tx.commit()
    assert hours_left(other.scan()) == want


def test_begin_conflicts_with_changes_of_what_it_has_read(form, db, other):
    for read in (lambda tx: tx.get("k/n"), lambda tx: list(tx.scan(db.prefix("k/")))):
        other.delete("k/n")
        tx = form.begin(db)
        other.put("k/n", "new")
        assert not read(tx)
        tx.put("k/a", "1")
        with pytest.raises(shardd.ConflictError):
            tx.commit()
    assert db.get("k/a") is None


def test_a_scan_with_a_limit_does_not_depend_on_later_rows(form, db, other):
    other.put("k/job/1", "")
    tx = form.begin(db.prefix("k/job/"))
    (job,) = tx.scan(limit=1)
    other.put("k/job/2", "")
    tx.delete(job.key)
    assert tx.commit().version > job.version
    assert [row.key for row in db.scan()] == [b"k/job/2"]


def test_rollback_discards_the_writes(form, db):
    tx = form.begin(db)
    tx.put("k/a", "1")
    assert tx.get_row("k/a").version == shardd.UNCOMMITTED
    tx.rollback()
    with pytest.raises(shardd.InvalidError, match="has ended"):
        tx.commit()
    assert db.get("k/a") is None


def test_a_reader_sees_one_snapshot_and_commits_nothing(form, db, other, cluster):
    other.put("k/a", "old")

    def look(tx):
        first = tx.get("k/a")
        other.put("k/a", "new")
        other.put("k/z", "new")
        return [first, tx.get("k/z"), *(row.value for row in tx.scan())]

    assert form.read(db, look) == [b"old", None, b"old"]
    with pytest.raises(shardd.InvalidError, match="can only read"):
        form.read(db, lambda tx: tx.put("k/a", "x"))

    before = cluster.metric("shardd_shard_proposals_total")
    for _ in range(50):
        db.update(lambda tx: [tx.get("k/a"), tx.get("k/z")])
        form.read(db, lambda tx: tx.get("k/a"))
    assert cluster.metric("shardd_shard_proposals_total") - before < 50, "only the nodes' own upkeep may log entries"


def test_an_idle_reader_is_renewed_until_it_ends(form, tmp_path):
    with Cluster(tmp_path, 1) as node, contextlib.closing(form.connect(node.addresses, timeout=PATIENCE)) as db:

        def readers():
            return json.loads(node.ctl("views", "list", "--output=json"))

        node.create()
        tx = form.begin(db)
        db.put("k/a", "new")
        until(readers, "the node to list the reader")
        assert tx.get("k/a") is None
        tx.rollback()
        ended = time.monotonic()
        until(lambda: not readers(), "the release")
        assert time.monotonic() - ended < 50, "without a release, the node keeps a reader for a minute"


@pytest.mark.parametrize("seed", range(3))
def test_reads_see_own_writes_as_the_commit_leaves_them(form, db, other, seed):
    choose = random.Random(seed)
    keys = [b"k/%c" % letter for letter in b"abcdlmnstuv"]
    model = {key: b"%d" % choose.randrange(10) for key in choose.sample(keys, 7)}
    with other.batch() as batch:
        for key, value in model.items():
            batch.put(key, value)
    tx = form.begin(db)
    for _ in range(25):
        key, n = choose.choice(keys), choose.randrange(10)
        start, end = sorted(choose.sample(keys, 2))
        match choose.choice(["put", "put_ttl", "delete", "add", "max", "min", "append", "touch", "delete_all"]):
            case "put" | "put_ttl" as operation:
                tx.put(key, model.setdefault(key, b"0") + b"1", **({"ttl": 100} if operation == "put_ttl" else {}))
                model[key] += b"1"
            case "delete":
                tx.delete(key)
                model.pop(key, None)
            case "add" | "max" | "min" as operation:
                getattr(tx, operation)(key, n)
                model[key] = b"%d" % ({"add": sum, "max": max, "min": min}[operation]([int(model[key]), n]) if key in model else n)
            case "append":
                tx.append(key, "0")
                model[key] = model.get(key, b"") + b"0"
            case "touch" if key in model:
                tx.touch(key, 100)
            case "delete_all":
                tx.delete_all(db.range(start, end))
                model = {key: value for key, value in model.items() if not start <= key < end}
        assert [row and row.value for row in tx.get_rows(keys)] == [model.get(key) for key in keys]
        reverse, keys_only, limit = choose.random() < 0.5, choose.random() < 0.3, choose.randrange(1, 9)
        want = sorted(((key, b"" if keys_only else value) for key, value in model.items() if key >= start), reverse=reverse)
        rows = tx.scan(db.range(start, None), reverse=reverse, keys_only=keys_only, limit=limit)
        assert [(row.key, row.value) for row in rows] == want[:limit]
    tx.commit()
    assert {row.key: row.value for row in other.scan()} == model


def test_a_slow_update_wins_against_a_fast_writer(db, other, pool):
    """Without a claim, it would lose every run. Its third run is long enough to renew the claim."""
    done, runs = threading.Event(), []

    def interfere():
        while not done.is_set():
            other.add("k/hot", 1)

    def slow(tx):
        runs.append(value := tx.get("k/hot") or b"0")
        if len(runs) <= 2:
            until(lambda: (other.get("k/hot") or b"0") != value, "the other writer")
        else:
            time.sleep(1.6)
        tx.put("k/hot", value)

    writer = pool.submit(interfere)
    try:
        db.update(slow)
    finally:
        done.set()
    writer.result()
    assert len(runs) in (3, 4), "on a busy machine, one claim may run out before its renewal"
