"""Locking reads, hot keys, and the job queue of the manual."""

import contextlib
import os
import shutil
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
import shardd
from cluster import PATIENCE, until

EXAMPLES = Path(__file__).parent.parent / "examples"


def is_free(client, key):
    with client.begin() as tx:
        return tx.try_lock(key) is not None


def test_workers_that_lock_a_key_never_conflict(form, db, pool):
    def work(_):
        for _ in range(3):
            tx = form.begin(db)
            (row,) = tx.lock("k/a")
            tx.put("k/a", b"%d" % (int(row.value) + 1 if row else 1))
            tx.put("k/z", "")
            tx.commit()

    list(pool.map(work, range(8)))
    assert db.get("k/a") == b"24"


def test_a_lock_moves_the_snapshot_or_conflicts(form, db, other):
    tx = form.begin(db)
    assert tx.get("k/n") is None
    with other.batch() as batch:
        batch.put("k/a", "new")
        batch.put("k/z", "new")
    tx.add("k/d", 1)
    assert [row and row.value for row in tx.lock("k/a", "k/b", "k/d")] == [b"new", None, b"1"]
    assert tx.get("k/z") == b"new"
    other.put("k/n", "changed")
    with pytest.raises(shardd.ConflictError):
        tx.lock("k/u")
    with pytest.raises(shardd.ConflictError):
        tx.commit()
    assert is_free(other, "k/a")
    with pytest.raises(shardd.InvalidError, match="can only read"):
        form.read(db, lambda tx: tx.lock("k/a"))


def test_taken_keys_are_skipped_or_time_out(form, db, other):
    for key in ("k/a", "k/b", "k/z"):
        other.put(key, key)
    with other.begin() as holder:
        holder.lock("k/a")
        tx = form.begin(db)
        assert tx.try_lock("k/a", "k/z") is None
        assert [tx.lock_first().value, tx.lock_first(db.prefix("k/")).value, tx.lock_first()] == [b"k/b", b"k/z", None]
        assert not is_free(other, "k/z")
        tx.rollback()
        rolled_back = time.monotonic()
        until(lambda: is_free(other, "k/z"), "the release")
        assert time.monotonic() - rolled_back < 3, "without a release, the lock lasts 5 s"
        with pytest.raises(shardd.ConflictError, match="until the timeout"):
            db.update(lambda tx: tx.lock("k/a"), timeout=1)
    db.update(lambda tx: tx.lock("k/a"))
    assert is_free(other, "k/a")


def test_locks_are_renewed_and_waiters_keep_their_places(forms, cluster, other, pool):
    """The wait is longer than a lock lasts, and than a call may take. All forms share it."""
    order = []

    def wait(name, client):
        def take_turn(tx):
            tx.lock(f"k/{name}")
            tx.lock("k/turn")
            order.append(name)
            tx.put("k/turn", name)

        client.update(take_turn)

    with contextlib.ExitStack() as stack:
        clients = {
            name: stack.enter_context(contextlib.closing(f.connect(cluster.addresses, timeout=PATIENCE)))
            for name, f in forms.items()
        }
        holders = [forms[name].begin(client) for name, client in clients.items()]
        for i, holder in enumerate(holders):
            holder.lock(f"k/held{i}")
        holders[0].lock("k/turn")
        waits = []
        for name, client in clients.items():
            waits.append(pool.submit(wait, name, client))
            until(lambda: cluster.ctl("locks", "--key", "k/turn").count("lock waits") == len(waits), "the waiter to be listed")
        time.sleep(5.5)
        assert not any(is_free(other, f"k/held{i}") for i in range(len(holders)))
        for holder in holders:
            holder.commit()
        for done in waits:
            done.result()
    assert order == list(clients)


def test_an_update_whose_hot_keys_change_in_each_run_commits(db, other, pool):
    done, runs, keys = threading.Event(), [], [f"k/{letter}" for letter in "uvdeabno"]

    def interfere(key):
        while not done.wait(0.02):
            other.add(key, 1)

    def slow(tx):
        runs.append(key := keys[len(runs) % len(keys)])
        list(tx.scan(db.prefix(key), limit=1))
        tx.get(keys[-len(runs) % len(keys)])
        tx.count(db.prefix(keys[(len(runs) + 3) % len(keys)]))
        time.sleep(0.2)
        tx.put(key, "0")

    writers = [pool.submit(interfere, key) for key in keys]
    try:
        db.update(slow)
    finally:
        done.set()
    for writer in writers:
        writer.result()
    assert len(runs) <= 5


def test_additions_to_one_counter_commit_together(db, cluster, pool):
    def order(i):
        def count(tx):
            tx.put(f"k/a{i}", "")
            tx.add("k/total", 1)

        db.update(count)

    before = cluster.metric("shardd_txn_group_commits_total")
    list(pool.map(order, range(128)))
    assert db.get("k/total") == b"128"
    assert cluster.metric("shardd_txn_group_commits_total") > before


def test_an_index_row_names_its_stamped_row(form, db):
    tx = form.begin(db)
    with pytest.raises(shardd.InvalidError, match="before it"):
        tx.index_stamped("k/a")
    stamped = tx.put_stamped("k/queue/", "job")
    tx.index_stamped("k/a", ttl=100)
    assert [row.key for row in tx.scan(keys_only=True)] == [b"k/a"]
    tx.commit()
    row = db.get_row("k/a")
    assert row.value == stamped.key
    assert row.expires
    tx = form.begin(db)
    tx.put_stamped("k/queue/", "job")
    tx.index_stamped("k/a")
    with pytest.raises(shardd.InvalidError, match="after the commit"):
        tx.get("k/a")
    tx.rollback()


CONSUMERS = {
    "consumers.py": """
import asyncio, sys, shardd
from jobs import Queue

async def handle(tx, job):
    tx.add("k/runs/" + job["id"], 1)
    if job["failures"] < int(job["body"]):
        raise RuntimeError

async def consume(queue):
    while await queue.work(handle):
        pass

async def main():
    async with shardd.aio.connect(sys.argv[1], timeout=60) as db:
        queue = Queue(db, "k/jobs/")
        for i in [*range(20), 0]:
            await queue.enqueue(str(i), str(i % 4))
        assert [await queue.cancel("19"), await queue.cancel("19")] == [True, False]
        await asyncio.gather(*(consume(queue) for _ in range(8)))

asyncio.run(main())
""",
    "consumers.mjs": """
import { connect } from "shardd";
import { Queue } from "./jobs.mjs";

function handle(tx, job) {
  tx.add("k/runs/" + job.id, 1);
  if (job.failures < Number(job.body)) throw new Error();
}

const db = connect(process.argv[2], { timeoutMs: 60_000 });
const queue = new Queue(db, "k/jobs/");
for (const i of [...Array(20).keys(), 0]) await queue.enqueue(String(i), String(i % 4));
if (!(await queue.cancel("19")) || (await queue.cancel("19"))) process.exit(1);
await Promise.all(Array.from({ length: 8 }, async () => { while (await queue.work(handle)); }));
db.close();
""",
}


@pytest.mark.parametrize("program", CONSUMERS)
def test_the_job_queue_retries_and_cancels(program, cluster, other, project):
    """Job i fails i % 4 times, and the queue allows three attempts."""
    shutil.copytree(EXAMPLES, project, dirs_exist_ok=True)
    (project / program).write_text(CONSUMERS[program])
    interpreter = "node" if program.endswith(".mjs") else sys.executable
    subprocess.run([interpreter, project / program, cluster.addresses[0]], timeout=2 * PATIENCE, check=True)
    runs = {int(os.path.basename(row.key)): int(row.value) for row in other.prefix("k/runs/").scan()}
    assert runs == {i: min(i % 4 + 1, 3) for i in range(19)}
    assert {row.key for row in other.prefix("k/jobs/").scan()} == {b"k/jobs/failed/%d" % i for i in (3, 7, 11, 15)}
