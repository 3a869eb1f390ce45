"""What a client knows about its cluster. Unlike connections, this passes on to a forked child and to the next event loop."""

import threading
from collections.abc import Sequence
from dataclasses import replace

from ._errors import DeniedError, InvalidError, UnavailableError
from ._retry import RANDOM, Code, Failure


def split_address(address: str) -> tuple[str, int] | None:
    """Returns the host and port of HOST:PORT, or None if the address has another form."""
    host, _, port = address.rpartition(":")
    if "/" in address or not (port.isascii() and port.isdigit() and int(port) < 1 << 16):
        return None
    return host.strip("[]") or "localhost", int(port)


class Directory:
    """The addresses of the nodes, and the one that gets the calls.

    After a failure, the client moves to the next address of the rotation. That has the given addresses, and those learned
    ones that have responded to a probe. So no call waits for an address that cannot be reached from behind a proxy.
    """

    def __init__(self, given: Sequence[str], discover: bool) -> None:
        self.discover = discover
        self.cluster = "any"
        self.seen = (0, 0)
        """The highest version that a node has reported, and its issuer. A write at any node gets a higher one."""
        self._given = list(dict.fromkeys(RANDOM.sample(given, len(given))))
        self._learned: dict[str, bool] = {}  # whether each is in the rotation
        self._listed: list[str] = []
        self._rejections: dict[str, Failure] = {}  # of the addresses whose last connection was rejected for good
        self._cycle: list[str] = []
        self.current = self._given[0]
        self._lock = threading.RLock()

    def after_fork(self) -> None:
        """Spreads the workers of one parent."""
        self._lock = threading.RLock()
        self.current = RANDOM.choice(self.rotation())

    def rotation(self) -> list[str]:
        with self._lock:
            return self._given + [address for address, reachable in self._learned.items() if reachable]

    def see(self, version: int, issuer: int) -> None:
        with self._lock:
            if version > self.seen[0]:
                self.seen = version, issuer

    def learn(self, source: str, cluster: str, live: list[str]) -> bool:
        """Takes a node's description of its cluster. Returns False if that is not the client's first cluster."""
        with self._lock:
            if self.cluster not in ("any", cluster):
                return False
            self.cluster = cluster
            self._rejections.pop(source, None)
            if self.discover:
                self._listed = [address for address in live if split_address(address)]
                for address in {source, *self._listed}.difference(self._given):
                    self._learned[address] = address == source or self._learned.get(address, False)
            return True

    def unreachable(self, address: str) -> None:
        """An address is forgotten only if it is also unlisted, because a node that is cut off lists nobody."""
        with self._lock:
            if self._learned.pop(address, None) is not None and address in self._listed:
                self._learned[address] = False

    def leave(self, address: str) -> None:
        """Moves on from an address, unless another caller has done so."""
        with self._lock:
            if self.current == address:
                rotation = self.rotation()
                after = rotation.index(address) + 1 if address in rotation else RANDOM.randrange(len(rotation))
                self.current = rotation[after % len(rotation)]

    def explain(self, address: str, failure: Failure) -> Failure:
        """Returns what to report after a connection has failed.

        A node may be of an older release, or may not trust the client's certificate. In a rolling change, another one does
        better. So such a rejection is final only once all nodes agree.
        """
        if failure.code == Code.UNIMPLEMENTED:
            text = f"{address} lacks shardd.v1.CallService: upgrade nodes of 0.7.0 or older, and let a proxy forward that service"
            failure = Failure(InvalidError, text)
        if failure.final:
            return failure
        with self._lock:
            self._rejections.pop(address, None)
            if failure.kind in (InvalidError, DeniedError):
                self._rejections[address] = failure
            rotation = self.rotation()
            rejections = [self._rejections[each] for each in rotation if each in self._rejections]
        if 2 * len(rejections) > len(rotation):
            return replace(rejections[0], final=len(rejections) == len(rotation))
        return replace(failure, kind=UnavailableError) if failure.kind is DeniedError else failure

    def untried(self) -> list[str]:
        """Returns the learned addresses outside the rotation, in random order."""
        with self._lock:
            addresses = [address for address, reachable in self._learned.items() if not reachable]
        return RANDOM.sample(addresses, len(addresses))

    def next_candidate(self) -> str | None:
        """Cycles through all addresses but the current one."""
        with self._lock:
            others = [address for address in (*self._given, *self._learned) if address != self.current]
            self._cycle = [address for address in self._cycle if address in others] or RANDOM.sample(others, len(others))
            return self._cycle.pop() if self._cycle and self.discover else None
