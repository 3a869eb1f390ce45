"""Makes each form of the client look like blocking Python, so that one test runs against all of them.

The proxies only translate names, units and values. Where the APIs differ on purpose, a form has a method for it.
"""

import asyncio
import inspect
import itertools
import json
import re
import subprocess
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import datetime, timezone
from pathlib import Path

import shardd
from cluster import PATIENCE


class Recorder:
    """Notes the calls that have ended, and gives each a trace context. driver.mjs has its twin."""

    def __init__(self, traceparent):
        self._traceparent, self.ended = traceparent, []

    def hook(self):
        return self

    def __call__(self, call):
        call.traceparent = self._traceparent
        return lambda error: self.ended.append(f"{call.operation} {type(error).__name__}" if error else call.operation)


class Blocking:
    recorder = Recorder

    def connect(self, *arguments, **options):
        return shardd.connect(*arguments, **options)

    def begin(self, keys, **options):
        return keys.begin(**options).__enter__()

    def read(self, keys, function, **options):
        with keys.read(**options) as tx:
            return function(tx)

    def lock(self, keys, key, **options):
        lock = keys.lock(key, **options)
        lock.acquire()
        return lock

    def stop(self):
        pass


class Asyncio(Blocking):
    """Runs the client on an event loop in another thread."""

    def __init__(self):
        self._loop = asyncio.new_event_loop()
        self._loop.set_default_executor(ThreadPoolExecutor(64))
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def connect(self, *arguments, **options):
        return self.call(shardd.aio.connect, arguments, options)

    def call(self, function, arguments=(), options=None):
        async def run():
            result = function(*map(self._unwrap, arguments), **options or {})
            return await result if inspect.isawaitable(result) else result

        return self._wrap(asyncio.run_coroutine_threadsafe(run(), self._loop).result(2 * PATIENCE))

    def _wrap(self, value):
        handles = (shardd.aio.Range, shardd.aio.Batch, shardd.aio.Transaction, shardd.aio.Lock)
        if type(value) is list:
            return [self._wrap(item) for item in value]
        return AsyncioObject(self, value) if isinstance(value, handles) or inspect.isasyncgen(value) else value

    def _unwrap(self, value):
        if inspect.isfunction(value):
            return lambda tx: asyncio.to_thread(value, self._wrap(tx))
        return value.target if isinstance(value, AsyncioObject) else value

    def stop(self):
        self._loop.call_soon_threadsafe(self._loop.stop)


class AsyncioObject:
    def __init__(self, form, target):
        self.form, self.target = form, target

    def __getattr__(self, name):
        member = getattr(self.target, "aclose" if name == "close" and inspect.isasyncgen(self.target) else name)
        return (lambda *arguments, **options: self.form.call(member, arguments, options)) if callable(member) else member

    def __iter__(self):
        return self

    def __next__(self):
        if (item := self.form.call(anext, (self.target, None))) is None:
            raise StopIteration
        return item

    def __enter__(self):
        return self.form.call(self.target.__aenter__)

    def __exit__(self, *error):
        self.form.call(self.target.__aexit__, error)


def camel(name):
    return re.sub(r"_(.)", lambda match: match[1].upper(), name)


def snake(name):
    return re.sub(r"[A-Z]", lambda match: "_" + match[0].lower(), name)


class Node:
    """Runs the client in driver.mjs, which describes the protocol."""

    def __init__(self, project):
        driver = project / "driver.mjs"
        driver.write_text(Path(__file__).with_name("driver.mjs").read_text())
        self._process = subprocess.Popen(["node", driver], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._ids, self._pending, self._objects = itertools.count(), {}, {}
        self._sending = threading.Lock()
        threading.Thread(target=self._receive, daemon=True).start()

    def connect(self, *arguments, **options):
        return self.call(0, "connect", arguments, options)

    def recorder(self, traceparent):
        return self.call(0, "recorder", [traceparent])

    def begin(self, keys, **options):
        return keys.begin(**options)

    def read(self, keys, function, **options):
        return keys.read(function, **options)

    def lock(self, keys, key, **options):
        return keys.lock(key, **options)

    def stop(self):
        self._process.stdin.close()
        assert self._process.wait(PATIENCE) == 0, "a closed client must let the process exit"

    def call(self, handle, name, arguments=(), options=None):
        arguments = [self._encode(argument) for argument in arguments]
        if name == "touch":
            arguments[1] = 1000 * float(arguments[1]["bigint"] if isinstance(arguments[1], dict) else arguments[1])
        if name == "divide":
            arguments[0] = int(arguments[0]["bigint"])
        if options:
            arguments.append({"object": dict(self._option(*option) for option in options.items())})
        call = next(self._ids)
        result = self._pending[call] = Future()
        self._send({"id": call, "handle": handle, "name": camel(name), "arguments": arguments})
        response = result.result(2 * PATIENCE)
        if "thrown" in response:
            raise self._decode(response["thrown"])
        return self._decode(response["result"])

    def _option(self, name, value):
        if name in ("ttl", "timeout", "wait", "stale"):
            return name + "Ms", 1000 * value
        return camel(name), value if name == "limit" else self._encode(value)

    def _send(self, message):
        with self._sending:
            print(json.dumps(message), file=self._process.stdin, flush=True)

    def _receive(self):
        for line in self._process.stdout:
            message = json.loads(line)
            if "function" in message:
                threading.Thread(target=self._call_back, args=(message,), daemon=True).start()
            else:
                self._pending.pop(message["id"]).set_result(message)

    def _call_back(self, message):
        try:
            outcome = {"result": self._encode(self._objects[message["function"]](*self._decode(message["arguments"])))}
        except BaseException as error:
            outcome = {"thrown": self._encode(error)}
        self._send({"id": message["id"], **outcome})

    def _encode(self, value):
        if value is None or isinstance(value, (bool, float, str)):
            return value
        if isinstance(value, list):
            return [self._encode(item) for item in value]
        if isinstance(value, int):
            return {"bigint": str(value)}
        if isinstance(value, bytes):
            return {"bytes": value.hex()}
        if isinstance(value, datetime):
            return {"date": value.timestamp() * 1000}
        if hasattr(value, "handle"):
            return {"handle": value.handle}
        self._objects[name := next(self._ids)] = value
        return {"function" if callable(value) else "opaque": name}

    def _decode(self, value):
        match value:
            case list():
                return [self._decode(item) for item in value]
            case {"bigint": text}:
                return int(text)
            case {"bytes": text}:
                return bytes.fromhex(text)
            case {"date": ms}:
                return datetime.fromtimestamp(ms / 1000, timezone.utc)
            case {"opaque": name}:
                return self._objects[name]
            case {"error": name, "message": message, "fields": fields, "handle": handle}:
                kind = {"TypeError": TypeError, "RangeError": ValueError}.get(name) or getattr(shardd, name, AssertionError)
                error = kind(message)
                vars(error).update({name: self._decode(field) for name, field in fields.items()}, handle=handle)
                return error
            case {"handle": handle, "methods": methods}:
                return NodeObject(self, handle, methods)
            case {"object": fields}:
                return record({snake(name): self._decode(field) for name, field in fields.items()})
        return value


def record(fields):
    if "kind" in fields:
        return shardd.Event(**{**fields, "kind": snake(fields["kind"])})
    if "stamped_keys" in fields:
        return shardd.Committed(**{**fields, "stamped_keys": tuple(fields["stamped_keys"])})
    if "rows" in fields:
        return shardd.Count(**fields)
    return shardd.Row(**fields) if "key" in fields else fields


class NodeObject:
    def __init__(self, form, handle, methods):
        self.form, self.handle, self.methods = form, handle, methods

    def __getattr__(self, name):
        if name == "close" and "next" in self.methods:
            name = "return"
        if camel(name) not in self.methods:
            return self.form.call(self.handle, name)
        return lambda *arguments, **options: self.form.call(self.handle, name, arguments, options)

    def __iter__(self):
        return self

    def __next__(self):
        if (step := self.next())["done"]:
            raise StopIteration
        return step["value"]
