"""The steps of a batch or transaction, and what they make of the rows that a transaction reads."""

import re
import time
from collections.abc import Iterable
from datetime import datetime

from ._errors import InvalidError
from ._proto import DELETE, PUT, Message, Method, Step
from ._types import UNCOMMITTED, Data, Duration, Keys, Row, Span, Stamped, span_of, to_bytes, to_int, to_millis, to_seconds, to_time


class Holder:
    """What a condition needs to know about a lock."""

    _key: bytes
    _value: bytes


class Writes:
    """Collects conditions and writes, which the nodes run atomically and in order. No method here does I/O."""

    def __init__(self, span: Span) -> None:
        self._span = span
        self._steps: list[Message] = []
        self._lock_steps: set[int] = set()
        self._stamped: list[Stamped] = []

    def _add(self, step: Message) -> None:
        self._steps.append(step)

    def _modify(self, key: Data, ttl: Duration | None, **operation: object) -> None:
        self._add(Step(modify={"key": self._span.key(key), "ttl_ms": to_millis(ttl), **operation}))

    def _check(self, key: Data, **condition: object) -> None:
        self._add(Step(check={"key": self._span.key(key), **condition}))

    def put(self, key: Data, value: Data, *, ttl: Duration | None = None, keep_ttl: bool = False) -> None:
        """Stores a value. The row expires ttl after the commit, keeps its expiry with keep_ttl, and otherwise never expires."""
        if ttl is not None and keep_ttl:
            raise InvalidError("pass either ttl or keep_ttl")
        if ttl is not None or keep_ttl:
            self._modify(key, ttl, put=to_bytes(value))
        else:
            self._add(Step(put={"key": self._span.key(key), "value": to_bytes(value)}))

    def put_stamped(self, prefix: Data, value: Data, *, ttl: Duration | None = None) -> Stamped:
        """Stores a value under the prefix and a unique stamp that grows with the order of commits. Own reads do not see the row."""
        span = self._span.require(Span.of_prefix(to_bytes(prefix)))
        self._add(Step(put_stamped={"prefix": span.start, "value": to_bytes(value), "ttl_ms": to_millis(ttl)}))
        self._stamped.append(Stamped())
        return self._stamped[-1]

    def index_stamped(self, key: Data, *, ttl: Duration | None = None) -> None:
        """Stores under a key the key that the latest put_stamped gets. Own reads and later steps cannot use that value."""
        if not self._stamped:
            raise InvalidError("index_stamped needs a put_stamped before it")
        self._add(Step(index_stamped={"key": self._span.key(key), "ttl_ms": to_millis(ttl)}))

    def delete(self, key: Data) -> None:
        """Removes a key, which need not exist."""
        self._add(Step(delete={"key": self._span.key(key)}))

    def delete_all(self, keys: Keys, *, unbounded: bool = False) -> None:
        """Removes all keys of a range.

        An empty prefix, or a bound of None, often comes from a value that is missing. So such a range needs unbounded=True.
        """
        span = self._span.require(span_of(keys))
        lacks_bound = keys._is_open or (span == Span() and not keys._is_db)
        if lacks_bound and not unbounded:
            raise InvalidError(f"the range to delete, {span}, has an empty prefix or lacks a bound: pass unbounded=True to confirm")
        if not span.empty:
            self._add(Step(delete_range={"start": span.start, "end": span.end, "unbounded": True}))

    def add(self, key: Data, number: int, *, ttl: Duration | None = None) -> None:
        """Adds to a 64-bit counter in decimal text, without reading it. ttl applies only if this creates the row."""
        self._modify(key, ttl, add=to_int(number))

    def max(self, key: Data, number: int, *, ttl: Duration | None = None) -> None:
        """Like add, but stores the higher of the two numbers."""
        self._modify(key, ttl, max=to_int(number))

    def min(self, key: Data, number: int, *, ttl: Duration | None = None) -> None:
        """Like add, but stores the lower of the two numbers."""
        self._modify(key, ttl, min=to_int(number))

    def append(self, key: Data, suffix: Data, *, ttl: Duration | None = None) -> None:
        """Adds bytes to the end of a value, without reading it. ttl applies only if this creates the row."""
        self._modify(key, ttl, append=to_bytes(suffix))

    def touch(self, key: Data, ttl: Duration) -> None:
        """Makes a row expire ttl after the commit. If the row is absent, the commit raises ConditionFailedError."""
        self._modify(key, to_seconds(ttl), touch=True)

    def if_version(self, key: Data, version: int) -> None:
        """Makes the commit raise ConditionFailedError unless the key has this version."""
        self._check(key, version=to_int(version))

    def if_value(self, key: Data, value: Data) -> None:
        """Makes the commit raise ConditionFailedError unless the key has this value."""
        self._check(key, value=to_bytes(value))

    def if_absent(self, key: Data) -> None:
        """Makes the commit raise ConditionFailedError if the key exists."""
        self._check(key, absent=True)

    def if_present(self, key: Data) -> None:
        """Makes the commit raise ConditionFailedError unless the key exists."""
        self._check(key, present=True)

    def if_held(self, lock: Holder) -> None:
        """Makes the commit raise LockLostError unless the lock is still held. Its key may be outside the range."""
        self._add(Step(check={"key": lock._key, "value": lock._value}))
        self._lock_steps.add(len(self._steps) - 1)


def written_spans(method: Method, request: Message) -> list[Span]:
    """Returns the keys that a request may change."""
    if method in (PUT, DELETE):
        return [Span.of_key(request.key)]
    spans = []
    for step in request.steps:
        kind = step.WhichOneof("step")
        if kind == "delete_range":
            spans.append(Span(step.delete_range.start, step.delete_range.end or None))
        elif kind == "put_stamped":
            spans.append(Span.of_prefix(step.put_stamped.prefix))
        elif kind != "check":
            spans.append(Span.of_key(getattr(step, kind).key))
    return spans


class Overlay:
    """The writes of a transaction, arranged for its reads: ranges that it has cleared, and then the steps on each key."""

    def __init__(self) -> None:
        self.cleared: list[Span] = []
        self.steps: dict[bytes, list[Message]] = {}

    def add(self, step: Message) -> None:
        kind = step.WhichOneof("step")
        if kind == "delete_range":
            span = Span(step.delete_range.start, step.delete_range.end or None)
            self.cleared.append(span)
            self.steps = {key: steps for key, steps in self.steps.items() if key not in span}
        elif kind in ("put", "delete", "modify", "index_stamped"):
            key = getattr(step, kind).key
            if _replaces(step):
                self.steps[key] = [step]
            else:
                self.steps.setdefault(key, []).append(step)

    def of(self, keys: Iterable[bytes]) -> "Overlay":
        """Returns a copy for the read of some keys, which later writes do not change."""
        copy = Overlay()
        copy.cleared = list(self.cleared)
        copy.steps = {key: list(self.steps[key]) for key in keys if key in self.steps}
        return copy

    def hides(self, key: bytes) -> bool:
        """Reports whether the stored row makes no difference to what a read returns."""
        return (key in self.steps and _replaces(self.steps[key][0])) or self.is_cleared(key)

    def is_cleared(self, key: bytes) -> bool:
        return any(key in span for span in self.cleared)

    def kept(self, span: Span) -> list[Span]:
        """Returns the parts of a span that are not cleared, in key order."""
        parts = []
        for cleared in sorted(self.cleared, key=lambda cleared: cleared.start):
            parts.append(span & Span(b"", cleared.start))
            span = Span(b"", b"") if cleared.end is None else span & Span(cleared.end)
        return [part for part in (*parts, span) if not part.empty]

    def row(self, key: bytes, stored: Row | None, keys_only: bool = False) -> Row | None:
        """Returns the row as the commit will leave it."""
        if self.hides(key):
            stored = None
        if key not in self.steps:
            return stored
        value, expires = (stored.value, stored.expires) if stored else (None, None)
        for step in self.steps[key]:
            if step.HasField("index_stamped"):
                if not keys_only:
                    raise InvalidError(f"the row {key[:64]!r} holds a stamped key, which is known only after the commit")
                step = Step(modify={"put": b"", "ttl_ms": step.index_stamped.ttl_ms})
            expires = _expiry(step, value is None, expires)
            value = _apply(step, value)
        return None if value is None else Row(key, value, UNCOMMITTED, expires)


def _replaces(step: Message) -> bool:
    """A put that keeps the TTL depends on the stored row."""
    return not step.HasField("modify") or (step.modify.HasField("put") and step.modify.ttl_ms > 0)


def _expiry(step: Message, absent: bool, expires: datetime | None) -> datetime | None:
    """Returns the expiry after a step, if the transaction commits now."""
    if not step.HasField("modify"):
        return None
    if step.modify.ttl_ms and (absent or step.modify.WhichOneof("operation") in ("put", "touch")):
        return to_time(time.time_ns() // 1_000_000 + step.modify.ttl_ms)
    return None if absent else expires


def _apply(step: Message, value: bytes | None) -> bytes | None:
    if not step.HasField("modify"):
        return step.put.value if step.HasField("put") else None
    operation = step.modify.WhichOneof("operation")
    operand = getattr(step.modify, operation)
    if operation == "touch":
        return value
    if operation == "put":
        return bytes(operand)
    if operation == "append":
        return (value or b"") + bytes(operand)
    if value is None:
        return b"%d" % operand
    if re.fullmatch(rb"[+-]?[0-9]{1,19}", value):
        old = int(value)
        new = {"add": old + operand, "max": max(old, operand), "min": min(old, operand)}[operation]
        if all(-(2**63) <= number < 2**63 for number in (old, new)):
            return b"%d" % new
    raise InvalidError(f"{operation} on the key {step.modify.key[:64]!r}: its value or the result is not a number of 64 bits")
