"""One suite for both packages. sdk/check.sh runs it, and sets these variables:

SDK_BIN      the directory of shardd and shardctl
SDK_PROJECT  a directory in which the archive for Node.js is installed
PYTHONPATH   a directory in which the wheel is installed
"""

import contextlib
import os
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cluster import PATIENCE, Cluster
from forms import Asyncio, Blocking, Node


def pytest_collection_modifyitems(items):
    """Starts the longest tests first, so that the other processes run the rest meanwhile."""
    items.sort(key=lambda item: not any(word in item.name for word in ("bank", "spread")))


@pytest.fixture(scope="session")
def project():
    """A directory of this process, in which Node.js finds the package, and OpenTelemetry for the manual."""
    directory = Path(tempfile.mkdtemp(dir=os.environ["SDK_PROJECT"]))
    (directory / "node_modules").mkdir()
    (directory / "node_modules/@opentelemetry").symlink_to(Path(__file__).parent.parent / "node/node_modules/@opentelemetry")
    return directory


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    """Three nodes with four shards."""
    with Cluster(tmp_path_factory.mktemp("cluster"), 3) as nodes:
        yield nodes.create("k/c", "k/m", "k/t")


@pytest.fixture(scope="session")
def forms(project):
    running = {"blocking": Blocking(), "asyncio": Asyncio(), "node": Node(project)}
    yield running
    for form in running.values():
        form.stop()


@pytest.fixture(params=["blocking", "asyncio", "node"])
def form(request, forms):
    return forms[request.param]


@pytest.fixture
def other(cluster, forms):
    """Another client, with which a test interferes. The cluster starts empty."""
    with forms["blocking"].connect(cluster.addresses, timeout=PATIENCE) as client:
        client.delete_all()
        yield client


@pytest.fixture
def db(cluster, form, other):
    with contextlib.closing(form.connect(cluster.addresses, timeout=PATIENCE)) as client:
        yield client


@pytest.fixture
def pool():
    threads = ThreadPoolExecutor(64)
    yield threads
    threads.shutdown(wait=False)
