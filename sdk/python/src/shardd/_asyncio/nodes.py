"""Connections, failover and retries."""

import random
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import grpc

from .._errors import ClosedError, InvalidError, UnavailableError
from .._proto import MULTI_GET, UNARY, Message, Method
from .._retry import FIRST_LIMIT, Failure, Write, new_request_id, pause
from .._types import Duration, to_seconds
from . import runtime
from .states import States

_CLUSTER_HEADER = "shardd-cluster"
_MAX_REQUEST_SIZE = 64 << 20

_CHANNEL_OPTIONS = [
    ("grpc.lb_policy_name", "round_robin"),  # among the addresses of one name
    ("grpc.enable_retries", 0),  # a hidden attempt would make "not done" untrue
    ("grpc.enable_http_proxy", 0),
    ("grpc.service_config_disable_resolution", 1),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.keepalive_time_ms", 3000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.keepalive_timeout_ms", 3000),
    ("grpc.http2.ping_timeout_ms", 3000),
    ("grpc.http2.max_pings_without_data", 0),
]


class Endpoint:
    """One address. Its channel is created on first use, because under asyncio it belongs to the running loop."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.channel: Any = None
        self.stubs: dict[Method, Any] = {}
        self.checked = False


class Nodes:
    """Sends all calls to one endpoint, and moves to the next one when that fails."""

    def __init__(
        self,
        addresses: Sequence[str],
        timeout: float,
        credentials: grpc.ChannelCredentials | None,
        server_name: str | None,
        token: Callable[[], str] | None,
    ) -> None:
        self.timeout = timeout
        self._credentials, self._token = credentials, token
        self._options = _CHANNEL_OPTIONS + ([("grpc.ssl_target_name_override", server_name)] if server_name else [])
        self._endpoints = [Endpoint(address) for address in random.sample(addresses, len(addresses))]
        self.current = self._endpoints[0]
        self.closed = False
        self._cluster = "any"
        self._lock = threading.Lock()  # guards the rest, and the creation of channels
        self._tasks: dict[runtime.Flag, runtime.Task] = {}
        self.states = States(self)

    def seconds(self, timeout: Duration | None) -> float:
        return self.timeout if timeout is None else to_seconds(timeout)

    def metadata(self) -> tuple[tuple[str, str], ...]:
        return (("authorization", "Bearer " + self._token().strip()),) if self._token else ()

    async def read(self, method: Method, request: Message, timeout: float, *, once: bool = False) -> Message:
        """Makes a call that is safe to repeat without an id."""
        return await self._send(method, request.SerializeToString(), timeout, None, once)

    async def write(self, method: Method, request: Message, timeout: float) -> Message:
        """Makes a call that takes effect at most once."""
        request.request_id = new_request_id()
        payload = request.SerializeToString()
        return await self._send(method, payload, timeout, Write(method, payload), False)

    async def repeat(self, write: Write, timeout: float) -> Message:
        return await self._send(write.method, write.payload, timeout, write, False)

    async def _send(self, method: Method, payload: bytes, timeout: float, write: Write | None, once: bool) -> Message:
        if len(payload) > _MAX_REQUEST_SIZE:  # gRPC's refusal would look like an overload with an unknown outcome
            raise InvalidError(f"the request has {len(payload)} bytes, but a value may have 1 MiB, and a batch 4 MiB")
        deadline, limit, failures = time.monotonic() + timeout, FIRST_LIMIT, 0
        while True:
            endpoint, sent = self.current, False
            try:
                failure = None if endpoint.checked else await self.check(endpoint, deadline)
                if write and write.maybe_done and write.time_left() < limit:
                    failure = Failure(UnavailableError("it is too old to be repeated: read its keys"), final=True)
                if not failure:
                    metadata, sent = self.metadata(), True
                    left = min(limit, deadline - time.monotonic())
                    return await endpoint.stubs[method](payload, timeout=left, metadata=metadata)
            except grpc.RpcError as error:
                failure = Failure.of(error, endpoint.address)
            except BaseException as error:
                failure = self.interruption(error, write is not None and write.maybe_done)
            if write and sent and not failure.refused:
                write.maybe_done = True
            failure = self.failed(endpoint, failure)
            failures += 1
            wait = pause(failures)
            if failure.final or once or time.monotonic() + wait >= deadline:
                raise write.error(failure) if write else failure.error
            if failure.needs_time:
                limit = min(2 * limit, 60)
            await runtime.sleep(wait)

    def interruption(self, error: BaseException, maybe_done: bool = False) -> Failure:
        """Raises an error that is not gRPC's again, unless close has caused it, or it would hide an unknown outcome."""
        if self.closed and isinstance(error, runtime.INTERRUPTIONS):
            return _closed()
        if maybe_done and isinstance(error, Exception):
            return Failure(InvalidError(repr(error)), final=True)
        raise error

    async def check(self, endpoint: Endpoint, deadline: float) -> Failure | None:
        """Asks a new or failed endpoint for no keys, to learn whether it is up and belongs to the right cluster.

        If this fails, the real call was never sent. So a write to a cluster that is down is known not to have happened.
        """
        with self._lock:
            if self.closed:
                return _closed()
            if endpoint.channel is None:
                self._open(endpoint)
        timeout = min(FIRST_LIMIT, deadline - time.monotonic())
        metadata = (*self.metadata(), (_CLUSTER_HEADER, self._cluster))
        headers = await runtime.headers_of(endpoint.stubs[MULTI_GET], b"", timeout=timeout, metadata=metadata)
        cluster = headers.get(_CLUSTER_HEADER, self._cluster)  # a proxy may drop the header
        with self._lock:
            if self._cluster not in ("any", cluster):
                return Failure(UnavailableError(f"{endpoint.address} belongs to another cluster"))
            self._cluster, endpoint.checked = cluster, not self.closed
        return None

    def _open(self, endpoint: Endpoint) -> None:
        target = "dns:///" + endpoint.address
        if self._credentials:
            channel = runtime.channels.secure_channel(target, self._credentials, self._options)
        else:
            channel = runtime.channels.insecure_channel(target, self._options)
        endpoint.channel = channel
        endpoint.stubs = {m: channel.unary_unary(m.path, response_deserializer=m.response.FromString) for m in UNARY}

    def failed(self, endpoint: Endpoint, failure: Failure) -> Failure:
        """Moves on if another endpoint may do better, and returns the failure to report."""
        if failure.final:
            return failure
        if self.closed:
            return _closed()
        if not failure.from_node:
            endpoint.checked = False
        if self.current is endpoint:
            self.current = self._endpoints[(self._endpoints.index(endpoint) + 1) % len(self._endpoints)]
            self.current.checked = False  # it may be the cause, and a check gives up sooner than a later attempt
        return failure

    def start(self, stop: runtime.Flag, run: Callable[[], Awaitable[None]]) -> runtime.Task:
        """Runs a function in the background. It must return soon after stop is set, which close does too."""

        async def run_and_leave() -> None:
            try:
                await run()
            finally:
                with self._lock:
                    del self._tasks[stop]

        with self._lock:
            if self.closed:
                stop.set()
            task = self._tasks[stop] = runtime.Task(run_and_leave)
        return task

    async def close(self) -> None:
        with self._lock:
            self.closed = True
            tasks = dict(self._tasks)
        for stop in tasks:
            stop.set()
        for endpoint in self._endpoints:
            endpoint.checked = False
            if endpoint.channel is not None:
                await endpoint.channel.close()
        for task in tasks.values():
            await task.join()


def _closed() -> Failure:
    return Failure(ClosedError("the client is closed"), final=True)
