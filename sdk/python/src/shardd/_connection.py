"""One connection to a node, without I/O: the stream that all calls share, and a stream for each watch.

A connection passes through three states, and never goes back:

    open       it takes new calls and watches
    draining   refusal is set: the node is stopping, or the client has moved on. What is in flight continues.
    ended      failure is set: it has broken, or has drained

A request waits in a queue while the previous message is unsent, so messages fill without a timer. Until it leaves the queue,
it is known to have had no effect.
"""

import os
import ssl
import time
from collections import deque

from google.protobuf.message import DecodeError
from h2.exceptions import H2Error

from ._directory import Directory
from ._errors import UnavailableError
from ._http2 import Headers, Session, Stream, Waiter
from ._proto import CALLS, Message, Method
from ._retry import Failure
from ._types import Event

BROKEN = (OSError, H2Error, DecodeError, ValueError)
"""What a socket raises, or a connection whose peer does not follow the protocols."""
_FULL_MESSAGE = 64 << 10
_PING_AFTER = 3
"""The ticks of silence before a ping. After as many more, the connection is dead."""


class Request(Waiter):
    """One attempt of a call."""

    id = 0
    """Set when the request is sent."""
    abandoned = False
    response = b""
    parts: list[bytes] | None = None

    def __init__(
        self, method: Method, payload: bytes, deadline: float, authorization: str, low_priority: bool, traceparent: str
    ) -> None:
        self.method, self.payload, self.deadline = method, payload, deadline
        self.authorization, self.low_priority, self.traceparent = authorization, low_priority, traceparent


class Connection(Session):
    """The runtimes add the I/O, and call the public methods through their method change."""

    def __init__(self, address: str, tls: ssl.SSLContext | None, server_name: str, directory: Directory) -> None:
        super().__init__(address, tls, server_name)
        self.refusal: Failure | None = None
        """Why it takes no new calls."""
        self.node_id = self.clients = 0
        self.responsive = False
        """The node has named the right cluster, and has responded since the last timeout."""
        self.dropped: deque[Stream] = deque()
        """Watches to end. A finalizer may add one at any moment."""
        self.last_response: tuple[tuple[Method, bytes], tuple[tuple[Event, ...], str]] | None = None
        """The last response that a watch has taken, with its events and cursor."""

        self._pid = os.getpid()
        self._directory = directory
        self._calls = Stream()
        self._queue: deque[Request] = deque()
        self._in_flight: dict[int, Request] = {}
        self._last_id = 0
        self._cancel: list[int] = []
        self._askers: list[Waiter] = []
        self._ask = False
        self._authorization = self._ask_as = ""
        self._seen = 0
        self._silent_ticks = 0
        self._unanswered_ticks: int | None = None

    def greet(self, waiter: Waiter, authorization: str) -> None:
        """Opens the shared stream, and makes the waiter ready with its first response."""
        self.describe(waiter, authorization)
        self._authorization = authorization
        if not self.failure:
            self._open(self._calls, CALLS.path, self._headers(authorization))

    def describe(self, waiter: Waiter, authorization: str) -> None:
        """Makes the waiter ready when the node next describes itself and its cluster."""
        if self.refusal:
            self._finish(waiter, self.refusal)
            return
        self._askers.append(waiter)
        if self.node_id and self._unanswered_ticks is None:  # the first description comes unasked
            self._ask, self._ask_as, self._unanswered_ticks = True, authorization, 0

    def submit(self, request: Request) -> None:
        if self.refusal:
            self._finish(request, self.refusal)
        else:
            self._queue.append(request)

    def abandon(self, request: Request) -> None:
        """Gives up a request. Unless it has an id by now, it is never sent."""
        request.abandoned = True
        if self._in_flight.pop(request.id, None):
            self._cancel.append(request.id)

    def time_out(self, request: Request) -> None:
        if not request.ready:
            self.abandon(request)
            request.failure = self.suspect()

    def suspect(self) -> Failure:
        """Makes calls wait for a sign of life, so that those to a dead node are known not to have happened."""
        self.responsive = False
        return Failure(UnavailableError, f"{self.address} has not responded in time", needs_time=True)

    def watch(self, stream: Stream, method: Method, payload: bytes, authorization: str, low_priority: bool) -> None:
        if self.refusal:
            self._end(stream, self.refusal)
            return
        self._open(stream, method.path, self._headers(authorization, low_priority))
        stream.sends_more = False
        self._send(stream, payload)

    def expect(self, stream: Stream) -> None:
        """Prepares the wait for the next message of a watch."""
        stream.ready = bool(stream.messages or stream.failure)
        self._open_window(stream)

    def drain(self) -> None:
        self._refuse(self.unavailable("the client has left this node"))

    def tick(self) -> None:
        """Detects a dead connection. It counts ticks, not seconds, so a pause of this process does not count."""
        self._silent_ticks += 1
        if self._unanswered_ticks is not None:  # a proxy answers pings for a node that hangs
            self._unanswered_ticks += 1
        if max(self._silent_ticks, self._unanswered_ticks or 0) > 2 * _PING_AFTER:
            self.abort(self.unavailable("the node does not respond"))
        elif self._silent_ticks == _PING_AFTER and not self.failure:
            self._ping()

    def abort(self, failure: Failure) -> None:
        self._refuse(failure)
        super().abort(failure)

    def receive(self, data: bytes) -> None:
        """Takes bytes from the socket, or none at its end."""
        self._silent_ticks = 0
        if not data:
            self.abort(self.unavailable("the connection was closed"))
        elif not self.failure:
            self._receive(data)

    def outgoing(self) -> bytes:
        """Returns the next bytes for the socket."""
        while self.dropped:
            self._end(self.dropped.popleft(), self.unavailable("the watch was closed"))
        if self.refusal and not self._in_flight:
            self._end(self._calls, self.refusal)
            if not self._streams:
                self.abort(self.refusal)
        if self.failure:
            return b""
        while (self._queue or self._cancel or self._ask) and not self._calls.unsent and not self._calls.failure:
            self._send(self._calls, self._next_message().SerializeToString())
        return self._bytes_to_send()

    def _headers(self, authorization: str, low_priority: bool = False) -> Headers:
        headers = [("shardd-cluster", self._directory.cluster)]
        if authorization:
            headers.append(("authorization", authorization))
        if low_priority:
            headers.append(("shardd-priority", "low"))
        return headers

    def _next_message(self) -> Message:
        message = CALLS.request()
        if self._cancel:
            message.cancel.extend(self._cancel)
            self._cancel = []
        if self._ask:
            message.describe, self._ask = True, False
            if self._ask_as != self._authorization:
                message.authorization = self._authorization = self._ask_as
        version, issuer = self._directory.seen
        if version > self._seen:
            message.seen.version, message.seen.issuer, self._seen = version, issuer, version
        queue, add, size, now = self._queue, message.calls.add, 0, time.monotonic()
        while queue:
            request = queue[0]
            if request.abandoned:
                queue.popleft()
                continue
            if size and (size + len(request.payload) > _FULL_MESSAGE or request.authorization != self._authorization):
                break
            if request.authorization != self._authorization:
                message.authorization = self._authorization = request.authorization
            request.id = self._last_id = self._last_id + 1
            self._in_flight[request.id] = queue.popleft()
            timeout_ms = max(1, int((request.deadline - now) * 1000))
            call = add(id=request.id, method=request.method.number, request=request.payload, timeout_ms=timeout_ms)
            if request.low_priority:
                call.low_priority = True
            if request.traceparent:
                call.traceparent = request.traceparent
            size += len(request.payload) + 16
        return message

    def _finish(self, waiter: Waiter, failure: Failure | None = None) -> None:
        waiter.failure, waiter.ready = failure, True
        self._wake(waiter)

    def _refuse(self, failure: Failure) -> None:
        self.refusal = self.refusal or failure
        waiters = [*self._queue, *self._askers]
        self._queue, self._askers, self._ask, self._unanswered_ticks = deque(), [], False, None
        for waiter in waiters:
            self._finish(waiter, failure)

    def _on_goaway(self) -> None:
        if self.node_id:  # otherwise the stream's own status says more
            self._refuse(self.unavailable("the node is stopping"))

    def _on_messages(self, stream: Stream) -> None:
        if stream is not self._calls:
            super()._on_messages(stream)
            return
        while stream.messages and not self.failure:
            self._on_response(CALLS.response.FromString(stream.messages.popleft()))
        if stream.failure:
            failure = stream.failure.for_calls(self.address) if self.node_id else stream.failure
            self._refuse(failure)
            requests, self._in_flight = self._in_flight, {}
            for request in requests.values():
                self._finish(request, failure)

    def _on_response(self, response: Message) -> None:
        if response.HasField("cluster") and not self._on_description(response.cluster):
            return
        self.responsive = True
        if self._unanswered_ticks:
            self._unanswered_ticks = 0
        if response.HasField("seen") and (seen := response.seen).version > self._seen:
            self._seen = seen.version
            self._directory.see(seen.version, seen.issuer)
        for result in response.results:
            request = self._in_flight.get(result.id)
            if request is None:
                continue
            if result.more:
                request.parts = request.parts or []
                request.parts.append(result.response)
                continue
            del self._in_flight[request.id]
            if result.code:
                request.failure = Failure.of(result.code, result.message, result.details, self.address)
            else:
                request.response = b"".join([*request.parts, result.response]) if request.parts else result.response
            request.ready = True
            self._wake(request)
        if response.stopping:
            self._refuse(self.unavailable("the node is stopping"))

    def _on_description(self, cluster: Message) -> bool:
        if not self._directory.learn(self.address, cluster.cluster_id, [node.address for node in cluster.nodes]):
            self.abort(self.unavailable("it belongs to another cluster"))
            return False
        self.node_id, self.clients = cluster.node_id, cluster.clients
        self.responsive, self._unanswered_ticks = True, None
        askers, self._askers = self._askers, []
        for waiter in askers:
            self._finish(waiter)
        return True
