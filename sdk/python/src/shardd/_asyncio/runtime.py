"""What the logic needs from asyncio. _blocking/runtime.py offers the same with threads."""

import asyncio
import os
import socket
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import suppress
from math import inf
from typing import Any, cast

from .._connection import BROKEN, Connection
from .._http2 import Stream, Waiter

scope: Callable[[], Any] = asyncio.get_running_loop
"""Returns what connections and tasks belong to."""


def has_scope() -> bool:
    return asyncio._get_running_loop() is not None


def has_ended(scope: Any) -> bool:
    return bool(scope.is_closed())


def run_in(loop: Any, function: Callable[[], None]) -> None:
    """Calls a function now, or soon in the loop's own thread."""
    if loop.is_running() and loop is not asyncio._get_running_loop():
        with suppress(RuntimeError):  # it has just been closed
            loop.call_soon_threadsafe(function)
    else:
        function()


def prime(generator: AsyncGenerator[Any, None]) -> None:
    """Runs a generator to its first yield, before which it must not wait. From then on, closing it runs its cleanup."""
    with suppress(StopIteration):
        generator.asend(None).send(None)


def at_end(function: Callable[[], Awaitable[None]]) -> Callable[[], None]:
    """Calls a function when the loop ends, and returns one that revokes this.

    asyncio has no such hook, but asyncio.run closes all generators after it has cancelled all tasks.
    """
    waiting = True

    async def wait() -> AsyncGenerator[None, None]:
        nonlocal waiting
        try:
            yield
        except GeneratorExit:
            waiting = False
            await function()

    def revoke() -> None:
        if waiting:
            with suppress(StopAsyncIteration):
                prime(generator)

    generator = wait()
    prime(generator)
    return revoke


def wait_if_blocking(_flag: "Flag", _timeout: float) -> None:
    """Does nothing, because a plain function must not block the loop."""


def mutex() -> asyncio.Lock:
    return asyncio.Lock()


async def let_others_run() -> None:
    await asyncio.sleep(0)


async def resolve(host: str, port: int) -> list[Any]:
    try:
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        return await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)


def _resume(future: asyncio.Future[None]) -> None:
    if not future.done() and not future.get_loop().is_closed():
        future.set_result(None)


class Flag:
    """An event that is set once. It belongs to no loop."""

    def __init__(self) -> None:
        self.is_set = False
        self._futures: set[asyncio.Future[None]] = set()

    def set(self) -> None:
        self.is_set = True
        for future in list(self._futures):
            run_in(future.get_loop(), lambda future=future: _resume(future))  # type: ignore[misc]

    async def wait(self, timeout: float | None = None) -> bool:
        loop = asyncio.get_running_loop()
        future = loop.create_future()
        self._futures.add(future)
        timer = None if timeout is None or timeout == inf else loop.call_later(timeout, _resume, future)
        try:
            if not self.is_set:
                await future
        finally:
            self._futures.discard(future)
            if timer:
                timer.cancel()
        return self.is_set


class Task:
    """Runs a function in the background."""

    def __init__(self, run: Callable[[], Coroutine[None, None, object]], on_done: Callable[["Task"], None]) -> None:
        self.done = Flag()
        self._run, self._on_done = run, on_done

    def start(self) -> None:
        self._task = asyncio.create_task(self._run(), name="shardd")
        self._task.add_done_callback(self._finish)
        del self._run

    def _finish(self, _: object) -> None:
        self.done.set()
        self._on_done(self)

    def interrupt(self) -> None:
        if not self._task.get_loop().is_closed():
            self._task.cancel()

    async def outlast(self, timeout: float) -> None:
        """Waits for the task in a caller that is being cancelled, and may be cancelled again."""
        until = time.monotonic() + timeout
        while not self.done.is_set and time.monotonic() < until:
            with suppress(asyncio.CancelledError):
                await self.done.wait(until - time.monotonic())


class Link(Connection, asyncio.Protocol):
    """A connection on the running loop. The calls of one iteration leave as one message, and all waits share one timer."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._loop = asyncio.get_running_loop()
        self._socket: socket.socket | None = None
        self._transport: asyncio.Transport | None = None
        self._sleepers: dict[Waiter, tuple[asyncio.Future[bool], float]] = {}
        self._connecting = self._flush_due = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = inf

    async def connect(self, target: Any, deadline: float) -> None:
        """Takes a result of resolve."""
        self._socket = socket.socket(*target[:3])
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._connecting = True
        try:
            await asyncio.wait_for(self._loop.sock_connect(self._socket, target[4]), deadline - time.monotonic())
            await self._loop.create_connection(lambda: self, sock=self._socket)
        except asyncio.TimeoutError:
            raise TimeoutError("the node does not accept the connection") from None
        finally:
            self._connecting = False
            if self.failure:
                self._hang_up()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        try:
            self.receive(data)
        except BROKEN as error:
            self.abort(self.broken(error))
        except BaseException:
            self.abort(self.unavailable("the connection was interrupted"))
            raise
        self._flush()

    def connection_lost(self, error: Exception | None) -> None:
        self.abort(self.unavailable(error or "the connection was closed"))

    def change(self, method: Callable[..., None], *arguments: object) -> None:
        """Calls a method of the connection, and soon sends what results."""
        method(*arguments)
        if not self._flush_due and not self.failure and not self._loop.is_closed():
            self._flush_due = True
            self._loop.call_soon(self._flush)

    def await_message(self, stream: Stream, deadline: float) -> Awaitable[bool]:
        window_used = stream.window_used
        self.expect(stream)
        if stream.window_used != window_used:
            self._flush()
        return self.wait(stream, deadline)

    def drop(self, stream: Stream) -> None:
        """Ends a watch. A finalizer may call this."""
        self.dropped.append(stream)
        if not self.failure and self._pid == os.getpid():
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._flush)

    def _flush(self) -> None:
        self._flush_due = False
        try:
            if self._transport and (data := self.outgoing()):
                self._transport.write(data)
        except BROKEN as error:
            self.abort(self.broken(error))
        except BaseException:
            self.abort(self.unavailable("the connection was interrupted"))
            raise

    def wait(self, waiter: Waiter, deadline: float) -> Awaitable[bool]:
        """Reports whether the waiter has become ready before the deadline. The timer also removes waits that were cancelled."""
        future = self._loop.create_future()
        if waiter.ready:
            future.set_result(True)
        else:
            self._sleepers[waiter] = future, deadline
            if deadline < self._timer_due:
                self._set_timer(deadline)
        return future

    def _wake(self, waiter: Waiter) -> None:
        sleeper = self._sleepers.pop(waiter, None)
        if sleeper and not sleeper[0].done() and not (self.failure and self._loop.is_closed()):
            sleeper[0].set_result(waiter.ready)

    def _set_timer(self, due: float) -> None:
        if self._timer:
            self._timer.cancel()
        self._timer_due = due
        self._timer = None if due == inf else self._loop.call_later(max(due - time.monotonic(), 0.002), self._on_timer)

    def _on_timer(self) -> None:
        now = time.monotonic()
        for waiter in [waiter for waiter, (_, deadline) in self._sleepers.items() if deadline <= now]:
            self._wake(waiter)
        self._set_timer(min((deadline for _, deadline in self._sleepers.values()), default=inf))

    def _hang_up(self) -> None:
        self._set_timer(inf)
        for waiter in list(self._sleepers):
            self._wake(waiter)
        if self._connecting and not self._loop.is_closed():  # the loop still polls the descriptor
            return
        if self._socket and self._transport:
            with suppress(OSError):  # a child may have a copy of the socket
                self._socket.shutdown(socket.SHUT_RDWR)
        if self._transport and not self._loop.is_closed():
            self._transport.abort()
        elif self._socket:
            self._socket.close()

    def disown(self) -> None:
        """Closes a child's copy of the socket. The transport stays untouched, because the parent's loop shares its selector."""
        self.failure = self.refusal = self.unavailable("the connection belongs to the parent process")
        if self._socket:
            self._socket.close()
