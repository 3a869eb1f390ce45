"""What only Python has."""

import asyncio
import pickle
import subprocess
import sys

import pytest
import shardd
from cluster import PATIENCE, Proxy


def test_a_block_that_raises_commits_nothing_and_releases_its_lock(other):
    def fail():
        with other.lock("k/lock"), other.batch() as batch, other.begin() as tx:
            batch.put("k/a", "1")
            tx.put("k/z", "1")
            raise LookupError

    with pytest.raises(LookupError):
        fail()
    assert list(other.scan()) == []


def test_the_blocking_form_refuses_a_coroutine_function(other):
    async def write(tx):
        tx.put("k/a", "1")

    with pytest.raises(TypeError, match="coroutine"):
        other.update(write)


def test_errors_cross_process_boundaries(cluster, other):
    version = other.put("k/a", "1")
    with pytest.raises(shardd.ConditionFailedError) as failed:
        other.put("k/a", "2", if_version=0)
    assert pickle.loads(pickle.dumps(failed.value)).version == version
    with Proxy(cluster.addresses[0]) as proxy, shardd.connect(proxy.address, timeout=PATIENCE, discover=False) as db:
        db.get("k/a")
        proxy.deaf = True
        with pytest.raises(shardd.OutcomeUnknownError) as unknown:
            db.add("k/a", 1, timeout=0.2)
    assert other.retry(pickle.loads(pickle.dumps(unknown.value))).number == 2


def test_forked_workers_do_not_repeat_each_others_writes(cluster, other):
    program = f"""if True:
        import os, shardd, time
        time.time_ns = lambda: 1
        child = os.fork()
        with shardd.connect({cluster.addresses!r}, timeout={PATIENCE}) as db:
            db.add("k/a", 1)
        if child:
            os.wait()
    """
    subprocess.run([sys.executable, "-c", program], timeout=2 * PATIENCE, check=True)
    assert other.add("k/a", 0) == 2


def test_shared_gets_do_not_share_failures_or_cancellations(cluster, other):
    keys = [f"k/{i}" for i in range(1500)]
    with other.batch() as batch:
        for key in keys:
            batch.put(key, key)

    async def main():
        async with shardd.aio.connect(cluster.addresses, timeout=PATIENCE) as db:
            assert await asyncio.gather(*map(db.get, [*keys, "absent"])) == [*map(str.encode, keys), None]
            invalid, valid = await asyncio.gather(db.get(""), db.get("k/1"), return_exceptions=True)
            assert (type(invalid), valid) == (shardd.InvalidError, b"k/1")
            for iterations in (1, 2):  # before and during the shared call
                gets = [asyncio.create_task(db.get(key)) for key in keys[:3]]
                for _ in range(iterations):
                    await asyncio.sleep(0)
                gets[0].cancel()
                gets[1].cancel()
                assert await gets[2] == b"k/2"
            async with db.lock("k/lock"), db.begin() as tx:
                assert await asyncio.gather(tx.get("k/1"), tx.get("k/2")) == [b"k/1", b"k/2"]
        assert asyncio.all_tasks() == {asyncio.current_task()}, "close must end all background work"

    asyncio.run(main())
