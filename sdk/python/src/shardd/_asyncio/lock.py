"""Locks. They use the same rows as the Go package client/lock, so programs in both languages exclude each other."""

import math
import os
import time
from contextlib import aclosing, suppress

from .._errors import ConditionFailedError, InvalidError, LockHeldError, LockLostError, NotDoneError, ShardError
from .._proto import WATCH
from .._types import Span
from .._writes import Holder
from . import runtime
from .nodes import Context
from .streams import Follower
from .transaction import Batch


class Lock(Holder):
    """A row with a TTL, which is renewed in the background. As a context manager, it is acquired and released.

    A paused process can lose a lock without noticing. So fence writes to Shardd with if_held, and others with token.
    A Lock is acquired once, and waiters get their turns in no particular order. A forked child does not hold it.
    """

    token = 0
    """The fencing token. Each later holder has a higher one."""

    def __init__(self, context: Context, key: bytes, ttl: float, holder: str, wait: float) -> None:
        if ttl < 1:
            raise InvalidError(f"the lock's TTL is {ttl} s, but must be at least 1 s")
        self._context, self._key, self._ttl, self._holder, self._wait = context.for_upkeep(), key, ttl, holder, wait
        self._value = self._new_value()
        self._ended = runtime.Flag()
        self._pid = os.getpid()
        self._released = False
        # The TTL counts from before its write was sent, so the holder gives up before the row expires.
        self._renewed = -math.inf

    def _new_value(self) -> bytes:
        return f"{os.urandom(16).hex()} {self._holder}".encode()

    @property
    def held(self) -> bool:
        """False once the lock is released or may have expired."""
        is_mine = self.token != 0 and self._pid == os.getpid()
        return is_mine and not self._ended.is_set and time.monotonic() < self._renewed + self._ttl

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the lock is released or may have expired. Returns False if so many seconds pass first."""
        is_inherited = self.token != 0 and self._pid != os.getpid()
        return is_inherited or await self._ended.wait(timeout)

    async def acquire(self) -> None:
        """Takes the lock, or raises LockHeldError if another holder keeps it for the whole wait."""
        if self.token:
            raise InvalidError("the lock was acquired before: create a new one")
        # Forked workers may have copies of this object, and the cleanup of an earlier attempt may still run.
        self._value, self._pid = self._new_value(), os.getpid()
        until = time.monotonic() + self._wait
        with self._context.report("lock") as context:
            while not await self._try(context):
                if not await self._becomes_free(until):
                    raise LockHeldError(f"the lock {self._key!r} is held")
            context.nodes.pool().start(self._keep, self._ended)

    async def _try(self, context: Context) -> bool:
        take, free = Batch(context, Span()), self._freeing()
        take.if_absent(self._key)
        take.put(self._key, self._value, ttl=self._ttl)

        async def undo() -> None:
            await take._commit(self._context)  # otherwise it could arrive after the deletion
            await free._commit(self._context)

        self._renewed, token = time.monotonic(), 0
        try:
            token = (await take._commit(context)).version
            while time.monotonic() - self._renewed > self._ttl / 2:  # the write has waited, so little of the TTL may be left
                await self._renew(context.timeout)
        except (ConditionFailedError, LockLostError):
            return False
        except GeneratorExit:
            raise
        except BaseException as error:
            may_be_taken = take._write and take._write.maybe_done and not isinstance(error, NotDoneError)
            if token or may_be_taken:
                await context.clean_up_behind(undo)  # the row expires otherwise
            raise
        self.token = token
        return True

    async def _becomes_free(self, until: float) -> bool:
        request = WATCH.request(start=self._key, end=Span.of_key(self._key).end, reset_if_lost=True)
        taken = False
        async with aclosing(Follower(self._context, WATCH, request, until).events()) as events:
            async for event in events:
                if event.key:
                    taken = event.kind in ("row", "put")
                elif event.kind == "mark" and not taken:
                    return True
        return False

    async def _renew(self, timeout: float) -> None:
        sent, context = time.monotonic(), self._context.for_upkeep(timeout)
        batch = Batch(context, Span())
        batch.if_held(self)
        batch.touch(self._key, self._ttl)
        await batch._commit(context)
        self._renewed = sent

    async def _keep(self) -> None:
        """The pool sets _ended when this returns."""
        with suppress(ShardError):
            while not await self._ended.wait(self._renewed + self._ttl / 3 - time.monotonic()) and self.held:
                await self._renew(self._renewed + self._ttl - time.monotonic())

    def _freeing(self) -> Batch:
        batch = Batch(self._context, Span())
        batch.if_held(self)
        batch.delete(self._key)
        return batch

    async def release(self) -> bool:
        """Frees the lock, and returns True if it was held until now. If the nodes cannot be reached, the lock expires.

        It raises no ShardError, because a caller would take that for a failure of the work that the lock has guarded.
        """
        if not self.token or self._released or self._pid != os.getpid():
            return False
        self._released = True
        self._ended.set()
        free = self._freeing()
        try:
            with self._context.report("release") as context:
                await context.clean_up(lambda: free._commit(context))
        except Exception:  # also that of a token function
            return False
        return True

    async def __aenter__(self) -> "Lock":
        await self.acquire()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.release()
