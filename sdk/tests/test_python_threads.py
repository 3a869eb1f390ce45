"""The blocking form, whose callers take turns at reading the socket, and the connection below it."""

import contextlib
import itertools
import os
import threading

import h2.config
import h2.connection
import h2.events
import pytest
import shardd
import wire
from cluster import PATIENCE, until
from hyperframe.frame import GoAwayFrame
from shardd._connection import Connection, Request
from shardd._directory import Directory
from shardd._http2 import Waiter
from shardd._proto import GET
from test_python_forks import run_program


def test_threads_get_their_own_results_of_any_size(other, pool):
    def echo(i):
        for size in (1, 1 << 20 if i % 4 == 0 else 1000, 0, 70_000):
            other.put(f"k/{i}", value := os.urandom(size))
            if other.get(f"k/{i}") != value:
                return False
        return True

    assert all(pool.map(echo, range(32), timeout=PATIENCE))


def test_a_watch_that_is_not_read_delays_nothing_and_loses_nothing(other):
    """Its changes exceed the window of its stream."""
    with contextlib.closing(other.watch(now=True)) as events:
        versions = [other.put("k/a", bytes(1 << 19)) for _ in range(10)]
        changes = (event.version for event in events if event.key)
        assert [next(changes) for _ in versions] == versions


def test_close_ends_the_waits_of_other_threads(cluster, other, pool):
    other.put("k/lock", "another holder")
    db, began = shardd.connect(cluster.addresses, timeout=PATIENCE), threading.Semaphore(0)

    def watch():
        events = db.watch()
        next(events)
        began.release()
        list(events)

    waits = [pool.submit(db.lock("k/lock").acquire), *(pool.submit(watch) for _ in range(3))]
    assert all(began.acquire(timeout=PATIENCE) for _ in range(3))
    db.close()
    assert "closed" in str(waits[0].exception(PATIENCE))  # its write may be in flight
    assert [type(wait.exception(PATIENCE)) for wait in waits[1:]] == [shardd.ClosedError] * 3


def test_a_client_that_is_dropped_frees_its_thread_and_its_socket(cluster, other):
    run_program(
        cluster,
        """
        import gc, threading
        gc.disable()
        resources = lambda: (threading.active_count(), len(os.listdir("/dev/fd")))
        before = resources()
        for _ in range(10):
            shardd.connect(ADDRESSES, timeout=PATIENCE).get("k/a")
        while resources() != before:
            time.sleep(0.01)
        """,
    )


def test_an_interruption_at_any_moment_leaves_the_client_usable(cluster, other):
    run_program(
        cluster,
        """
        import random, signal, warnings
        warnings.simplefilter("ignore", ResourceWarning)  # it may interrupt the closing of a socket
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        with shardd.connect(ADDRESSES, timeout=PATIENCE) as db:
            for key in "ab":
                db.put("k/" + key, key)
            for _ in range(200):
                try:
                    signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-5, 1e-3))
                    while True:
                        db.get("k/a")
                except KeyboardInterrupt:
                    assert db.get("k/b") == b"b"
        """,
    )


def test_a_signal_handler_may_use_the_client_that_it_interrupts(cluster, other):
    run_program(
        cluster,
        """
        import signal
        db = shardd.connect(ADDRESSES, timeout=PATIENCE)
        (lock := db.lock("k/lock", ttl=10 * PATIENCE)).acquire()
        signal.signal(signal.SIGALRM, lambda *_: (lock.release(), db.close()))
        events = db.key("k/a").watch(now=True)
        signal.setitimer(signal.ITIMER_REAL, 0.1)
        try:
            list(events)
        except shardd.ClosedError:
            sys.exit(0)
        """,
    )
    assert other.get("k/lock") is None


class Unconnected(Connection):
    def _wake(self, waiter):
        pass


def respond(server, client, fields):
    message = wire.encode(fields)
    server.send_data(1, len(message).to_bytes(5, "big") + message)
    client.receive(server.data_to_send())


def connected():
    """Returns a connection without a socket, and its peer."""
    client = Unconnected("peer:1", None, "peer", Directory(["peer:1"], discover=False))
    server = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
    server.initiate_connection()
    client.greet(Waiter(), "")
    server.receive_data(client.outgoing())
    server.send_headers(1, [(":status", "200"), ("content-type", "application/grpc")])
    respond(server, client, {3: wire.encode({1: b"cluster", 2: 1})})
    return client, server


def test_a_result_counts_after_a_goaway():
    """A proxy that reloads sends one, and so does a node that stops."""
    client, server = connected()
    early, late = (Request(GET, b"", 0, "", False, "") for _ in range(2))
    client.submit(early)
    server.receive_data(client.outgoing())
    client.receive(GoAwayFrame(last_stream_id=1).serialize())
    client.submit(late)
    respond(server, client, {1: wire.encode({1: early.id, 2: b"result"})})
    assert (early.response, early.failure) == (b"result", None)
    assert (late.id, late.failure.kind) == (0, shardd.UnavailableError)


def test_flow_control_and_framing_agree_with_h2():
    """h2 plays a node with the smallest default windows, and pads its frames. Its bytes arrive in pieces of any size."""
    client, server = connected()
    payload, received = os.urandom(300_000), b""
    client.submit(request := Request(GET, payload, 0, "", False, ""))
    while data := client.outgoing():
        for event in server.receive_data(data):  # it raises an error if a window is exceeded
            if isinstance(event, h2.events.DataReceived):
                received += event.data
                server.acknowledge_received_data(event.flow_controlled_length, 1)
        if data := server.data_to_send():
            client.receive(data)
    assert payload in received

    part = os.urandom(16_000)
    for more in [1] * 200 + [0]:  # more than the client's window
        message = wire.encode({1: wire.encode({1: request.id, 2: part, 3: more})})
        server.send_data(1, len(message).to_bytes(5, "big") + message, pad_length=more * 7)
        data = server.data_to_send()
        for start, end in itertools.pairwise([0, 4, 11, 13, 9000, len(data)]):
            client.receive(data[start:end])
        server.receive_data(client.outgoing())
    assert request.response == part * 201


def test_a_timeout_reports_what_the_node_has_said():
    """The node is overloaded, and then too slow for the last attempt."""

    class Overloaded(wire.FakeNode):
        responded = False

        def _responses(self, connection, event):
            if not isinstance(event, h2.events.DataReceived):
                yield from super()._responses(connection, event)
            elif not self.responded:
                self.responded = True
                info = wire.encode({1: b"type/google.rpc.ErrorInfo", 2: wire.encode({1: b"NOT_DONE", 2: b"shardd"})})
                yield wire.encode({1: wire.encode({1: 1, 4: 8, 5: b"busy", 6: wire.encode({3: info})})})

    def reports_overload():
        with Overloaded(lambda *_: {}) as node, shardd.connect(node.address, timeout=1) as db:
            with pytest.raises(shardd.NotDoneError) as raised:
                db.get("k/a")
            return raised.type is shardd.OverloadedError

    until(reports_overload, "a call that gets the first response in time")


def test_a_port_of_another_protocol_is_unavailable(cluster):
    with shardd.connect(cluster._http[0], timeout=0.3) as db, pytest.raises(shardd.UnavailableError):
        db.put("k/a", "1")


def test_a_missing_value_never_widens_a_call(other):
    other.put("k/a", "1", ttl=10 * PATIENCE)
    for call in (
        lambda: other.put("k/a", "2", if_version=None, ttl=1),
        lambda: other.touch("k/a", None),
        lambda: other.retry(None),
    ):
        with pytest.raises(TypeError):
            call()
    assert other.get("k/a") == b"1"
