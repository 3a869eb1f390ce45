"""gevent, gunicorn, PyInstaller and OpenTelemetry. SDK_OLDEST_PYTHON names an interpreter that has the second and third."""

import contextlib
import os
import re
import socket
import subprocess
from http.client import HTTPConnection
from pathlib import Path

import pytest
import wire
from cluster import PATIENCE, Proxy
from test_python_forks import program_text, run_program

PATCH = "from gevent import monkey; monkey.patch_all()"


@pytest.mark.parametrize(
    "first",
    [PATCH, f"import warnings; warnings.filterwarnings('ignore', 'Monkey'); import shardd; {PATCH}"],
    ids=["patched first", "patched after the import"],
)
def test_greenlets_call_watch_and_lock_together(cluster, other, first):
    """A greenlet lives on in a forked child, so the child has the loop that renews the lock."""
    run_program(
        cluster,
        """
        import gevent
        db = shardd.connect(ADDRESSES, timeout=PATIENCE)

        def watch(events):
            return next(event for event in events if event.value == b"40").key

        def count():
            db.put("k/large", bytes(200_000))
            return db.add("k/a", 1)

        watchers = [gevent.spawn(watch, db.key("k/a").watch(now=True)) for _ in range(3)]
        assert sorted(g.get() for g in [gevent.spawn(count) for _ in range(40)]) == list(range(1, 41))
        assert [watcher.get() for watcher in watchers] == [b"k/a"] * 3
        with gevent.Timeout(0.05, False):
            list(db.watch())
        with db, db.lock("k/lock", ttl=PATIENCE) as lock:
            if child := os.fork():
                assert os.waitpid(child, 0)[1] == 0
            assert (lock.held, db.get("k/a")) == (bool(child), b"40") and db.get("k/lock")
        """,
        first=first,
    )
    assert other.get("k/lock") is None


def test_gunicorn_with_preloading(cluster, other, pool, tmp_path):
    application = """
        db = shardd.connect(ADDRESSES, timeout=PATIENCE)
        db.put("k/settings", "read before the fork")

        def application(environ, start_response):
            db.put(key := "k" + environ["PATH_INFO"], key)
            start_response("200 OK", [])
            return [db.get(key)]
    """
    (tmp_path / "shop.py").write_text(program_text(cluster.addresses, application))
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def request(path):
            with contextlib.closing(HTTPConnection(*listener.getsockname(), timeout=PATIENCE)) as connection:
                connection.request("GET", path)
                return connection.getresponse().read().decode()

        options = ["--preload", "--workers=3", "--threads=4", f"--bind=fd://{listener.fileno()}"]
        command = [os.environ["SDK_OLDEST_PYTHON"], "-m", "gunicorn", *options, "shop"]
        with subprocess.Popen(command, cwd=tmp_path, pass_fds=[listener.fileno()]) as server:
            try:
                paths = [f"/page/{i:02}" for i in range(60)]
                assert list(pool.map(request, paths)) == ["k" + path for path in paths]
            finally:
                server.terminate()
    assert [row.key.decode() for row in other.prefix("k/page/").scan()] == ["k" + path for path in paths]


def test_a_bundle_of_pyinstaller_has_all_that_it_needs(cluster, other, tmp_path):
    (tmp_path / "shop.py").write_text(
        program_text(cluster.addresses, 'shardd.connect(ADDRESSES, timeout=PATIENCE).put("k/a", "1")')
    )
    command = [os.environ["SDK_OLDEST_PYTHON"], "-m", "PyInstaller", "--log-level=ERROR", "shop.py"]
    subprocess.run(command, cwd=tmp_path, env={**os.environ, "PYINSTALLER_CONFIG_DIR": str(tmp_path)}, check=True)
    subprocess.run([tmp_path / "dist/shop/shop"], env={}, timeout=2 * PATIENCE, check=True)
    assert other.get("k/a") == b"1"


def test_the_example_for_python_feeds_opentelemetry(cluster, other):
    page = (Path(__file__).parent / "../../docs/howto/python.md").read_text()
    (listing,) = [text for text in re.findall(r"(?ms)^```python\n(.*?)^```$", page) if "on_call" in text]
    set_up = """
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
trace.set_tracer_provider(provider := TracerProvider())
provider.add_span_processor(SimpleSpanProcessor(exporter := InMemorySpanExporter()))
"""
    report = """\
    try:
        traced.put("", "invalid")
    except shardd.InvalidError:
        for span in exporter.get_finished_spans():
            print(span.name, span.status.status_code.name, f"{span.context.span_id:016x}")
"""
    with Proxy(cluster.addresses[0]) as proxy:
        output = run_program(cluster, set_up + listing.replace("127.0.0.1:7400", proxy.address) + report)
    spans = [line.split() for line in output.splitlines()]
    assert [span[:2] for span in spans] == [["shardd.get", "UNSET"], ["shardd.put", "ERROR"]]
    assert wire.calls_through(proxy)[0][6][0].decode().split("-")[2] == spans[0][2]
