"""The job queue of docs/howto/queue.md. It shares its rows with the queues in Go and Node.js."""

import json
from collections.abc import Awaitable, Callable
from typing import TypedDict

from shardd.aio import DB, Transaction

MAX_ATTEMPTS = 3


class Job(TypedDict):
    id: str
    body: str
    failures: int


class Queue:
    """Gives each job to one consumer at a time, oldest first."""

    def __init__(self, db: DB, prefix: str) -> None:
        self._db, self._prefix = db, prefix

    def _index(self, job_id: str) -> str:
        return f"{self._prefix}id/{job_id}"

    def _add(self, tx: Transaction, job: Job) -> None:
        tx.put_stamped(f"{self._prefix}ready/", json.dumps(job))
        tx.index_stamped(self._index(job["id"]))

    async def enqueue(self, job_id: str, body: str) -> None:
        """Adds a job, unless the queue has one with its id."""

        async def run(tx: Transaction) -> None:
            if await tx.get(self._index(job_id)) is None:
                self._add(tx, Job(id=job_id, body=body, failures=0))

        await self._db.update(run)

    async def work(self, handle: Callable[[Transaction, Job], Awaitable[object]]) -> bool:
        """Runs the oldest job that no other consumer has, and reports whether there was one.

        If handle raises, the job is retried, but its writes to tx still commit. So write only after the work has succeeded.
        """

        async def run(tx: Transaction) -> bool:
            row = await tx.lock_first(self._db.prefix(f"{self._prefix}ready/"))
            if row is None:
                return False
            job: Job = json.loads(row.value)
            tx.delete(row.key)
            tx.delete(self._index(job["id"]))
            try:
                await handle(tx, job)
            except Exception:
                job["failures"] += 1
                if job["failures"] < MAX_ATTEMPTS:
                    self._add(tx, job)
                else:
                    tx.put(f"{self._prefix}failed/{job['id']}", row.value)
            return True

        return await self._db.update(run)

    async def cancel(self, job_id: str) -> bool:
        """Removes a job, and reports whether the queue had it. It waits for a consumer that is working on it."""

        async def run(tx: Transaction) -> bool:
            key = await tx.get(self._index(job_id))
            if key is None:
                return False
            await tx.lock(key)
            tx.delete(key)
            tx.delete(self._index(job_id))
            return True

        return await self._db.update(run)
