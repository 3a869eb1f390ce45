"""The client for Shardd, a sharded and transactional key-value store.

    with shardd.connect("127.0.0.1:7400") as db:
        db.put("greeting", "hello")
        print(db.get("greeting"))

This form blocks. Threads, greenlets and forked processes may share a client.
The module shardd.aio has the same API for asyncio.
"""

from . import aio
from ._blocking.db import DB, Range, connect
from ._blocking.lock import Lock
from ._blocking.transaction import Batch, Transaction
from ._errors import (
    ArchiveDamagedError,
    ClosedError,
    ConditionFailedError,
    ConflictError,
    DeniedError,
    HistoryLostError,
    InvalidError,
    LockHeldError,
    LockLostError,
    NotDoneError,
    OutcomeUnknownError,
    OverloadedError,
    ShardError,
    UnavailableError,
)
from ._types import UNCOMMITTED, Call, Committed, Count, Data, Duration, Event, Row, Stamped

__all__ = [
    "DB",
    "UNCOMMITTED",
    "ArchiveDamagedError",
    "Batch",
    "Call",
    "ClosedError",
    "Committed",
    "ConditionFailedError",
    "ConflictError",
    "Count",
    "Data",
    "DeniedError",
    "Duration",
    "Event",
    "HistoryLostError",
    "InvalidError",
    "Lock",
    "LockHeldError",
    "LockLostError",
    "NotDoneError",
    "OutcomeUnknownError",
    "OverloadedError",
    "Range",
    "Row",
    "ShardError",
    "Stamped",
    "Transaction",
    "UnavailableError",
    "aio",
    "connect",
]
