"""Event loops that come and go, and cancellation."""

import asyncio
import itertools
import os
import threading
import time
import types
from contextlib import aclosing

import pytest
import shardd
from cluster import PATIENCE
from shardd._asyncio import nodes
from test_python_forks import run_program


@pytest.fixture
def patient_cleanup(monkeypatch):
    """Cleanup delays a cancellation by a second at most, which a busy machine may exceed."""
    monkeypatch.setattr(nodes, "CLEAN_UP_FOR", PATIENCE)


def test_a_client_serves_one_loop_after_another_and_leaves_nothing_behind(cluster, other):
    run_program(
        cluster,
        """
        import asyncio, gc
        db = shardd.aio.connect(ADDRESSES, timeout=PATIENCE)
        open_files = lambda: len(os.listdir("/dev/fd"))
        before = open_files()

        async def count():
            async with db.lock("k/lock"), db.begin() as tx:
                tx.put("k/a", str(int(await tx.get("k/a") or 0) + 1))

        for _ in range(5):
            asyncio.run(count())
            assert open_files() == before
        gc.collect()
        """,
    )
    assert other.get("k/a") == b"5"


def test_loops_in_several_threads_share_a_client(cluster, other, pool):
    db, watching = shardd.aio.connect(cluster.addresses, timeout=PATIENCE), threading.Event()

    async def count():
        return await asyncio.gather(*(db.add("k/a", 1) for _ in range(10)))

    async def watch():
        async for _ in db.watch():
            watching.set()

    watcher = pool.submit(asyncio.run, watch())
    sums = pool.map(lambda _: asyncio.run(count()), range(6), timeout=PATIENCE)
    assert sorted(itertools.chain(*sums)) == list(range(1, 61))
    assert watching.wait(PATIENCE)
    asyncio.run(db.close())
    assert isinstance(watcher.exception(PATIENCE), shardd.ClosedError)


def test_close_ends_watches_and_waits(cluster, other):
    other.put("k/lock", "another holder")

    async def main():
        db, began = shardd.aio.connect(cluster.addresses, timeout=PATIENCE), asyncio.Event()

        async def watch():
            async for _ in db.watch():
                began.set()

        tasks = [asyncio.create_task(db.lock("k/lock").acquire()), asyncio.create_task(watch())]
        await began.wait()
        await db.close()
        await asyncio.wait(tasks, timeout=PATIENCE)
        assert ["closed" in str(task.exception()) for task in tasks] == [True] * 2  # the lock's write may be in flight
        assert isinstance(tasks[1].exception(), shardd.ClosedError)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(main())


@types.coroutine
def cancelling(coroutine, at, again):
    """Runs a coroutine, and cancels its task at the wait with that index. With again, it cancels each later wait too."""
    resume, value = coroutine.send, None
    for index in itertools.count():
        try:
            awaited = resume(value)
        except StopIteration:
            return index
        if index == at or (again and index > at):
            asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
        try:
            resume, value = coroutine.send, (yield awaited)
        except asyncio.CancelledError as error:
            resume, value = coroutine.throw, error


@pytest.mark.parametrize("again", [False, True], ids=["once", "as anyio does"])
@pytest.mark.usefixtures("patient_cleanup")
def test_a_task_may_be_cancelled_at_every_await(cluster, other, again):
    """The lock outlives the test unless it is released. The transaction conflicts twice, so it gets a claim."""

    async def work(db):
        runs = itertools.count()

        async def move(tx):
            left = int(await tx.get("k/a") or 0)
            if next(runs) < 2:
                other.add("k/a", 0)
            tx.if_held(lock)
            tx.put("k/a", str(left - 1))
            tx.add("k/z", 1)

        async with db.lock("k/lock", ttl=10 * PATIENCE, wait=0) as lock, aclosing(db.key("k/z").watch(now=True)) as events:
            await db.update(move)
            async with db.read() as tx:
                assert sum([int(row.value) async for row in tx.scan() if row.key != b"k/lock"]) == 0
            await anext(events)

    async def completes(at):
        async with shardd.aio.connect(cluster.addresses, timeout=PATIENCE) as db:

            async def run():
                return await cancelling(work(db), at, again)

            (result,) = await asyncio.gather(run(), return_exceptions=True)
            assert isinstance(result, (int, asyncio.CancelledError)), repr(result)
            assert await db.get("k/lock") is None
            assert sum(int(row.value) for row in await db.get_rows(["k/a", "k/z"]) if row) == 0
        assert asyncio.all_tasks() == {asyncio.current_task()}
        return isinstance(result, int) and result <= at

    assert next(at for at in itertools.count() if asyncio.run(completes(at))) > 15


@pytest.mark.usefixtures("patient_cleanup")
def test_the_end_of_the_loop_releases_the_locks_of_its_tasks(cluster, other):
    db, tasks = shardd.aio.connect(cluster.addresses, timeout=PATIENCE), []

    async def hold(held):
        async with db.lock("k/lock", ttl=10 * PATIENCE):
            held.set()
            await asyncio.sleep(PATIENCE)

    async def main():
        tasks.append(asyncio.create_task(hold(held := asyncio.Event())))
        await held.wait()

    asyncio.run(main())
    assert (tasks[0].cancelled(), other.get("k/lock")) == (True, None)


def test_a_second_commit_settles_one_that_was_cancelled(cluster, other):
    async def main():
        async with shardd.aio.connect(cluster.addresses, timeout=PATIENCE) as db:
            await db.get("k/a")
            batch = db.batch()
            batch.add("k/a", 1)
            first = asyncio.create_task(batch.commit())
            await asyncio.sleep(0)  # the request is queued
            await asyncio.sleep(0)  # and sent
            first.cancel()
            assert (await batch.commit()).number == 1

    asyncio.run(main())
    assert other.get("k/a") == b"1"


def test_a_transaction_commits_nothing_while_it_reads(cluster, other):
    async def main():
        tasks = []

        async def credit(tx, key):
            tx.put(key, str(int(await tx.get(key) or 0) + 10))

        async def forget_to_await(tx):
            tx.put("k/a", "-10")
            tasks.append(asyncio.create_task(credit(tx, "k/b")))

        async with shardd.aio.connect(cluster.addresses, timeout=PATIENCE) as db:
            with pytest.raises(shardd.InvalidError, match="during a read"):
                await db.update(forget_to_await)
            with pytest.raises(shardd.InvalidError, match="during a read"):
                async with db.begin() as tx:
                    await forget_to_await(tx)
            await asyncio.gather(*tasks, return_exceptions=True)

    asyncio.run(main())
    assert list(other.scan()) == []


def test_each_call_of_one_message_gets_its_own_large_result(cluster, other):
    values = {f"k/{i}": os.urandom(1 << 20 if i % 3 else i) for i in range(24)}

    async def main():
        async with shardd.aio.connect(cluster.addresses, timeout=PATIENCE) as db:
            await asyncio.gather(*itertools.starmap(db.put, values.items()))
            return await asyncio.gather(*map(db.get, values)) == list(values.values())

    assert asyncio.run(main())


@pytest.mark.parametrize("readers_before", [0, 100], ids=["registered", "renewed by its loop"])
def test_a_reader_that_blocks_the_loop_keeps_its_state(cluster, other, readers_before):
    """It blocks for longer than the nodes keep the history of a reader that they do not know."""
    with other.batch() as batch:
        for i in range(1000, 2001):
            batch.put(f"k/{i}", "old")

    async def main():
        async with shardd.aio.connect(cluster.addresses, timeout=PATIENCE) as db:
            await db.get("k/a")
            for _ in range(readers_before):
                db.read()
            async with db.read() as tx:
                async for row in tx.scan():
                    until_then = time.monotonic() + 4 * (row.key == b"k/1000")
                    while time.monotonic() < until_then:
                        other.put("k/2000", "new")
                        time.sleep(0.1)  # noqa: ASYNC251
                return row

    assert asyncio.run(main())[:2] == (b"k/2000", b"old")
