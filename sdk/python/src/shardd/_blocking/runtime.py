"""What the logic needs from threads. _asyncio/runtime.py offers the same with asyncio.

gevent may patch the standard library after this module is imported. So its names are looked up at each use.
"""

import errno
import os
import select
import socket
import threading
import time
from collections.abc import Callable, Generator
from contextlib import suppress
from math import inf
from typing import Any

from .._connection import BROKEN, Connection
from .._http2 import Stream, Waiter
from .._retry import Failure

_READ_SIZE = 64 << 10
_RECENTLY = 0.01
"""Seconds within which a socket that was just read is not checked again before a request."""


def scope() -> Any:
    """Returns what connections and tasks belong to. All threads share them."""


def has_scope() -> bool:
    return True


def has_ended(_scope: Any) -> bool:
    return False


def run_in(_scope: Any, function: Callable[[], None]) -> None:
    function()


def prime(generator: Generator[Any, None, None]) -> None:
    """Runs a generator to its first yield. From then on, closing it runs its cleanup."""
    next(generator)


def at_end(_function: Callable[[], None]) -> Callable[[], None]:
    """Does nothing, because the scope ends with the process."""
    return lambda: None


def wait_if_blocking(flag: "Flag", timeout: float) -> None:
    flag.wait(timeout)


def mutex() -> "threading.Lock":
    return threading.Lock()


def let_others_run() -> None:
    """Does nothing, because threads need no turn."""


def resolve(host: str, port: int) -> list[Any]:
    return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)


class Flag:
    """An event that is set once. Unlike threading.Event, a finalizer or signal handler may set it."""

    def __init__(self) -> None:
        self.is_set = False
        self._bells: set[threading.Lock] = set()

    def set(self) -> None:
        self.is_set = True
        for bell in list(self._bells):
            with suppress(RuntimeError):  # another thread has rung it
                bell.release()

    def wait(self, timeout: float | None = None) -> bool:
        bell = threading.Lock()
        bell.acquire()
        self._bells.add(bell)
        try:
            if not self.is_set:
                bell.acquire(timeout=-1 if timeout is None or timeout == inf else max(timeout, 0))
        finally:
            self._bells.discard(bell)
        return self.is_set


class Task:
    """Runs a function in the background."""

    def __init__(self, run: Callable[[], object], on_done: Callable[["Task"], None]) -> None:
        self.done = Flag()
        self._run, self._on_done = run, on_done

    def start(self) -> None:
        try:
            threading.Thread(target=self._main, name="shardd", daemon=True).start()
        except RuntimeError:  # there are too many threads, or the interpreter is exiting
            self._finish()
            raise

    def _main(self) -> None:
        try:
            self._run()
        finally:
            self._finish()
            threading.current_thread()  # a greenlet survives a fork, but must register again before it can end

    def _finish(self) -> None:
        del self._run
        self.done.set()
        self._on_done(self)

    def interrupt(self) -> None:
        """Does nothing: a thread notices that its connection has ended."""

    def outlast(self, timeout: float) -> None:
        """Waits for the task in a caller that was interrupted."""
        self.done.wait(timeout)


def _poll(fd: int, read: bool, write: bool, timeout: float) -> None:
    if hasattr(select, "poll"):
        poller = select.poll()
        poller.register(fd, select.POLLIN * read | select.POLLOUT * write)
        poller.poll(1000 * timeout)
    else:
        select.select([fd] * read, [fd] * write, [fd], timeout)


class Link(Connection):
    """A connection whose callers do its I/O themselves.

    A thread for the socket would cost each call two hand-overs. So a caller sends its own request, and then one of the waiting
    callers, the reader, polls the socket for all. It wakes those whose results arrive. Once it has its own, it wakes another
    one, which takes its place. A single caller thus never meets another thread.

    The socket never blocks. The lock guards all state and is never held during a wait, so greenlets cannot switch under it.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._lock = threading.RLock()
        self._changing = False
        self._socket: socket.socket | None = None
        self._unsent = bytearray()
        self._reader: int | None = None
        self._sleepers: dict[Waiter, threading.Lock] = {}
        self._pollers: set[object] = set()  # while there are any, the descriptor must not be closed and reused
        self._read_at = 0.0

    def connect(self, target: Any, deadline: float) -> None:
        """Takes a result of resolve."""
        with self._lock:
            if self.failure:
                return
            sock = self._socket = socket.socket(*target[:3])
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            problem = sock.connect_ex(target[4])
            self._pollers.add(sock)
        try:
            if problem in (errno.EINPROGRESS, errno.EWOULDBLOCK):
                _poll(sock.fileno(), False, True, max(deadline - time.monotonic(), 0))
                problem = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if problem:
                raise OSError(problem, os.strerror(problem))
            try:
                sock.getpeername()
            except OSError:
                raise TimeoutError("the node does not accept the connection") from None
        finally:
            with self._lock:
                self._stop_polling(sock)

    def change(self, method: Callable[..., None], *arguments: object) -> None:
        """Calls a method of the connection, and sends what results."""
        with self._lock:
            if self._reader is None and time.monotonic() - self._read_at > _RECENTLY:
                self._step(self._read)  # a request on a connection that the node has closed would have an unknown outcome
            self._step(method, *arguments)

    def await_message(self, stream: Stream, deadline: float) -> bool:
        self.change(self.expect, stream)
        return self.wait(stream, deadline)

    def drop(self, stream: Stream) -> None:
        """Ends a watch. A finalizer may call this, so if the connection is in use, the next change does the work."""
        self.dropped.append(stream)
        if self._pid == os.getpid() and self._lock.acquire(blocking=False):
            try:
                if not self._changing:
                    self._step(lambda: None)
            finally:
                self._lock.release()

    def abort(self, failure: Failure) -> None:
        with self._lock:
            super().abort(failure)

    def _step(self, method: Callable[..., None], *arguments: object) -> None:
        """Needs the lock. A step that is interrupted, or entered again by a signal handler, leaves h2 in an unknown state."""
        if self._changing:
            self.abort(self.unavailable("the connection was interrupted"))
        try:
            self._changing = True
            method(*arguments)
            self._unsent += self.outgoing()
            if self._unsent and self._socket and not self.failure:
                del self._unsent[: self._socket.send(self._unsent)]
        except BlockingIOError:
            pass
        except BROKEN as error:
            self.abort(self.broken(error))
        except BaseException:
            self.abort(self.unavailable("the connection was interrupted"))
            raise
        finally:
            self._changing = False

    def _read(self) -> None:
        self._read_at = time.monotonic()
        while self._socket and not self.failure:
            try:
                data = self._socket.recv(_READ_SIZE)
            except BlockingIOError:
                return
            self.receive(data)
            if len(data) < _READ_SIZE and self._reader is not None:  # without a reader, the end may follow unnoticed
                return

    def wait(self, waiter: Waiter, deadline: float) -> bool:
        """Reports whether the waiter has become ready before the deadline."""
        me = threading.get_ident()
        try:
            while not waiter.ready and (left := deadline - time.monotonic()) > 0:
                if not self._wait_once(waiter, me, left):
                    break
        finally:
            with self._lock:
                self._sleepers.pop(waiter, None)
                self._stop_polling(waiter)
                if self._reader == me:
                    self._reader = None
                if self._reader is None and self._sleepers:
                    self._wake(next(iter(self._sleepers)))
        return waiter.ready

    def _wait_once(self, waiter: Waiter, me: int, timeout: float) -> bool:
        """Waits as the reader, for room in the socket, or asleep. Returns False if there is nothing to wait for."""
        with self._lock:
            if waiter.ready or self.failure or self._socket is None:
                return False
            reads, writes = self._reader in (None, me), bool(self._unsent)  # a signal handler may run inside the reader
            if reads:
                self._reader = me
            if reads or writes:
                bell, fd = None, self._socket.fileno()
                self._pollers.add(waiter)
            else:
                bell = self._sleepers[waiter] = threading.Lock()
                bell.acquire()
        if bell:
            bell.acquire(timeout=timeout)
            return True
        _poll(fd, reads, writes, timeout if reads else min(timeout, _RECENTLY))  # the reader cannot wake a poller
        with self._lock:
            self._stop_polling(waiter)
            self._step(self._read)
        return True

    def _wake(self, waiter: Waiter) -> None:
        if bell := self._sleepers.pop(waiter, None):
            bell.release()

    def _stop_polling(self, poller: object) -> None:
        self._pollers.discard(poller)
        if self.failure and self._socket and not self._pollers:
            self._socket.close()

    def _hang_up(self) -> None:
        if self._socket:
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)  # it wakes the pollers, and a child may have a copy of the socket
            if not self._pollers:
                self._socket.close()

    def disown(self) -> None:
        """Closes a child's copy of the socket, and sends nothing."""
        self._lock = threading.RLock()
        sock, self._socket = self._socket, None
        if sock:
            sock.close()
        self.abort(self.unavailable("the connection belongs to the parent process"))
