"""Batches and transactions."""

import inspect
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from typing import TypeVar

from .._errors import ConditionFailedError, ConflictError, HistoryLostError, InvalidError, LockLostError, NotDoneError
from .._proto import BATCH, COMMIT, MAX_KEYS, TRACKED, WITH_EXPIRY, Message, Method
from .._retry import Write
from .._types import Committed, Count, Data, Keys, Row, Span, span_of, to_keys, to_row
from .._writes import Overlay, Writes
from . import runtime
from .locking import LONGEST_HOLD, TransactionReader
from .nodes import Context
from .reads import report_scan, rows_in, scan_span

T = TypeVar("T")

_CLAIM_AFTER = 2
"""The number of conflicts after which an update makes other writers wait."""


class _Atomic(Writes):
    """Steps that are committed once. A further commit has the outcome of the first, and settles that if it is unknown."""

    committed: Committed | None = None
    """The result of the commit, once it has succeeded."""
    _ended = False
    _write: Write | None = None
    _refusal: NotDoneError | None = None

    def __init__(self, context: Context, span: Span) -> None:
        super().__init__(span)
        self._context = context

    def _require_open(self) -> None:
        if self._ended:
            raise InvalidError(f"the {type(self).__name__.lower()} has ended")

    def _add(self, step: Message) -> None:
        self._require_open()
        super()._add(step)

    def _end(self) -> tuple[Method, Message]:
        """Ends the collection of steps, and returns their request."""
        raise NotImplementedError

    async def _commit(self, context: Context) -> Committed:
        if self.committed:
            return self.committed
        if self._refusal:
            raise self._refusal
        try:
            if self._write:
                self._write.maybe_done = True  # the first commit may still be in flight
            else:
                self._require_open()
                method, request = self._end()
                if not self._steps:
                    self.committed = Committed(0)
                    return self.committed
                self._write = Write(method, request, context.low_priority)
            result = committed(await context.send(self._write))
        except NotDoneError as error:
            if isinstance(error, ConditionFailedError) and error.step in self._lock_steps:
                self._refusal = LockLostError(f"the lock {self._steps[error.step].check.key!r} is no longer held")
                raise self._refusal from None
            self._refusal = error
            raise
        for stamped, key in zip(self._stamped, result.stamped_keys, strict=True):
            stamped._key = key
        self.committed = result
        return result


def committed(response: Message) -> Committed:
    return Committed(response.version, getattr(response, "number", 0), tuple(getattr(response, "stamped_keys", ())))


class Batch(_Atomic):
    """Conditions and writes on keys of any shards. As a context manager, it commits unless the block raises."""

    async def commit(self) -> Committed:
        """Applies all steps or none. A second call has the outcome of the first."""
        with self._context.report("batch") as context:
            return await self._commit(context)

    def _end(self) -> tuple[Method, Message]:
        self._ended = True
        return BATCH, BATCH.request(steps=self._steps)

    async def __aenter__(self) -> "Batch":
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None and not self._ended:
            await self.commit()
        self._ended = True


class Transaction(_Atomic):
    """Reads one consistent snapshot with its own writes on top, and buffers the writes until it commits.

    The snapshot is chosen on entering the with block, or else at the first read. As a context manager, it commits unless
    the block raises. A read that fails also fails the commit. Reads may run concurrently, but must end before the commit.
    """

    _failure: NotDoneError | None = None
    _claim = b""
    _in_update = False

    def __init__(self, context: Context, span: Span, *, writable: bool, caller_renews: bool = True, at: int = 0) -> None:
        super().__init__(context, span)
        self._writable = writable
        self._reader = TransactionReader(context, TRACKED if writable else WITH_EXPIRY, span, caller_renews, at)
        self._overlay = Overlay()

    def _require_writable(self) -> None:
        if not self._writable:
            raise InvalidError("this transaction can only read: use update or begin")

    def _add(self, step: Message) -> None:
        self._require_writable()
        super()._add(step)
        self._overlay.add(step)

    async def _begin(self, context: Context) -> None:
        self._require_open()
        if not self._reader.state.token:
            await self._reader.snapshot(context)
            self._require_open()

    def _read_failed(self, error: BaseException) -> None:
        if isinstance(error, NotDoneError):
            self._failure = self._failure or error
        elif self._writable and not isinstance(error, GeneratorExit):  # the writes that would have followed it are missing
            self._failure = self._failure or InvalidError(f"a read of the transaction has ended with {error!r}")

    async def read_version(self) -> int:
        """Returns the version of the snapshot. While this transaction is open, any process may pass it to read or begin."""
        if self._ended or not self._reader.version:
            with self._context.report("begin") as context:
                await self._begin(context)
        return self._reader.version

    async def get(self, key: Data) -> bytes | None:
        """Returns the value of a key, or None if it is absent."""
        row = (await self._get("get", [key]))[0]
        return row.value if row else None

    async def get_row(self, key: Data) -> Row | None:
        """Returns the row of a key, or None if it is absent."""
        return (await self._get("get", [key]))[0]

    async def get_rows(self, keys: Iterable[Data]) -> list[Row | None]:
        """Returns the rows of the keys in the same order, with None for each absent key."""
        return await self._get("multi-get", keys)

    async def _get(self, operation: str, keys: Iterable[Data]) -> list[Row | None]:
        wanted = to_keys(self._span, keys)
        overlay = self._overlay.of(wanted)  # writes during the read must not show in its result
        asked = [key for key in wanted if not overlay.hides(key)]
        with self._context.report(operation) as context:
            try:
                await self._begin(context)
                stored = dict(zip(asked, await self._reader.get(context, asked), strict=True))
            except BaseException as error:
                self._read_failed(error)
                raise
        return [overlay.row(key, stored.get(key)) for key in wanted]

    async def count(self, keys: Keys | None = None) -> Count:
        """Returns the number and size of the rows that scan would return. The transaction depends on them as after a scan."""
        span = self._span if keys is None else self._span.require(span_of(keys))
        overlay = self._overlay.of(key for key in self._overlay.steps if key in span)
        with self._context.report("count") as context:
            try:
                await self._begin(context)
                return await self._count(context, span, overlay)
            except BaseException as error:
                self._read_failed(error)
                raise

    async def _count(self, context: Context, span: Span, overlay: Overlay) -> Count:
        """Counts the stored rows that are not cleared, and then corrects that for each key that the transaction has written."""
        rows = size = 0
        for part in overlay.kept(span):
            count = await self._reader.count(context, part)
            rows, size = rows + count.rows, size + count.bytes
        own = list(overlay.steps)
        for first in range(0, len(own), MAX_KEYS):
            written = own[first : first + MAX_KEYS]
            asked = [key for key in written if not overlay.is_cleared(key)]
            stored = dict(zip(asked, await self._reader.get(context, asked, untracked=True), strict=True))  # the count covers them
            for key in written:
                for sign, row in (-1, stored.get(key)), (1, overlay.row(key, stored.get(key))):
                    if row:
                        rows, size = rows + sign, size + sign * (len(key) + len(row.value))
        return Count(rows, size)

    async def lock(self, *keys: Data) -> list[Row | None]:
        """Waits until no other transaction has locked the keys, locks them, and returns their present rows as get_rows does.

        Other locks and writes of the keys then wait until this transaction ends. It raises ConflictError after the timeout, or if
        an earlier read has changed, so lock before you read. No order of calls deadlocks, but a lock can be lost, which makes the
        commit conflict. One call may have 1,024 keys.
        """
        return await self._lock("lock", keys, waits=True) or []

    async def try_lock(self, *keys: Data) -> list[Row | None] | None:
        """Is lock without waiting. If any of the keys is taken, it locks none and returns None."""
        return await self._lock("try-lock", keys, waits=False)

    async def _lock(self, operation: str, keys: Iterable[Data], *, waits: bool) -> list[Row | None] | None:
        wanted = to_keys(self._span, keys)
        overlay = self._overlay.of(wanted)
        self._require_writable()
        self._require_open()
        if not wanted:
            return []
        with self._context.report(operation) as context:
            try:
                response = await self._reader.lock(context, wanted, waits=waits)
                if not response.granted:
                    return None
                stored = rows_in(response, wanted) + await self._reader.get(context, wanted[response.answered :])
            except BaseException as error:
                self._read_failed(error)
                raise
        return [overlay.row(key, row) for key, row in zip(wanted, stored, strict=True)]

    async def lock_first(self, keys: Keys | None = None) -> Row | None:
        """Locks and returns the first row of a range that no transaction has locked, not even this one, or returns None.

        It never waits for a lock, so many consumers can share a queue. The transaction depends only on that row.
        """
        span = self._span if keys is None else self._span.require(span_of(keys))
        self._require_writable()
        self._require_open()
        with self._context.report("lock-first") as context:
            try:
                while not span.empty and (found := (await self._reader.lock_first(context, span)).rows):
                    if row := self._overlay.row(found[0].key, to_row(found[0])):
                        return row
            except BaseException as error:
                self._read_failed(error)
                raise
        return None

    def scan(
        self,
        keys: Keys | None = None,
        *,
        after: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> AsyncGenerator[Row, None]:
        """Iterates over a range, which is by default that of the transaction. It does not see writes made during the loop.

        The transaction depends on each page of 1,000 rows that was fetched, so pass a limit if the loop stops early.
        """
        return report_scan(self._context, lambda context: self._scan(context, keys, after, limit, reverse, keys_only))

    async def _scan(
        self, context: Context, keys: Keys | None, after: Data | None, limit: int | None, reverse: bool, keys_only: bool
    ) -> AsyncGenerator[Row, None]:
        span = scan_span(self._span if keys is None else self._span.require(span_of(keys)), after, limit, reverse)
        overlay, count = self._overlay.of(key for key in self._overlay.steps if key in span), 0
        if limit == 0:
            return
        async for key, stored in self._merge(context, span, overlay, limit, reverse, keys_only):
            if row := overlay.row(key, stored, keys_only):
                yield row._replace(value=b"") if keys_only else row
                count += 1
                if count == limit:
                    return
                self._require_open()

    async def _merge(
        self, context: Context, span: Span, overlay: Overlay, limit: int | None, reverse: bool, keys_only: bool
    ) -> AsyncGenerator[tuple[bytes, Row | None], None]:
        """Yields each key that is stored or that the transaction has written, with its stored row."""
        own = sorted(overlay.steps, reverse=not reverse)  # the next one is last
        limit = limit and limit + len(own)  # each may hide a stored row
        keys_only = keys_only and not own  # a counter needs its stored value
        try:
            await self._begin(context)
            for part in overlay.kept(span)[:: -1 if reverse else 1]:
                async for row in self._reader.scan(context, part, limit, reverse, keys_only):
                    while own and (own[-1] >= row.key if reverse else own[-1] <= row.key):
                        if (key := own.pop()) != row.key:
                            yield key, None
                    yield row.key, row
        except BaseException as error:
            self._read_failed(error)
            raise
        for key in reversed(own):
            yield key, None

    async def commit(self) -> Committed:
        """Applies the writes, or raises ConflictError if something that was read has changed. Without steps, it sends nothing.

        A second call has the outcome of the first.
        """
        if self._in_update:
            raise InvalidError("update commits its transaction: return from the function instead")
        with self._context.report("commit") as context:
            if self._writable:
                await runtime.let_others_run()  # a task that nobody awaits may be about to read
            return await self._commit(context)

    async def _commit(self, context: Context) -> Committed:
        if not (locks := self._reader.locks) or self._ended:
            return await super()._commit(context)
        self._claim = await locks.take_for_commit()
        try:
            return await super()._commit(context)
        finally:
            commit_has_released = self._write and (self.committed or isinstance(self._refusal, ConflictError))
            if not commit_has_released:
                await locks.unlock(self._claim)

    async def _close(self) -> None:
        """Is rollback that waits for the release of the locks."""
        try:
            if locks := self._reader.locks:
                await locks.unlock(locks.take())
        finally:
            self.rollback()

    def _end(self) -> tuple[Method, Message]:
        self.rollback()
        if self._failure:
            raise self._failure
        if self._writable and self._reader.in_flight:
            raise InvalidError("the transaction has ended during a read, so later writes would be missing: await each read")
        return COMMIT, COMMIT.request(steps=self._steps, read_tokens=self._reader.read_tokens, claim=self._claim)

    def rollback(self) -> None:
        """Ends the transaction, discards its writes and releases its locks. After commit, it does nothing."""
        self._ended = True
        self._reader.end()

    async def __aenter__(self) -> "Transaction":
        await self.read_version()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None and not self._ended:
                await self.commit()
        finally:
            await self._close()


async def update(context: Context, span: Span, function: Callable[[Transaction], Awaitable[T]]) -> T:
    deadline, conflicts, caller_renews = time.monotonic() + context.timeout, 0, True
    lost: dict[str, object] = {}
    earlier, took, keys_change = b"", 0.0, False
    while True:
        tx = Transaction(context, span, writable=True, caller_renews=caller_renews)
        tx._in_update, reader, claims = True, tx._reader, conflicts >= _CLAIM_AFTER
        began = time.monotonic()
        try:
            if conflicts:
                locks = reader.inherit(earlier)
                locks.hold, locks.until = min(LONGEST_HOLD, 1 + 2 * took), deadline
            if claims:
                await reader.claim(context, lost, each_read=keys_change)
            try:
                result = await function(tx)
            finally:
                took = time.monotonic() - began - (reader.locks.waited if reader.locks else 0)
            if inspect.iscoroutine(result):
                result.close()
                raise TypeError("the function has returned a coroutine, which would run after the commit")
            await runtime.let_others_run()  # a task that nobody awaits may be about to read
            await tx._commit(context)
            return result
        except Exception:
            # If a read has failed so, whatever the function has made of that does not count.
            cause = tx._refusal if tx._write else tx._failure
            if not isinstance(cause, (ConflictError, HistoryLostError)) or time.monotonic() >= deadline:
                raise
        finally:
            await tx._close()
        earlier = reader.locks.earlier if reader.locks else b""
        if isinstance(cause, HistoryLostError):
            caller_renews = False  # the function may have kept the renewals from running
        else:
            conflicts, lost, keys_change = conflicts + 1, _keys_of(tx), keys_change or claims or reader.explicit


def _keys_of(tx: Transaction) -> dict[str, object]:
    """Returns what the next run should lock before it begins."""
    if tx._reader.explicit:  # it may have skipped to a key that the next run will not want
        return {}
    writes = [step for step in tx._steps if not step.HasField("check")]  # a claim on a lock would hold up its renewal
    return {"read_tokens": tx._reader.read_tokens, "steps": writes}
