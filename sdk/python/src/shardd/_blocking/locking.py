# Code generated from _asyncio/locking.py by blocking.py. DO NOT EDIT.
"""The reads and locks of a transaction.

A lock returns the present rows, which may be newer than the transaction's snapshot. So each lock ends that snapshot, and the
next read begins another. The nodes check both times that the earlier reads still hold, so the transaction sees one state.
"""

import os
import time
from contextlib import suppress
from math import inf

from .._errors import ConflictError, InvalidError
from .._proto import COMMIT, COUNT, LOCK, SCAN, Message, Method
from .._retry import FIRST_LIMIT, new_request_id
from .._types import Span
from . import runtime
from .nodes import Context
from .reads import Reader
from .states import State

LONGEST_HOLD = 5.0
"""Seconds for which a lock lasts at most without a renewal."""


class Locks(State):
    """Has the claim of a transaction as its token, and is renewed together with the snapshots."""

    hold = LONGEST_HOLD
    until = inf
    """The time after which it is no longer renewed."""
    earlier = b""
    """A claim from which the transaction has its age."""
    waited = 0.0
    _busy = _stopped = False
    _renewing: runtime.Flag | None = None

    def call(self, context: Context, request: Message, *, waits: bool) -> Message:
        """Sends a request for locks. The caller makes one call at a time."""
        began = time.monotonic()
        try:
            self._pause_renewals()
            while not self._stopped:
                request.claim, request.new_run, request.hold_ms = self.token or self.earlier, not self.token, int(1000 * self.hold)
                request.run_id = "" if self.token else new_request_id()
                response = context.read(LOCK, request)
                if response.claim:
                    self.keep(response.claim)
                    self.token = self.earlier = response.claim
                    self.due = time.monotonic() + self.hold / 3
                if self._stopped:
                    break
                if response.granted or not waits:
                    return response
                if time.monotonic() - began >= context.timeout:
                    raise ConflictError("other transactions have held the keys until the timeout; see `shardctl locks`")
            self.unlock(self.take())
            raise InvalidError("the transaction has ended")
        finally:
            self._busy, self.waited = False, self.waited + time.monotonic() - began

    def _pause_renewals(self) -> None:
        """A renewal that arrived after another call would undo it."""
        self._busy = True
        if renewing := self._renewing:
            renewing.wait()

    def renew(self) -> None:
        self._renewing = done = runtime.Flag()
        try:
            self.due = time.monotonic() + self.hold / 3 if time.monotonic() < self.until else inf
            if (claim := self.token) and not self._busy and self.due < inf:
                with suppress(Exception):  # without its locks, the transaction may need another run
                    self._context.for_upkeep(FIRST_LIMIT).read(LOCK, LOCK.request(claim=claim, hold_ms=int(1000 * self.hold)))
        finally:
            self._renewing = None
            done.set()

    def take(self) -> bytes:
        """Ends the renewals, and returns the claim, unless that belongs to the parent process."""
        own = self._states is not None and self._states.pool.pid == os.getpid()
        claim, self.token, self._stopped = self.token, b"", True
        self.end()
        return claim if own else b""

    def take_for_commit(self) -> bytes:
        self._pause_renewals()
        return self.take()

    def unlock(self, claim: bytes) -> None:
        def run() -> None:
            self._pause_renewals()
            with suppress(Exception):  # it runs out anyway
                self._context.for_upkeep(FIRST_LIMIT).read(COMMIT, COMMIT.request(claim=claim), once=True)

        if claim:
            self._context.clean_up(run)


class TransactionReader(Reader):
    """Begins a snapshot whenever a read needs one, and takes the locks."""

    locks: Locks | None = None
    explicit = False
    """The program has asked for a lock."""
    _protects = _ended = False

    def __init__(self, context: Context, options: Message, span: Span, caller_renews: bool, at: int) -> None:
        super().__init__(context, options)
        self._context, self._span, self._caller_renews, self._at = context, span, caller_renews, at
        self._turn = runtime.mutex()

    def snapshot(self, context: Context) -> State:
        if (state := self.state).token:
            return state
        with self._turn:
            if not self.state.token:
                self.begin(context, self._span, caller_renews=self._caller_renews, version=self._at)
                if self._ended:
                    self.state.end()
            return self.state

    def _read(self, context: Context, method: Method, request: Message, further: bool) -> Message:
        if self._protects and method is COUNT:
            self._protect(context, {"scan": {"start": request.start, "end": request.end}})
        elif self._protects:
            self._protect(context, {"scan": request} if method is SCAN else {"keys": request.keys})
        while True:
            state = self.snapshot(context)
            request.read.state_token = state.token
            response = self._call(context, method, request)
            if not request.read.track:
                return response
            self.read_tokens.append(response.read_token)  # first, so that a lock in another thread cannot miss it
            if state is self.state:
                return response
            self.read_tokens.remove(response.read_token)

    def _call_lock(self, context: Context, request: Message, *, waits: bool) -> Message:
        self.locks = self.locks or Locks(self._context)
        self.in_flight.add(attempt := object())
        try:
            with self._turn:
                outdated, self.state, self.version, self._at = self.state, State(self._context), 0, 0
                outdated.end()
                if not request.HasField("protect"):
                    request.read_tokens.extend(list(self.read_tokens))
                    self.explicit, self.locks.hold, self.locks.until = True, LONGEST_HOLD, inf
                response = self.locks.call(context, request, waits=waits)
                if response.read_token:
                    self.read_tokens.append(response.read_token)
                return response
        finally:
            self.in_flight.remove(attempt)

    def lock(self, context: Context, keys: list[bytes], *, waits: bool) -> Message:
        return self._call_lock(context, LOCK.request(keys=keys, no_wait=not waits), waits=waits)

    def lock_first(self, context: Context, span: Span) -> Message:
        return self._call_lock(context, LOCK.request(first={"start": span.start, "end": span.end}), waits=False)

    def _protect(self, context: Context, what: dict[str, object]) -> None:
        with suppress(InvalidError):  # the keys are too many, or the nodes too old, so the transaction may need another run
            self._call_lock(context, LOCK.request(protect=what), waits=True)

    def inherit(self, earlier: bytes) -> Locks:
        """Gives a run of update the age of the earlier ones."""
        self.locks = self.locks or Locks(self._context)
        self.locks.earlier = earlier
        return self.locks

    def claim(self, context: Context, what: dict[str, object], *, each_read: bool) -> None:
        """Locks the keys of the last run of update, and perhaps all that this one is going to read."""
        self._protects = each_read
        if what:
            self._protect(context, what)

    def end(self) -> None:
        """It does no I/O, and leaves the release of the locks to the background."""
        self._ended = True
        self.state.end()
        if (locks := self.locks) and (claim := locks.take()):
            self._context.nodes.pool().start(lambda: locks.unlock(claim))
