# Code generated from _asyncio/nodes.py by blocking.py. DO NOT EDIT.
"""Calls, with their failover and retries."""

import logging
import os
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

from .._connection import Request
from .._directory import Directory
from .._errors import DeniedError, InvalidError, UnavailableError
from .._proto import Message, Method
from .._retry import FIRST_LIMIT, Failure, Write, pause
from .._security import Security
from .._types import Call, Done, Duration, Hook, to_seconds
from .._writes import written_spans
from . import runtime
from .pool import Pool
from .states import Registrations, States

if TYPE_CHECKING:
    from .streams import Follower

T = TypeVar("T")

CLEAN_UP_FOR = 1.0
"""Seconds for which cleanup may delay a cancellation, or close."""
_MAX_REQUEST_SIZE = 63 << 20

_log = logging.getLogger("shardd")
_clients: "weakref.WeakSet[Nodes]" = weakref.WeakSet()


class Nodes:
    """What all handles of a client share. It has a pool for each event loop, and a forked child starts without any."""

    def __init__(self, directory: Directory, security: Security, hook: Hook | None) -> None:
        self.directory, self.security, self.hook = directory, security, hook
        self.closed = False
        self.registrations = Registrations()
        self.starting: set[Follower] = set()
        """Watches that have been called, but have not begun at a node."""
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self._pools: dict[Any, Pool] = {}
        self._states: dict[Pool, States] = {}
        self._inherited: list[Pool] = []  # never finalized, because that could touch the parent's event loop
        _clients.add(self)

    def pool(self) -> Pool:
        pool = self._pools.get(runtime.scope())
        if pool and not pool.closed and self._pid == os.getpid():
            return pool
        self.after_fork()
        with self._lock:
            for scope, old in list(self._pools.items()):
                if runtime.has_ended(scope) or (old.closed and not self.closed):
                    old.shut()
                    del self._pools[scope]
                    self._states.pop(old, None)
            if (pool := self._pools.get(runtime.scope())) is None:
                pool = self._pools[runtime.scope()] = Pool(self.directory, self.security)
            if self.closed:
                pool.shut()
            return pool

    def states(self) -> States:
        pool = self.pool()
        return self._states.get(pool) or self._states.setdefault(pool, States(pool))

    def after_fork(self) -> None:
        """Also runs before each call, because servers such as uWSGI fork without telling Python."""
        if self._pid == os.getpid():
            return
        pools = list(self._pools.values())
        self._lock, self._pools, self._states, self.starting = threading.RLock(), {}, {}, set()
        self._inherited += pools
        self.directory.after_fork()
        self._pid = os.getpid()
        for pool in pools:
            pool.disown()

    def close(self) -> None:
        own = self.pool()
        try:
            if states := self._states.get(own):
                states.release_ended(CLEAN_UP_FOR)
        finally:
            with self._lock:
                self.closed = True
            for scope, pool in list(self._pools.items()):
                runtime.run_in(scope, pool.shut)
        own.close()

    def __del__(self, getpid: Callable[[], int] = os.getpid) -> None:
        if self._pid == getpid():
            for pool in list(self._pools.values()):
                pool.stop.set()


def _after_fork() -> None:
    for nodes in list(_clients):
        nodes.after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)


class Context:
    """Sends requests with one timeout, priority and trace context. As a context manager, it reports the end of a call."""

    __slots__ = ("_done", "low_priority", "nodes", "timeout", "traceparent")

    def __init__(self, nodes: Nodes, timeout: float, low_priority: bool = False, traceparent: str = "") -> None:
        self.nodes, self.timeout, self.low_priority, self.traceparent = nodes, timeout, low_priority, traceparent
        self._done: Done | None = None

    def within(self, timeout: Duration | None) -> "Context":
        return self if timeout is None else Context(self.nodes, to_seconds(timeout), self.low_priority, self.traceparent)

    def for_upkeep(self, timeout: float | None = None) -> "Context":
        """Returns a context for renewals and releases. Others wait for those, so they never have low priority."""
        return Context(self.nodes, self.timeout if timeout is None else timeout)

    def report(self, operation: str, timeout: Duration | None = None) -> "Context":
        """Tells the hook of a public call, and returns the context for its with block."""
        if self.nodes.hook is None:
            return self if timeout is None else self.within(timeout)
        context = Context(self.nodes, self.within(timeout).timeout, self.low_priority, self.traceparent)
        try:
            call = Call(operation)
            context._done = self.nodes.hook(call)
            if call.traceparent:
                context.traceparent = call.traceparent.encode().decode()  # so that a wrong value fails here
        except Exception:
            _log.exception("the hook on_call has failed before %s", operation)
        return context

    def __enter__(self) -> "Context":
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if self._done:
            try:
                self._done(None if isinstance(error, GeneratorExit) else error)
            except Exception:
                _log.exception("the hook on_call has failed at the end of a call")

    def read(self, method: Method, request: Message, *, once: bool = False) -> Message:
        """Makes a call that is safe to repeat without an id."""
        return self._send(method, request.SerializeToString(), None, once)

    def write(self, method: Method, request: Message) -> Message:
        """Makes a call that takes effect at most once."""
        return self.send(Write(method, request, self.low_priority))

    def send(self, write: Write) -> Message:
        """Makes the first attempts of a write, or further ones."""
        return self._send(write.method, write.payload, write, False)

    def clean_up(self, run: Callable[[], T]) -> T:
        """Runs a function that may be repeated. If the caller is cancelled or interrupted, it continues in the background."""
        try:
            return run()
        except (Exception, GeneratorExit):
            raise
        except BaseException:
            self.clean_up_behind(run)
            raise

    def clean_up_behind(self, run: Callable[[], object]) -> None:
        """Waits only briefly. That is enough for the usual case in which the client is closed next."""

        def quietly() -> None:
            with suppress(Exception):
                run()

        self.nodes.pool().start(quietly).outlast(CLEAN_UP_FOR)

    def _send(self, method: Method, payload: bytes, write: Write | None, once: bool) -> Message:
        if len(payload) > _MAX_REQUEST_SIZE:  # a node would end the stream, and so fail the other calls too
            raise InvalidError(f"the request has {len(payload)} bytes, but a value may have 1 MiB, and a batch 4 MiB")
        nodes, deadline, limit, failures = self.nodes, time.monotonic() + self.timeout, FIRST_LIMIT, 0
        low_priority = write.low_priority if write else self.low_priority
        said: Failure | None = None
        if write and nodes.starting:
            self._after_watches(write, deadline)
        while True:
            pool = nodes.pool()
            address = nodes.directory.current
            try:
                authorization = nodes.security.authorization()
            except Exception as error:
                if write and write.maybe_done:  # the error of the token function must not hide that
                    raise write.error(Failure(InvalidError, repr(error))) from error
                raise
            link = pool.open_link(address) or pool.connect(address, authorization, deadline)
            if isinstance(link, Failure):
                failure = link
            elif write and write.maybe_done and write.time_left() < limit:
                failure = Failure(UnavailableError, "it is too old to be repeated: read its keys", final=True)
            else:
                request = Request(
                    method, payload, min(deadline, time.monotonic() + limit), authorization, low_priority, self.traceparent
                )
                try:
                    link.change(link.submit, request)
                    if not link.wait(request, request.deadline):
                        link.change(link.time_out, request)
                except BaseException:
                    if write:
                        write.maybe_done = True
                    link.change(link.abandon, request)
                    raise
                if request.failure is None:
                    return method.response.FromString(request.response)
                failure = request.failure
                if write and request.id and not failure.refused:
                    write.maybe_done = True
                if failure.kind is DeniedError and pool.drain_if_renewed(link):
                    failure = replace(failure, final=False)
            failure = pool.failed(address, failure)
            failures += 1
            if failure.from_node:
                said = failure
            elif said and failure.needs_time and time.monotonic() >= deadline:
                failure = said  # the deadline has cut this attempt short, so the last response says more
            if failure.final or once or time.monotonic() + (wait := pause(failures)) >= deadline:
                raise write.error(failure) if write else failure.error()
            if failure.needs_time:
                limit = min(2 * limit, 60)
            pool.stop.wait(wait)

    def _after_watches(self, write: Write, deadline: float) -> None:
        """Holds a write back until this client's earlier watches of its keys have begun, so that they deliver it."""
        spans = written_spans(write.method, write.method.request.FromString(write.payload))
        for follower in list(self.nodes.starting):
            if any(not (span & follower.span).empty for span in spans) and not follower.has_begun(deadline):
                raise write.error(Failure(UnavailableError, "an earlier watch of these keys has not begun"))
