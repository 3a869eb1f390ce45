"""Runs the turns of run.py in Python: for each line of JSON with a turn, it prints one with the result."""

import asyncio
import itertools
import json
import sys
import time
import uuid

import grpc
import shardd
from shardd._proto import GET, PUT

VALUE = b"v" * 100


def calls_of(db, channel):
    """The bare calls do what the stubs of protoc do."""
    get, put = (channel.unary_unary(m.path, m.request.SerializeToString, m.response.FromString) for m in (GET, PUT))
    return {
        "package": {"get": db.get, "put": lambda key: db.put(key, VALUE)},
        "bare": {"get": lambda key: get(GET.request(key=key)), "put": lambda key: put(PUT.request(key=key, value=VALUE))},
        "bare with id": {"put": lambda key: put(PUT.request(key=key, value=VALUE, request_id=str(uuid.uuid4())))},
    }


async def work(call, keys, until, blocking):
    while time.monotonic() < until:
        result = call(next(keys))
        assert result if blocking else await result, "a key is missing"


async def main(address):
    forms = {
        "blocking": calls_of(shardd.connect(address, discover=False), grpc.insecure_channel(address)),
        "asyncio": calls_of(shardd.aio.connect(address, discover=False), grpc.aio.insecure_channel(address)),
    }
    for turn in map(json.loads, sys.stdin):
        call, count = forms[turn["form"]][turn["client"]][turn["operation"]], itertools.count()
        keys = (b"key/%d" % (i % turn["keys"]) for i in count)
        began, cpu = time.monotonic(), time.process_time()
        await asyncio.gather(
            *(work(call, keys, began + turn["seconds"], turn["form"] == "blocking") for _ in range(turn["concurrency"]))
        )
        done = next(count)
        print(json.dumps({"rate": done / (time.monotonic() - began), "cpu": 1e6 * (time.process_time() - cpu) / done}), flush=True)


asyncio.run(main(sys.argv[1]))
