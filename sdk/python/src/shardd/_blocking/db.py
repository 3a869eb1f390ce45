# Code generated from _asyncio/db.py by blocking.py. DO NOT EDIT.
"""The client and its range handles."""

import math
import os
from collections.abc import Callable, Generator, Iterable, Sequence
from datetime import datetime, timedelta
from typing import TypeVar

from .._directory import Directory, split_address
from .._errors import InvalidError, OutcomeUnknownError
from .._proto import CHANGES, DELETE, ESTIMATE, GET, MAX_KEYS, PUT, WATCH
from .._retry import AbsentError
from .._security import Security
from .._types import (
    OMITTED,
    Committed,
    Count,
    Data,
    Duration,
    Event,
    Hook,
    Keys,
    Omitted,
    Row,
    Span,
    to_bytes,
    to_int,
    to_keys,
    to_seconds,
    to_time,
    to_version,
)
from .lock import Lock
from .nodes import Context, Nodes
from .reads import Reader, read_options, report_scan, scan_span
from .streams import Follower
from .transaction import Batch, Transaction, committed, update

T = TypeVar("T")

_MAX_PARTS = 256


class Range(Keys):
    """A handle on the keys in [start, end). Its methods take full keys, and refuse those outside. Creating one does no I/O.

    Each method that takes a timeout retries for that long, by default for the timeout of connect.
    """

    def __init__(self, context: Context, span: Span) -> None:
        self._context, self._span = context, span

    def __repr__(self) -> str:
        return f"<shardd.{type(self).__name__} {self._span}>"

    def _narrow(self, span: Span) -> "Range":
        return Range(self._context, self._span.require(span))

    def prefix(self, prefix: Data) -> "Range":
        """Returns the keys that start with the prefix, which must be within this range."""
        return self._narrow(Span.of_prefix(to_bytes(prefix)))

    def range(self, start: Data | None, end: Data | None) -> "Range":
        """Returns the keys in [start, end), which must be within this range. None keeps the bound of this range."""
        keys = self._narrow(Span(self.start if start is None else to_bytes(start), self.end if end is None else to_bytes(end)))
        keys._is_open = not start or end is None
        return keys

    def key(self, key: Data) -> "Range":
        """Returns the range of one key, for example to watch it."""
        return self._narrow(Span.of_key(self._span.key(key)))

    def low_priority(self) -> "Range":
        """Returns the same keys, with calls that yield to other work. Use it for imports and other bulk jobs."""
        keys = Range(Context(self._context.nodes, self._context.timeout, low_priority=True), self._span)
        keys._is_db, keys._is_open = self._is_db, self._is_open
        return keys

    def get(
        self, key: Data, *, at_follower: bool = False, stale: Duration | None = None, timeout: Duration | None = None
    ) -> bytes | None:
        """Returns the value of a key, or None if it is absent.

        at_follower reads the replica that is nearest to the client's node, with the same guarantee. With stale, any replica
        may respond at once, and the result may lack the writes of that much time.
        """
        options = read_options(at_follower, stale) if at_follower or stale is not None else None
        with self._context.report("get", timeout) as context:
            try:
                value: bytes = (context.read(GET, GET.request(key=self._span.key(key), read=options))).value
            except AbsentError:
                return None
        return value

    def get_row(
        self, key: Data, *, at_follower: bool = False, stale: Duration | None = None, timeout: Duration | None = None
    ) -> Row | None:
        """Like get, but also returns the version and the expiry."""
        wanted = self._span.key(key)
        with self._context.report("get", timeout) as context:
            try:
                found = context.read(GET, GET.request(key=wanted, read=read_options(at_follower, stale)))
            except AbsentError:
                return None
        return Row(wanted, found.value, found.version, to_time(found.expires_unix_ms))

    def get_rows(
        self, keys: Iterable[Data], *, at_follower: bool = False, stale: Duration | None = None, timeout: Duration | None = None
    ) -> list[Row | None]:
        """Returns the rows of the keys in the same order, with None for each absent key.

        They are of one consistent snapshot, unless stale is set. The options are those of get.
        """
        wanted, reader = to_keys(self._span, keys), Reader(self._context, read_options(at_follower, stale))
        with self._context.report("multi-get", timeout) as context:
            try:
                if len(wanted) > MAX_KEYS and stale is None:
                    reader.begin(context, self._span)
                return reader.get(context, wanted)
            finally:
                reader.state.end()

    def scan(
        self,
        *,
        after: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        latest: bool = False,
        at_follower: bool = False,
        stale: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Generator[Row, None, None]:
        """Iterates over the rows of one consistent snapshot, in key order. The timeout applies to each page.

        after skips the keys up to and including that one, in the direction of the scan. With latest, each row is as the
        scan finds it, and the nodes keep no snapshot, which suits a scan of hours. at_follower and stale work as in get, and
        a stale scan has no snapshot either.
        """
        span, reader = scan_span(self._span, after, limit, reverse), Reader(self._context, read_options(at_follower, stale, latest))
        return report_scan(self._context.within(timeout), lambda context: reader.scan(context, span, limit, reverse, keys_only))

    def count(
        self, *, latest: bool = False, at_follower: bool = False, stale: Duration | None = None, timeout: Duration | None = None
    ) -> Count:
        """Returns the number and size of the rows that scan would return. The nodes read all of them, but send only sums."""
        reader = Reader(self._context, read_options(at_follower, stale, latest))
        with self._context.report("count", timeout) as context:
            try:
                return reader.count(context, self._span)
            finally:
                reader.state.end()

    def estimate(self, *, timeout: Duration | None = None) -> int:
        """Returns the approximate bytes of the keys and values. Its cost follows the number of shards, and not that of rows."""
        return (self._estimate("estimate", 1, timeout))[0]

    def divide(self, parts: int, *, timeout: Duration | None = None) -> "list[Range]":
        """Returns so many consecutive ranges that cover this one, and have about the same size. There are fewer if it has few rows.

        To read them in one state, pass at to read.
        """
        if not 1 <= to_int(parts) <= _MAX_PARTS:
            raise InvalidError(f"the number of parts is {parts}, but must be 1 to {_MAX_PARTS}")
        _, keys = self._estimate("divide", parts, timeout)
        ranges = [self._narrow(Span(start, end)) for start, end in zip([self.start, *keys], [*keys, self.end], strict=True)]
        ranges[0]._is_open = ranges[-1]._is_open = self._is_open
        return ranges

    def _estimate(self, operation: str, parts: int, timeout: Duration | None) -> tuple[int, list[bytes]]:
        with self._context.report(operation, timeout) as context:
            if self._span.empty:
                return 0, []
            response = context.read(ESTIMATE, ESTIMATE.request(start=self.start, end=self.end, parts=parts))
        return response.bytes, list(response.keys)

    def put(
        self,
        key: Data,
        value: Data,
        *,
        if_version: int | Omitted = OMITTED,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """Stores a value, and returns its version.

        With if_version, it raises ConditionFailedError unless the key has that version, where 0 means absent. The row
        expires after ttl. Without one, it keeps its expiry with keep_ttl or if_version, and otherwise never expires.
        """
        if ttl is None and not keep_ttl:
            request = PUT.request(key=self._span.key(key), value=to_bytes(value), if_version=to_version(if_version))
            with self._context.report("put", timeout) as context:
                version: int = (context.write(PUT, request)).version
            return version

        def add(batch: Batch) -> None:
            if if_version is not OMITTED:
                batch.if_version(key, if_version)
            batch.put(key, value, ttl=ttl, keep_ttl=keep_ttl)

        return (self._step("put", timeout, add)).version

    def delete(self, key: Data, *, if_version: int | Omitted = OMITTED, timeout: Duration | None = None) -> int:
        """Removes a key, which need not exist, and returns the version of the deletion. if_version works as in put."""
        request = DELETE.request(key=self._span.key(key), if_version=to_version(if_version))
        with self._context.report("delete", timeout) as context:
            version: int = (context.write(DELETE, request)).version
        return version

    def put_stamped(self, prefix: Data, value: Data, *, ttl: Duration | None = None, timeout: Duration | None = None) -> bytes:
        """Stores a value under the prefix and a unique stamp that grows with the order of commits, and returns that key."""
        return (self._step("put-stamped", timeout, lambda batch: batch.put_stamped(prefix, value, ttl=ttl))).stamped_keys[0]

    def _step(self, operation: str, timeout: Duration | None, add: Callable[[Batch], object]) -> Committed:
        batch = self.batch()
        add(batch)
        with self._context.report(operation, timeout) as context:
            return batch._commit(context)

    def delete_all(self, *, unbounded: bool = False, timeout: Duration | None = None) -> int:
        """Atomically removes all keys of the range, in up to 1,024 shards, and returns the version.

        An empty prefix, or a bound of None, often comes from a value that is missing. So such a range needs unbounded=True.
        """
        return (self._step("delete-all", timeout, lambda batch: batch.delete_all(self, unbounded=unbounded))).version

    def add(self, key: Data, number: int, *, ttl: Duration | None = None, timeout: Duration | None = None) -> int:
        """Adds to a 64-bit counter in decimal text, and returns the sum. ttl applies only if this creates the row."""
        return (self._step("add", timeout, lambda batch: batch.add(key, number, ttl=ttl))).number

    def max(self, key: Data, number: int, *, ttl: Duration | None = None, timeout: Duration | None = None) -> int:
        """Like add, but stores and returns the higher of the two numbers."""
        return (self._step("max", timeout, lambda batch: batch.max(key, number, ttl=ttl))).number

    def min(self, key: Data, number: int, *, ttl: Duration | None = None, timeout: Duration | None = None) -> int:
        """Like add, but stores and returns the lower of the two numbers."""
        return (self._step("min", timeout, lambda batch: batch.min(key, number, ttl=ttl))).number

    def append(self, key: Data, suffix: Data, *, ttl: Duration | None = None, timeout: Duration | None = None) -> int:
        """Adds bytes to the end of a value, and returns the version. ttl applies only if this creates the row."""
        return (self._step("append", timeout, lambda batch: batch.append(key, suffix, ttl=ttl))).version

    def touch(self, key: Data, ttl: Duration, *, timeout: Duration | None = None) -> int:
        """Makes a row expire after ttl, and returns its new version. It raises ConditionFailedError if the row is absent."""
        return (self._step("touch", timeout, lambda batch: batch.touch(key, ttl))).version

    def batch(self, *, timeout: Duration | None = None) -> Batch:
        """Returns an empty batch."""
        return Batch(self._context.within(timeout), self._span)

    def update(self, function: Callable[[Transaction], T], *, timeout: Duration | None = None) -> T:
        """Runs a function in a transaction, commits it, and returns the function's result. If that raises, nothing is written.

        After a conflict the function runs again, so it must have no other side effects. After two conflicts, other writers
        wait for it. The timeout applies to each request, and a conflict after the timeout raises ConflictError.
        """
        with self._context.report("update", timeout) as context:
            return update(context, self._span, function)

    def begin(self, *, at: int | Omitted = OMITTED, timeout: Duration | None = None) -> Transaction:
        """Returns a transaction that is not retried. The timeout applies to each request, and at works as in read."""
        return self._transaction(at, timeout, writable=True)

    def read(self, *, at: int | Omitted = OMITTED, timeout: Duration | None = None) -> Transaction:
        """Returns a transaction that only reads. It may read any amount, never conflicts, and makes no writer wait.

        With at, it has the same snapshot as the open transaction whose read_version that is, which may be in another process.
        """
        return self._transaction(at, timeout, writable=False)

    def _transaction(self, at: int | Omitted, timeout: Duration | None, *, writable: bool) -> Transaction:
        version = to_version(at)
        if version is not None and version <= 0:
            raise InvalidError(f"at is {version}, but must be the read_version of a transaction")
        registered = version is not None or self._context.nodes.registrations.take()
        return Transaction(
            self._context.within(timeout), self._span, writable=writable, caller_renews=not registered, at=version or 0
        )

    def watch(
        self, *, now: bool = False, version: int | None = None, cursor: str | None = None, reset_if_lost: bool = False
    ) -> Generator[Event, None, None]:
        """Iterates over the current rows and then each change, once and in order for each key, across failures of nodes.

        now skips the current rows. It begins at this call, and delivers every later write of this client, and every write that
        begins after the first mark. version also delivers earlier changes above that version. cursor resumes an earlier watch
        of the same range. If the nodes no longer have the next changes, it raises HistoryLostError, or with reset_if_lost
        delivers a reset and the current rows.
        """
        if bool(now) + (version is not None) + (cursor is not None) > 1:
            raise InvalidError("pass only one of now, version and cursor")
        start = {"now": now or None, "version": version, "cursor": cursor}
        request = WATCH.request(**self._bounds(), **start, reset_if_lost=reset_if_lost)
        return Follower(self._context, WATCH, request).events(at_once=bool(now) or version is not None)

    def changes(self, *, since: datetime | None = None, cursor: str | None = None) -> Generator[Event, None, None]:
        """Iterates over a feed from the continuous backup, which can resume after days.

        It starts with all rows, at the last restore point up to since, or after a cursor of the same range.
        """
        if since is not None and cursor is not None:
            raise InvalidError("pass either since or cursor")
        unix_ms = None if since is None else int(since.timestamp() * 1000)
        return Follower(self._context, CHANGES, CHANGES.request(**self._bounds(), time_unix_ms=unix_ms, cursor=cursor)).events()

    def _bounds(self) -> dict[str, bytes | None]:
        return {"start": self._span.nonempty().start, "end": self._span.end}

    def lock(self, key: Data, *, ttl: Duration = 10, holder: str = "", wait: Duration = math.inf) -> Lock:
        """Returns a lock that is not yet acquired. wait bounds the time to wait for another holder, and may be 0.

        If this process dies, the lock becomes free after ttl. A ttl of 10 s or more survives the failure of a node.
        """
        seconds = wait.total_seconds() if isinstance(wait, timedelta) else wait
        return Lock(self._context, self._span.key(key), to_seconds(ttl), holder, seconds)


class DB(Range):
    """A client, and the range of all keys. Share one in a process. As a context manager, it closes itself."""

    _is_db = True

    def retry(self, error: OutcomeUnknownError, *, timeout: Duration | None = None) -> Committed:
        """Sends a write with an unknown outcome again, and returns its result or raises its error. It has at most one effect.

        That is possible for eight minutes after the first attempt. Later, the outcome stays unknown.
        """
        if getattr(error, "_write", None) is None:
            raise TypeError(f"pass the OutcomeUnknownError of a write, not {error!r}")
        with self._context.report("retry", timeout) as context:
            return committed(context.send(error._write))

    def close(self) -> None:
        """Interrupts all calls, and closes the connections. Locks that are still held expire."""
        self._context.nodes.close()

    def __enter__(self) -> "DB":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def connect(
    endpoints: str | Sequence[str] = "127.0.0.1:7400",
    *,
    timeout: Duration = 10,
    ca_file: str | os.PathLike[str] | None = None,
    cert_file: str | os.PathLike[str] | None = None,
    key_file: str | os.PathLike[str] | None = None,
    server_name: str | None = None,
    token: str | Callable[[], str] | None = None,
    discover: bool = True,
    on_call: Hook | None = None,
) -> DB:
    """Returns a client, which connects with its first call.

    Args:
        endpoints: the HOST:PORT of some nodes, as a list or separated by commas. A name may have several addresses.
        timeout: how long a call is retried.
        ca_file: the PEM file of the cluster's CA, which turns TLS on.
        cert_file: the PEM file of a client certificate.
        key_file: the PEM file of its private key.
        server_name: the name to expect in the certificates of all nodes. By default it is the host of each endpoint.
        token: a token, or a function that returns the current one for each request.
        discover: whether to use the other nodes of the cluster too, where they can be reached, and to spread over them.
        on_call: a function that gets a Call before each call. It may return a function, which gets the error, or None, at the end.

    The files are read again for each new connection, so they may be renewed.
    """
    addresses = [address.strip() for address in (endpoints.split(",") if isinstance(endpoints, str) else endpoints)]
    if not addresses or not all(map(split_address, addresses)):
        raise InvalidError(f"the endpoints are {endpoints!r}, but each must be HOST:PORT")
    security = Security(ca_file, cert_file, key_file, server_name, token)
    return DB(Context(Nodes(Directory(addresses, discover), security, on_call), to_seconds(timeout)), Span())
