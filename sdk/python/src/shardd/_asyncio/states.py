"""Keeps the snapshots of open readers.

Most readers end within milliseconds, so the nodes register none at first. They keep the history of the last three seconds
anyway. A reader that lasts longer is renewed in the background, and released when it ends. It also renews its state itself
as it reads, because its loop may keep the background from running.
"""

import os
import threading
import time
import weakref
from collections import deque
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING

from .._proto import BEGIN
from . import runtime
from .pool import Pool

if TYPE_CHECKING:
    from .nodes import Context

_TICK = 0.25
_RENEW_EVERY = 2.0
_REGISTERED_A_SECOND = 10


class State:
    """The token of a consistent snapshot. Only the process that has got it renews and releases it."""

    token = b""
    due = inf
    """The time of the next renewal."""
    registered = False
    """The nodes keep it for a minute, unless it is released."""
    _states: "States | None" = None

    def __init__(self, context: "Context") -> None:
        self._context = context

    def keep(self, token: bytes, *, registered: bool = False) -> None:
        """Sets the token, unless a concurrent read has done so."""
        states = self._context.nodes.states()
        with states.lock:
            if self.token:
                return
            self.token, self.due, self.registered, self._states = token, time.monotonic() + _TICK, registered, states
        states.add(self)

    async def renew(self) -> None:
        if self._states is None or self._states.pool.pid != os.getpid():
            self.due = inf
            return
        self.due, self.registered = time.monotonic() + _RENEW_EVERY, True
        with suppress(Exception):  # a reader finds out with its next read
            await self._context.for_upkeep().read(BEGIN, BEGIN.request(state_token=self.token))

    def end(self) -> None:
        """It does no I/O, so a cancellation cannot interrupt it, and a finalizer may call it."""
        states, self._states, self.due = self._states, None, inf
        if states and states.pool.pid == os.getpid():
            states.remove(self)

    async def release(self, timeout: float | None = None) -> None:
        with suppress(Exception):  # it expires otherwise
            await self._context.for_upkeep(timeout).read(BEGIN, BEGIN.request(state_token=self.token, release=True))


class Registrations:
    """Chooses the readers that the nodes register from their start.

    No renewal can save a new reader whose program at once blocks its event loop for seconds, as a report may. A program that
    begins many readers a second does not do that, and is spared the cost.
    """

    _since = -inf
    _count = 0

    def take(self) -> bool:
        if (now := time.monotonic()) - self._since >= 1:
            self._since, self._count = now, 0
        self._count += 1
        return self._count <= _REGISTERED_A_SECOND


class States:
    """Renews each state until it ends or is garbage collected. Its task runs only while there is work."""

    def __init__(self, pool: Pool) -> None:
        self.pool = pool
        self.lock = threading.RLock()  # the garbage collector may end a transaction in an abandoned generator while this is held
        self._open: weakref.WeakSet[State] = weakref.WeakSet()
        self._ended: deque[State] = deque()
        self._stop: runtime.Flag | None = None

    def add(self, state: State) -> None:
        with self.lock:
            self._open.add(state)
            if self._stop and not self._stop.is_set:
                return
            stop = self._stop = runtime.Flag()
        self.pool.start(lambda: self._run(stop), stop)

    def remove(self, state: State) -> None:
        with self.lock:
            if state.registered:
                self._ended.append(state)
            self._open.discard(state)

    async def release_ended(self, timeout: float = inf) -> None:
        until = time.monotonic() + timeout
        while (left := until - time.monotonic()) > 0:
            with self.lock:
                if not self._ended:
                    return
                state = self._ended.popleft()
            await state.release(None if left == inf else left)

    async def _run(self, stop: runtime.Flag) -> None:
        while not await stop.wait(_TICK) and not self.pool.closed:
            await self._renew_due()
            await self.release_ended()
            with self.lock:
                if not self._open and not self._ended:
                    stop.set()

    async def _renew_due(self) -> None:
        with self.lock:
            states = list(self._open)
        for state in states:
            if state.due <= time.monotonic():
                await state.renew()
