# Code generated from _asyncio/pool.py by blocking.py. DO NOT EDIT.
"""The connections and background tasks of a client, in one process and one event loop."""

import os
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from .._directory import Directory, split_address
from .._errors import UnavailableError
from .._http2 import Waiter
from .._retry import CLOSED, FIRST_LIMIT, RANDOM, Failure
from .._security import Security
from . import runtime

_TICK = 1.0
_DIAL_FOR = 5.0
"""Seconds for a connection and its first response. A caller moves on sooner, but may come back to it."""
_BALANCE_EVERY = (10.0, 30.0)
"""The bounds of a random interval, so that clients do not move together."""
_RESCUE_PROBES = 3


class _Dial:
    """An attempt to connect, which all callers share. It runs in the background, so that it outlasts their timeouts."""

    task: runtime.Task
    result: runtime.Link | Failure = Failure(UnavailableError, "the attempt to connect was cancelled")


class Pool:
    """Keeps a connection to the current address, and lets the others drain.

    A keeper checks the connections at each tick. Now and then it compares the current node with one other, and moves there if
    that has fewer clients. The pool has no reference to its client, so a client that is dropped without close can stop it.
    """

    def __init__(self, directory: Directory, security: Security) -> None:
        self.scope, self.pid = runtime.scope(), os.getpid()
        self.closed = False
        self.stop = runtime.Flag()
        self._links: dict[str, runtime.Link] = {}  # the latest one to each address
        self._directory, self._security = directory, security
        self._lock = threading.RLock()  # guards the choice to dial, and to close
        self._all_links: set[runtime.Link] = set()
        self._dials: dict[str, _Dial] = {}
        self._tasks: dict[runtime.Task, runtime.Flag | None] = {}
        self._keeper: runtime.Task | None = None
        self._next_move = self._next_rescue = self._next_balance = 0.0
        self._forget_end = runtime.at_end(self.close)

    def start(self, run: Callable[[], object], stop: runtime.Flag | None = None) -> runtime.Task:
        """Runs a function in the background. It must return soon after stop is set, which the pool does when it closes."""
        task = self._new_task(run, stop)
        task.start()
        return task

    def _new_task(self, run: Callable[[], object], stop: runtime.Flag | None = None) -> runtime.Task:
        task = runtime.Task(run, self._on_done)
        self._tasks[task] = stop
        if stop and self.closed:
            stop.set()
        return task

    def _on_done(self, task: runtime.Task) -> None:
        if stop := self._tasks.pop(task, None):
            stop.set()

    def open_link(self, address: str) -> runtime.Link | None:
        """Returns a connection that can take a call at once."""
        link = self._links.get(address)
        return link if link and link.responsive and not link.refusal else None

    def connect(self, address: str, authorization: str, deadline: float) -> runtime.Link | Failure:
        """Returns a connection whose node has just shown that it is up, and belongs to the client's cluster.

        If this fails, no call was sent. So a write to a cluster that is down is known not to have happened.
        """
        deadline = min(deadline, time.monotonic() + FIRST_LIMIT)
        new_tasks: list[runtime.Task] = []
        try:
            with self._lock:
                if self.closed:
                    return CLOSED
                if self._keeper not in self._tasks:  # a program may have cancelled all tasks
                    self._keeper = self._new_task(self._keep)
                    new_tasks.append(self._keeper)
                link, dial = self._links.get(address), self._dials.get(address)
                if link and not link.refusal:
                    dial = None
                elif dial is None or dial.task.done.is_set or dial.task not in self._tasks:
                    dial = _Dial()
                    dial.task = self._new_task(partial(self._dial, dial, address, authorization))
                    new_tasks.append(dial.task)
                    self._dials[address] = dial
            for task in new_tasks:  # not under the lock, because a greenlet would switch here
                task.start()
        except BaseException:
            for task in new_tasks:  # it may never run, so the next caller must not count on it
                self._on_done(task)
            raise
        if dial is None:
            assert link
            return _describe(link, authorization, deadline) or link
        if dial.task.done.wait(deadline - time.monotonic()):
            return dial.result
        return Failure(UnavailableError, f"{address} does not respond", needs_time=True)

    def _dial(self, dial: _Dial, address: str, authorization: str) -> None:
        host, port = split_address(address) or ("", 0)
        try:
            targets = runtime.resolve(host, port)
        except (OSError, UnicodeError) as error:
            dial.result = Failure(UnavailableError, f"{address}: {error}")
            return
        RANDOM.shuffle(targets)
        tls, result = self._security.tls(), dial.result
        for target in targets:
            deadline = time.monotonic() + (_DIAL_FOR if target is targets[-1] else FIRST_LIMIT / 2)
            result = self._open(address, target, tls, self._security.server_name or host, authorization, deadline)
            if not isinstance(result, Failure):
                break
        dial.result = self._directory.explain(address, result) if isinstance(result, Failure) else result

    def _open(
        self, address: str, target: Any, tls: ssl.SSLContext | None, name: str, authorization: str, deadline: float
    ) -> runtime.Link | Failure:
        link, failure = None, CLOSED
        try:
            link = runtime.Link(address, tls, name, self._directory)
            with self._lock:
                if self.closed:
                    return CLOSED
                self._all_links.add(link)
            link.connect(target, deadline)
            hello = Waiter()
            link.change(link.greet, hello, authorization)
            if link.wait(hello, deadline) and not hello.failure:
                with self._lock:
                    replaced, self._links[address] = self._links.get(address), link
                if replaced:
                    replaced.change(replaced.drain)
                return link
            failure = hello.failure or link.unavailable("the node does not respond")
        except (OSError, ValueError) as error:  # the latter is about the server name
            failure = Failure(UnavailableError, f"{address}: {error}")
        finally:
            if link and self._links.get(address) is not link:
                link.abort(link.unavailable("the client has given up"))
        return failure

    def failed(self, address: str, failure: Failure) -> Failure:
        """Moves on if another node may do better, and returns the failure to report."""
        if failure.final:
            return failure
        if self.closed:
            return CLOSED if self.pid == os.getpid() else failure
        now = time.monotonic()
        if not failure.from_node:
            self._directory.unreachable(address)
        if not failure.from_node or now >= self._next_move:  # an overloaded cluster needs no storm of connections
            self._next_move = now + _TICK
            self._directory.leave(address)
        if now >= self._next_rescue:
            self._next_rescue = now + _TICK
            for untried in self._directory.untried()[:_RESCUE_PROBES]:
                self.start(partial(self._rescue, untried))
        return failure

    def _probe(self, address: str) -> runtime.Link | Failure:
        try:
            authorization = self._security.authorization()
        except Exception as error:  # the next call gets it too
            return Failure(UnavailableError, repr(error), final=True)
        return self.connect(address, authorization, time.monotonic() + FIRST_LIMIT)

    def _rescue(self, address: str) -> None:
        """Tries a learned address, in case that all others have failed."""
        if isinstance(self._probe(address), Failure):
            self._directory.unreachable(address)
        elif not self.open_link(self._directory.current):
            self._directory.current = address

    def _keep(self) -> None:
        balancer: runtime.Task | None = None
        self._next_balance = time.monotonic() + RANDOM.uniform(*_BALANCE_EVERY)
        while not self.stop.wait(_TICK) and not self.closed:
            node_is_lost = self._tick()
            if (node_is_lost or time.monotonic() >= self._next_balance) and (balancer is None or balancer.done.is_set):
                self._next_balance = time.monotonic() + RANDOM.uniform(*_BALANCE_EVERY)
                with suppress(RuntimeError):  # no thread can be started
                    balancer = self.start(self._balance)
        self.shut()

    def _tick(self) -> bool:
        """Reports whether the current connection has been lost."""
        for link in list(self._all_links):
            link.change(link.tick)
            if link.failure:
                self._all_links.discard(link)
        for address, link in list(self._links.items()):
            if address != self._directory.current:
                link.change(link.drain)
        with self._lock:
            lost = [address for address, link in self._links.items() if link.refusal]
            for address in lost:
                del self._links[address]
            self._dials = {address: dial for address, dial in self._dials.items() if not dial.task.done.is_set}
        return self._directory.current in lost

    def _balance(self) -> None:
        """Also keeps an idle client connected, so that it hears of new nodes before the old ones are gone."""
        directory = self._directory
        for _ in directory.rotation():
            address = directory.current
            here = self._probe(address)
            if not isinstance(here, Failure):
                break
            if self.failed(address, here).final:
                return
        else:
            self._next_balance = 0.0
            return
        if candidate := directory.next_candidate():
            there = self._probe(candidate)
            if isinstance(there, Failure):
                directory.unreachable(candidate)
            elif there.node_id != here.node_id and there.clients < here.clients and directory.current == address:
                directory.current = candidate
                here.change(here.drain)
            elif directory.current != candidate:
                there.change(there.drain)
        self.drain_if_renewed(here)

    def drain_if_renewed(self, link: runtime.Link) -> bool:
        """Gives up a connection whose certificates have been replaced."""
        if link.tls is self._security.tls():
            return False
        link.change(link.drain)
        return True

    def shut(self) -> None:
        """Interrupts all calls and tasks."""
        with self._lock:
            if self.closed:
                return
            self.closed = True
        self.stop.set()
        for stop in list(self._tasks.values()):
            if stop:
                stop.set()
        for link in list(self._all_links):
            link.abort(CLOSED)
        for dial in list(self._dials.values()):
            dial.task.interrupt()
        self._forget_end()

    def close(self) -> None:
        if self.pid != os.getpid():
            return
        self.shut()
        until = time.monotonic() + FIRST_LIMIT  # a thread that resolves a name cannot be interrupted
        for task in list(self._tasks):
            task.done.wait(until - time.monotonic())

    def disown(self) -> None:
        """Runs in a forked child, where greenlets of the parent may live on."""
        self.closed, self._lock = True, threading.RLock()
        for link in list(self._all_links):
            link.disown()


def _describe(link: runtime.Link, authorization: str, deadline: float) -> Failure | None:
    waiter = Waiter()
    link.change(link.describe, waiter, authorization)
    if link.wait(waiter, deadline):
        return waiter.failure
    return link.suspect()
