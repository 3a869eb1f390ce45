"""Programs that fork after they have used a client."""

import subprocess
import sys
import textwrap

import pytest
import wire
from cluster import PATIENCE, Proxy


def program_text(addresses, text, first=""):
    return f"{first}\nimport os, sys, time, shardd\nADDRESSES, PATIENCE = {addresses!r}, {PATIENCE}\n{textwrap.dedent(text)}"


def run_program(cluster, text, *, first="", addresses=None, file=None):
    """Any warning fails it, except Python's own about a fork with threads."""
    text = program_text(addresses or cluster.addresses, text, first)
    if file:
        file.write_text(text)
    command = [sys.executable, "-Wdefault", "-Wignore:This process:DeprecationWarning", *([file] if file else ["-c", text])]
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * PATIENCE, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize("hooks", ["", "shardd._blocking.nodes._clients.clear()"], ids=["os.fork", "as uWSGI does"])
def test_a_parent_and_its_children_get_their_own_results(cluster, other, hooks):
    """The parent forks while its threads have calls in flight. The children close the inherited client."""
    run_program(
        cluster,
        f"""
        from concurrent.futures import ThreadPoolExecutor
        db = shardd.connect(ADDRESSES, timeout=PATIENCE)
        {hooks}
        forking = True

        def count(key):
            n = 0
            while n < 20 or forking:
                n += 1
                assert (db.add(key, 1), db.get(key)) == (n, b"%d" % n)

        db.get("k/a")
        with ThreadPoolExecutor() as threads:
            counters = [threads.submit(count, f"k/thread/{{i}}") for i in range(3)]
            children = []
            for i in range(4):
                children.append(os.fork())
                if not children[-1]:
                    forking = False
                    with db:
                        count(f"k/child/{{i}}")
                    os._exit(0)
            codes, forking = [os.waitpid(child, 0)[1] for child in children], False
        assert (codes, [counter.result() for counter in counters]) == ([0] * 4, [None] * 3)
        db.close()
        """,
    )
    assert [row.value for row in other.prefix("k/child/").scan()] == [b"20"] * 4


def test_a_child_leaves_the_connection_the_lock_and_the_reader_to_its_parent(cluster, other):
    """The child reads and watches on, and leaves the blocks. The proxy shows what each process has sent."""
    with Proxy(cluster.addresses[0]) as proxy:
        run_program(
            cluster,
            """
            with shardd.connect(ADDRESSES, timeout=PATIENCE, discover=False) as db:
                db.put("k/a", "old")
                events = db.key("k/a").watch(now=True)
                with db.lock("k/lock", ttl=PATIENCE) as lock, db.read() as tx:
                    db.put("k/a", "new")
                    tx._reader.state.due = 0
                    if child := os.fork():
                        assert os.waitpid(child, 0)[1] == 0
                        assert lock.held and db.get("k/lock")
                    else:
                        assert not lock.held and lock.wait_lost()
                    assert tx.get("k/a") == b"old"
                    assert next(event for event in events if event.key).value == b"new"
            """,
            addresses=proxy.address,
        )
    proxy.sent[:1] = []  # the parent's
    assert len(proxy.sent) == 1, "the parent must keep its connection"
    assert {call[2][0] for call in wire.calls_through(proxy)} == {wire.MULTI_GET}
    assert other.get("k/lock") is None


def test_a_child_runs_its_own_loop_while_that_of_its_parent_waits(cluster, other):
    run_program(
        cluster,
        """
        import asyncio, multiprocessing
        db = shardd.aio.connect(ADDRESSES, timeout=PATIENCE)

        async def child():
            async with db:
                await db.put("k/a", "child")

        async def main():
            async with db:
                events = db.key("k/a").watch()
                await anext(events)
                (process := multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(child()))).start()
                while not (event := await anext(events)).key:
                    pass
                process.join()
                assert (process.exitcode, event.value, await db.get("k/a")) == (0, b"child", b"child")

        asyncio.run(main())
        """,
    )


@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_a_process_pool_shares_a_state(cluster, other, method, tmp_path):
    output = run_program(
        cluster,
        f"""
        import multiprocessing
        from concurrent.futures import ProcessPoolExecutor
        db = shardd.connect(ADDRESSES, timeout=PATIENCE)

        def total(prefix, at):
            with db.prefix(prefix).read(at=at) as tx:
                return sum(int(row.value) for row in tx.scan())

        if __name__ == "__main__":
            prefixes = ["k/a", "k/n", "k/u"]
            for prefix in prefixes:
                db.put(prefix, "1")
            with db.read() as tx, ProcessPoolExecutor(2, multiprocessing.get_context("{method}")) as workers:
                db.put("k/n", "100")
                print(sum(workers.map(total, prefixes, [tx.read_version()] * 3)))
        """,
        file=tmp_path / "program.py",
    )
    assert output == "3\n"
