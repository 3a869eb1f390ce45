"""The values that calls take and return."""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from enum import Enum
from typing import Final, Literal, NamedTuple

from ._errors import InvalidError, ShardError
from ._proto import Message

Data = str | bytes | bytearray | memoryview
"""A key or value. Text is stored as UTF-8."""
Duration = float | timedelta
"""A number is in seconds."""

UNCOMMITTED = 2**64 - 1
"""The version that a transaction sees on a row that it has written itself."""

_MAX_KEY_SIZE = 4096


class Omitted(Enum):
    """The default of a version. None is refused there, because it usually stands for a value that is missing by mistake."""

    OMITTED = "omitted"

    def __repr__(self) -> str:
        return "..."


OMITTED: Final = Omitted.OMITTED


def to_bytes(data: Data) -> bytes:
    if type(data) is bytes:
        return data
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, (bytes, bytearray, memoryview)):
        return bytes(data)
    raise TypeError(f"a key or value must be str or bytes, not {type(data).__name__}")


def to_int(number: int) -> int:
    """Refuses None, which protobuf would take for a field that is not set."""
    if not isinstance(number, int) or isinstance(number, bool):
        raise TypeError(f"a version or number must be int, not {type(number).__name__}")
    return number


def to_seconds(duration: Duration) -> float:
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not 0 < seconds < math.inf:
        raise InvalidError(f"a duration must be positive and finite, not {duration}")
    return seconds


def to_millis(duration: Duration | None) -> int:
    """Rounds up, because 0 means no duration."""
    return 0 if duration is None else math.ceil(to_seconds(duration) * 1000)


def to_staleness(duration: Duration | None) -> int:
    """Returns milliseconds, and rounds down, because the duration is a bound."""
    if duration is None:
        return 0
    if (millis := int(to_seconds(duration) * 1000)) < 1:
        raise InvalidError(f"stale is {duration}, but must be at least 1 ms")
    return min(millis, 2**32 - 1)


def to_time(unix_ms: int) -> datetime | None:
    return datetime.fromtimestamp(unix_ms / 1000, timezone.utc) if unix_ms else None


class Row(NamedTuple):
    """A key with its value."""

    key: bytes
    value: bytes
    version: int
    """Grows with each write of the key."""
    expires: datetime | None = None
    """The end of the row's TTL, or None if it has none."""


def to_row(row: Message) -> Row:
    expires = row.expires_unix_ms
    return tuple.__new__(Row, (row.key, row.value, row.version, to_time(expires) if expires else None))  # skips a Python call


class Count(NamedTuple):
    """The exact size of a range."""

    rows: int
    bytes: int
    """The size of their keys and values."""


@dataclass(frozen=True, slots=True)
class Committed:
    """The result of a batch or transaction."""

    version: int
    """The version of all rows that it wrote, or 0 if it had no steps."""
    number: int = 0
    """If a batch consists of one add, max or min: the number that the key now holds."""
    stamped_keys: tuple[bytes, ...] = ()
    """The keys of its stamped puts, in the order of the calls."""


class Stamped:
    """The key of a stamped put."""

    _key: bytes | None = None

    @property
    def key(self) -> bytes:
        """The prefix and a stamp of 36 ASCII characters. It is known once the commit has succeeded."""
        if self._key is None:
            raise InvalidError("a stamped key is known only after its commit")
        return self._key


@dataclass(slots=True)
class Call:
    """What the hook on_call learns about a call. It may set the W3C traceparent, and the nodes then add their spans."""

    operation: str
    """Such as get, put, scan or update."""
    traceparent: str = ""


Done = Callable[[BaseException | None], object]
Hook = Callable[[Call], Done | None]

EventKind = Literal["row", "put", "delete", "expire", "delete_range", "reset", "mark", "progress", "stalled"]


class Event(NamedTuple):
    """One event of a watch or feed.

    row, put: the initial value of key, or a new one.
    delete, expire: key was deleted, or its TTL has ended.
    delete_range: the keys in [key, end) were deleted.
    reset: discard the keys in [key, end), whose current rows follow.
    mark: all initial rows have arrived, and all changes up to version, or in a feed up to point. It has a cursor.
    progress: a cursor between two marks.
    stalled: no node has served the stream for the client's timeout, because of error. The client keeps trying.
    """

    kind: EventKind
    key: bytes = b""
    value: bytes = b""
    version: int = 0
    end: bytes | None = None
    """Exclusive. None is the end of the key space."""
    expires: datetime | None = None
    cursor: str = ""
    """Resumes the stream after this event."""
    point: str = ""
    """The restore point of a feed's mark."""
    error: ShardError | None = None


@dataclass(frozen=True, slots=True)
class Span:
    """The keys in [start, end). An end of None is the end of the key space."""

    start: bytes = b""
    end: bytes | None = None

    @staticmethod
    def of_prefix(prefix: bytes) -> "Span":
        stem = prefix.rstrip(b"\xff")
        return Span(prefix, stem[:-1] + bytes([stem[-1] + 1]) if stem else None)

    @staticmethod
    def of_key(key: bytes) -> "Span":
        # A bound may be no longer than a key.
        return Span(key, key + b"\0") if len(key) < _MAX_KEY_SIZE else Span.of_prefix(key)

    @property
    def empty(self) -> bool:
        return self.end is not None and self.start >= self.end

    def __contains__(self, key: bytes) -> bool:
        return self.start <= key and (self.end is None or key < self.end)

    def __and__(self, other: "Span") -> "Span":
        ends = [end for end in (self.end, other.end) if end is not None]
        return Span(max(self.start, other.start), min(ends, default=None))

    def __str__(self) -> str:
        return f"[{self.start!r}, {'end' if self.end is None else repr(self.end)})"

    def after(self, key: bytes, reverse: bool) -> "Span":
        """Returns the keys that a scan reaches after key."""
        if reverse:
            return self & Span(b"", key)
        start = Span.of_key(key).end
        return Span(key, key) if start is None else self & Span(start)

    def key(self, data: Data) -> bytes:
        """Encodes a key, and refuses one outside the span."""
        key = to_bytes(data)
        if key < self.start or (self.end is not None and key >= self.end):
            raise InvalidError(f"the key {key[:64]!r} is outside the range {self}")
        return key

    def nonempty(self) -> "Span":
        """Refuses an empty span, because a node would take an empty end for the end of the key space."""
        if self.empty:
            raise InvalidError(f"the range {self} has no keys")
        return self

    def require(self, inner: "Span") -> "Span":
        """Returns inner, or refuses it if it reaches outside the span."""
        if not inner.empty and inner & self != inner:
            raise InvalidError(f"the range {inner} is outside the range {self}")
        return inner


class Keys:
    """The bounds of a range handle."""

    _span: Span
    _is_db = False
    _is_open = False
    """It was made without one of its bounds, perhaps by mistake."""

    @property
    def start(self) -> bytes:
        """The lowest key that the range may have."""
        return self._span.start

    @property
    def end(self) -> bytes | None:
        """The exclusive end of the range, or None for the end of the key space."""
        return self._span.end


def span_of(keys: Keys) -> Span:
    if not isinstance(keys, Keys):
        raise TypeError(f"pass a range, such as db.prefix(prefix), not {type(keys).__name__}")
    return keys._span


def to_version(version: int | Omitted) -> int | None:
    return None if version is OMITTED else to_int(version)


def to_keys(span: Span, keys: Iterable[Data]) -> list[bytes]:
    if isinstance(keys, (str, bytes)):
        raise TypeError("pass a list of keys, not one key")
    return [span.key(key) for key in keys]
