"""Makes the calls of bench/peers/features_packages.go, which describes the protocol. The arguments are the endpoints."""

import asyncio
import base64
import json
import os
import sys
from collections.abc import Callable
from typing import Any

import shardd
from jobs import Job, Queue

TEXT = base64.b64encode(os.urandom(1 << 20))


class Calls:
    """Each method is one of the protocol."""

    def __init__(self, endpoints: list[str]) -> None:
        self.endpoints = endpoints
        self.db = shardd.aio.connect(endpoints)

    async def get(self, key: str) -> int:
        return len(await self.db.get(key) or b"")

    async def multi_get(self, keys: list[str]) -> int:
        return sum(row is not None for row in await self.db.get_rows(keys))

    async def scan(self, start: str, end: str, reverse: bool) -> int:
        return len([row async for row in self.db.range(start, end).scan(reverse=reverse)])

    async def count(self, prefix: str) -> int:
        return (await self.db.prefix(prefix).count()).rows

    async def estimate(self, prefix: str) -> int:
        return await self.db.prefix(prefix).estimate()

    async def put(self, key: str, length: int) -> None:
        await self.db.put(key, TEXT[:length])

    async def put_for(self, key: str, length: int, seconds: float) -> None:
        await self.db.put(key, TEXT[:length], ttl=seconds)

    async def create(self, key: str, length: int) -> None:
        await self.db.put(key, TEXT[:length], if_version=0)

    async def delete(self, key: str) -> None:
        await self.db.delete(key)

    async def delete_prefix(self, prefix: str) -> None:
        await self.db.prefix(prefix).delete_all()

    async def batch(self, keys: list[str], length: int) -> None:
        async with self.db.batch() as batch:
            for key in keys:
                batch.put(key, TEXT[:length])

    async def add(self, key: str) -> None:
        await self.db.add(key, 1)

    async def update(self, keys: list[str], length: int) -> None:
        async def rewrite(tx: shardd.aio.Transaction) -> None:
            for key in keys:
                await tx.get(key)
                tx.put(key, TEXT[:length])

        await self.db.update(rewrite)

    async def put_and_add(self, key: str, length: int, counter: str) -> None:
        async def tally(tx: shardd.aio.Transaction) -> None:
            tx.put(key, TEXT[:length])
            tx.add(counter, 1)

        await self.db.update(tally)

    async def work(self, prefix: str) -> int:
        async def do_nothing(_tx: shardd.aio.Transaction, _job: Job) -> None:
            pass

        return int(await Queue(self.db, prefix).work(do_nothing))

    async def view(self, keys: list[str]) -> None:
        async with self.db.read() as tx:
            for key in keys:
                await tx.get(key)

    async def watch(self, prefix: str, report: Callable[[int], None]) -> None:
        async for event in self.db.prefix(prefix).watch(now=True):
            if event.kind in ("mark", "put"):
                report(int(event.kind == "put"))

    async def connect(self, key: str) -> int:
        async with shardd.aio.connect(self.endpoints) as db:
            return len(await db.get(key) or b"")


async def serve(calls: Calls, number: int, method: str, arguments: list[Any]) -> None:
    def respond(count: int, problem: str = "") -> None:
        print(json.dumps([number, count, problem]), flush=True)

    if method == "watch":
        arguments.append(respond)
    try:
        respond(await getattr(calls, method)(*arguments) or 0)
    except Exception as error:
        respond(0, repr(error))


async def main(endpoints: list[str]) -> None:
    calls, requests = Calls(endpoints), asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(requests), sys.stdin)
    running: dict[int, asyncio.Task[None]] = {}
    async for line in requests:
        number, method, *arguments = json.loads(line)
        if method != "cancel":
            running[number] = asyncio.create_task(serve(calls, number, method, arguments), name=str(number))
            running[number].add_done_callback(lambda task: running.pop(int(task.get_name())))
        elif number in running:
            running[number].cancel()


asyncio.run(main(sys.argv[1:]))
