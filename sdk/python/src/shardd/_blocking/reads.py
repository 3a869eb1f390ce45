# Code generated from _asyncio/reads.py by blocking.py. DO NOT EDIT.
"""Reads that may take several responses."""

import time
from collections.abc import Callable, Generator
from contextlib import closing

from .._errors import InvalidError
from .._proto import BEGIN, COUNT, MAX_KEYS, MULTI_GET, SCAN, WITH_EXPIRY, Message, Method, ReadOptions
from .._types import Count, Data, Duration, Row, Span, to_bytes, to_int, to_row, to_staleness
from .nodes import Context
from .states import State

_PAGE_ROWS = 1000


def read_options(at_follower: bool, stale: Duration | None, latest: bool = False) -> Message:
    if not at_follower and stale is None and not latest:
        return WITH_EXPIRY
    return ReadOptions(with_expiry=True, at_follower=at_follower, max_staleness_ms=to_staleness(stale), latest=latest)


def rows_in(response: Message, keys: list[bytes]) -> list[Row | None]:
    """Returns the rows of the keys that a paged response covers."""
    found = {row.key: row for row in map(to_row, response.rows)}
    return [found.get(key) for key in keys[: response.answered]]


class Reader:
    """Reads one consistent snapshot, unless its options are stale or latest. Without begin, the first response chooses it."""

    def __init__(self, context: Context, options: Message) -> None:
        self._options = options
        self.state = State(context)
        self.version = 0
        self.read_tokens: list[bytes] = []
        self.in_flight: set[object] = set()
        """The requests that have not returned."""

    def begin(self, context: Context, span: Span, *, caller_renews: bool = True, version: int = 0) -> None:
        request = BEGIN.request(start=span.nonempty().start, end=span.end, caller_renews=caller_renews, version=version)
        if self.read_tokens:
            request.read_tokens.extend(list(self.read_tokens))
        response = self._call(context, BEGIN, request)
        self.state.keep(response.state_token, registered=not caller_renews)
        if self.state.token == response.state_token:
            self.version = response.version

    def _call(self, context: Context, method: Method, request: Message) -> Message:
        self.in_flight.add(attempt := object())
        try:
            if self.state.due <= time.monotonic():
                self.state.renew()
            return context.read(method, request)
        finally:
            self.in_flight.remove(attempt)

    def _read(self, context: Context, method: Method, request: Message, further: bool) -> Message:
        options = request.read
        if further and not (self.state.token or options.latest or options.max_staleness_ms):
            raise InvalidError(
                "the nodes keep no state for the next page, so it would be of a later one: finalize the upgrade, or pass latest"
            )
        request.read.state_token = self.state.token
        response = self._call(context, method, request)
        if response.state_token and not self.state.token:
            self.state.keep(response.state_token)
        return response

    def get(self, context: Context, keys: list[bytes], *, untracked: bool = False) -> list[Row | None]:
        rows: list[Row | None] = []
        options = WITH_EXPIRY if untracked else self._options
        while asked := keys[len(rows) : len(rows) + MAX_KEYS]:
            response = self._read(context, MULTI_GET, MULTI_GET.request(keys=asked, read=options, paged=True), bool(rows))
            rows += rows_in(response, asked)
        return rows

    def count(self, context: Context, span: Span) -> Count:
        rows, size, further = 0, 0, False
        while not span.empty:
            page = self._read(context, COUNT, COUNT.request(start=span.start, end=span.end, read=self._options), further)
            rows, size, further = rows + page.rows, size + page.bytes, True
            if not page.next:
                break
            span = Span(page.next, span.end)
        return Count(rows, size)

    def scan(self, context: Context, span: Span, limit: int | None, reverse: bool, keys_only: bool) -> Generator[Row, None, None]:
        state, further = self.state, False
        while not span.empty and limit != 0:
            request = SCAN.request(start=span.start, end=span.end, reverse=reverse, keys_only=keys_only, read=self._options)
            request.limit = min(limit or _PAGE_ROWS, _PAGE_ROWS)
            page = self._read(context, SCAN, request, further)
            if limit:
                limit -= len(page.rows)
            further = bool(page.next) and limit != 0
            if further and self.version and not state.registered:  # the work on one row may take longer than a new state lasts
                state.renew()
            for row in page.rows:
                if state.due <= time.monotonic():
                    state.renew()
                yield to_row(row)
            if not further:
                return
            span = Span(span.start, page.next) if reverse else Span(page.next, span.end)


def report_scan(context: Context, scan: Callable[[Context], Generator[Row, None]]) -> Generator[Row, None, None]:
    """Reports a scan to the hook, from its first row to the end of the loop."""

    def reported() -> Generator[Row, None, None]:
        with context.report("scan") as inner, closing(scan(inner)) as rows:
            yield from rows

    return reported() if context.nodes.hook else scan(context)


def scan_span(span: Span, after: Data | None, limit: int | None, reverse: bool) -> Span:
    """Checks the options of a scan, and returns the keys that it reads."""
    if limit is not None and to_int(limit) < 0:
        raise InvalidError(f"the limit is {limit}, but must not be negative")
    return span if after is None else span.after(to_bytes(after), reverse)
