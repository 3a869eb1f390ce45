"""The client for asyncio. A client may serve any number of event loops. Errors and results are those of the module shardd.

If a task is cancelled during a write, the write may still happen.
"""

from ._asyncio.db import DB, Range, connect
from ._asyncio.lock import Lock
from ._asyncio.transaction import Batch, Transaction

__all__ = ["DB", "Batch", "Lock", "Range", "Transaction", "connect"]
