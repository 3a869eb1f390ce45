# Code generated from _asyncio/streams.py by blocking.py. DO NOT EDIT.
"""Watches and feeds that resume at another node."""

import time
from collections.abc import Generator, Sequence
from math import inf
from typing import cast

from .._errors import DeniedError, OverloadedError
from .._http2 import Stream
from .._proto import WATCH, Message, Method
from .._retry import Failure, pause
from .._types import Event, EventKind, Span, to_time
from . import runtime
from .nodes import Context
from .pool import Pool

_SILENCE = 5.0
"""Seconds after which a stream counts as broken. A node responds about every second."""

_KINDS: dict[int, EventKind] = {1: "put", 2: "delete", 3: "delete_range", 4: "expire", 5: "row", 6: "reset"}


def _decode(method: Method, message: bytes) -> tuple[tuple[Event, ...], str]:
    """Returns the events of a response, and its cursor. If it has a cursor, the last event is a mark or progress."""
    response = method.response.FromString(message)
    events = [Event(_KINDS[e.kind], e.key, e.value, e.version, e.end or None, to_time(e.expires_unix_ms)) for e in response.events]
    if not (cursor := response.cursor):
        return tuple(events), ""
    if not response.HasField("mark"):
        last = Event("progress", cursor=cursor)
    elif method is WATCH:
        last = Event("mark", version=response.mark, cursor=cursor)
    else:
        last = Event("mark", point=response.mark.point, cursor=cursor)
    return (*events, last), cursor


class Follower:
    """One watch or feed, up to a time of the monotonic clock.

    A resumed stream repeats the events after the last cursor. So events are held back until their cursor has arrived.
    """

    def __init__(self, context: Context, method: Method, request: Message, until: float = inf) -> None:
        self.span = Span(request.start, request.end or None)
        self._context, self._nodes = context, context.nodes
        self._method, self._request, self._until = method, request, until
        self._open: tuple[Pool, runtime.Link, Stream] | None = None
        self._held: list[Event] = []
        self._cursor = ""  # not kept in the request, because a protobuf message frees no value that is replaced
        self._responded = self._closed = False
        self._failures, self._failing_since = 0, 0.0

        self._starter: runtime.Task | None = None
        self._first_events: list[Event] = []
        self._first_error: Exception | None = None

    def events(self, *, at_once: bool = False) -> Generator[Event, None, None]:
        """With at_once, the stream begins now, and not with the first iteration."""
        events = self._iterate(at_once)
        if at_once:
            runtime.prime(events)
            self._nodes.after_fork()
            self._nodes.starting.add(self)
            if runtime.has_scope():
                runtime.wait_if_blocking(self._start().done, self._context.timeout)
        return events

    def _iterate(self, at_once: bool) -> Generator[Event, None, None]:
        try:
            if at_once:
                yield cast(Event, None)  # for prime
                self.has_begun(inf)
                while self._first_events:
                    yield self._first_events.pop(0)
                if self._first_error:
                    raise self._first_error
            while events := self._next():
                yield from events
        finally:
            self._closed = True
            self._nodes.starting.discard(self)
            self._leave()

    def _start(self) -> runtime.Task:
        if self._starter is None or self._starter.done.is_set:  # its event loop may have ended
            self._starter = self._nodes.pool().start(self._begin)
        return self._starter

    def _begin(self) -> None:
        """Reads until the stream is certain to deliver every later write, or has stalled."""
        needs_mark = self._request.now
        try:
            while events := self._next():
                self._first_events += events
                if not (needs_mark and events[-1].kind == "progress"):
                    break
        except Exception as error:
            self._first_error = error
        self._nodes.starting.discard(self)
        if self._closed:
            self._leave()

    def has_begun(self, deadline: float) -> bool:
        self._nodes.after_fork()
        while self in self._nodes.starting:
            if not self._start().done.wait(deadline - time.monotonic()):
                return False
        return True

    def _leave(self) -> None:
        was_open, self._open = self._open, None
        if was_open:
            _, link, stream = was_open
            link.last_response = None
            link.drop(stream)

    def _next(self) -> Sequence[Event]:
        """Returns the events up to the next cursor, or a stalled event. At the end of its time, it returns none."""
        while not self._closed and (now := time.monotonic()) < self._until:
            pool, was_open = self._nodes.pool(), self._open
            if was_open and was_open[0] is pool and not pool.closed:
                _, link, stream = was_open
                if not stream.messages:
                    link.await_message(stream, min(now + _SILENCE, self._until))
                address, result = link.address, self._take(link, stream)
            else:  # also after a fork, and in another event loop
                address = self._nodes.directory.current
                result = self._connect(pool, address)
            if isinstance(result, Failure):
                if self._open and result.kind is DeniedError:
                    pool.drain_if_renewed(self._open[1])
                self._leave()
                if self._closed or time.monotonic() >= self._until:
                    break
                result = self._recover(pool, address, result)
            if result:
                return result
        return []

    def _connect(self, pool: Pool, address: str) -> list[Event] | Failure:
        self._leave()
        self._held, self._responded = [], False
        if self._cursor:
            self._request.cursor = self._cursor
        authorization = self._nodes.security.authorization()
        link = pool.open_link(address) or pool.connect(address, authorization, self._until)
        if isinstance(link, Failure):
            return link
        stream = Stream()
        self._open = pool, link, stream
        link.change(link.watch, stream, self._method, self._request.SerializeToString(), authorization, self._context.low_priority)
        return []

    def _take(self, link: runtime.Link, stream: Stream) -> Sequence[Event] | Failure:
        """Takes one response. A node sends the same bytes to all watches of a range, so they share the decoded events."""
        failure = stream.failure  # before the messages, which another thread may be adding
        if not stream.messages:
            return failure or link.suspect()
        message, last = (self._method, stream.messages.popleft()), link.last_response
        if last is None or last[0] != message:
            last = link.last_response = message, _decode(*message)
        events, cursor = last[1]
        self._responded = True
        if not cursor:
            self._held += events
            return ()
        if self._held:
            events, self._held = (*self._held, *events), []
        self._failures, self._cursor = 0, cursor
        if link.refusal and len(events) == 1 and not stream.messages:  # the client has moved, and the watch is not behind
            self._leave()
        return events

    def _recover(self, pool: Pool, address: str, failure: Failure) -> list[Event]:
        """Raises an error that is final. Otherwise it waits before the next attempt, or returns a stalled event."""
        if failure.kind is not OverloadedError or failure.reason:  # a full connection is no reason to move its other watches
            failure = pool.failed(address, failure)
        token_may_have_expired = self._responded and failure.kind is DeniedError
        if failure.final and not token_may_have_expired:
            raise failure.error()
        if self._failures == 0:
            self._failing_since = time.monotonic()
        self._failures += 1
        if time.monotonic() - self._failing_since >= self._context.timeout:
            self._failing_since = time.monotonic()
            return [Event("stalled", error=failure.error())]
        pool.stop.wait(pause(self._failures))
        return []
