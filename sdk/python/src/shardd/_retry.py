"""Decides whether a call is sent again, and which error its caller gets.

Every write has a request id, so the nodes apply it at most once however often it is sent. The hard part is the error. A
node knows only that its own attempt has written nothing, while an earlier attempt may have lost its response. So a write
is "not done" only if the nodes have recorded that result for its id, or if each attempt was refused or never sent.
"""

import itertools
import os
import random
import time
from dataclasses import dataclass
from enum import IntEnum

from . import _errors as errors
from ._proto import ErrorInfo, Message, Method, Status

FIRST_LIMIT = 2.0
"""Seconds after which a first attempt gives way to another node. The limit doubles, so a slow call finishes eventually."""
_REPEAT_FOR = 9 * 60
"""Seconds for which a write may be sent again. The nodes remember its id for ten minutes."""

RANDOM = random.SystemRandom()
"""A program may seed the module random, and all its processes would then choose alike."""

_PROCESS = os.urandom(16).hex()
_writes = itertools.count()


def new_request_id() -> str:
    """Returns an id that no other write has.

    A call of os.urandom for each write would hand the GIL to another thread, and then wait for it. Forked workers share the
    random part and the counter, so the id also has the pid. The time tells apart the clones of a container or a machine.
    """
    return f"{_PROCESS}-{next(_writes)}-{os.getpid()}-{time.time_ns()}"


class AbsentError(errors.NotDoneError):
    """The key of a Get does not exist. Callers get None instead."""


class Code(IntEnum):
    """The status codes of gRPC that the client tells apart."""

    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


_FINAL: dict[int, type[errors.NotDoneError]] = {
    Code.INVALID_ARGUMENT: errors.InvalidError,
    Code.FAILED_PRECONDITION: errors.InvalidError,
    Code.UNIMPLEMENTED: errors.InvalidError,
    Code.ABORTED: errors.ConflictError,
    Code.OUT_OF_RANGE: errors.HistoryLostError,
    Code.DATA_LOSS: errors.ArchiveDamagedError,
    Code.PERMISSION_DENIED: errors.DeniedError,
    Code.UNAUTHENTICATED: errors.DeniedError,
}


@dataclass
class Failure:
    """What an attempt has ended with. All calls of a broken connection share one, but each raises its own error."""

    kind: type[errors.NotDoneError]
    text: str
    final: bool = False
    """Another attempt would fail in the same way."""
    refused: bool = False
    """This attempt has written nothing."""
    settled: bool = False
    """No attempt has written anything."""
    from_node: bool = False
    needs_time: bool = False
    code: int = Code.UNAVAILABLE
    reason: str = ""
    condition: tuple[int, int] | None = None
    """The step and version of a failed condition."""

    @staticmethod
    def of(code: int, text: str, details: bytes, address: str) -> "Failure":
        """Interprets a status of gRPC."""
        if code == Code.NOT_FOUND:  # so common that its details are not decoded
            return _ABSENT
        reason, found = _outcome(details)
        if "step" in found:
            failure = Failure(errors.ConditionFailedError, text, final=True, condition=(int(found["step"]), int(found["version"])))
        elif code in _FINAL:
            failure = Failure(_FINAL[code], text, final=True)
        else:
            kind = errors.OverloadedError if code == Code.RESOURCE_EXHAUSTED else errors.UnavailableError
            failure = Failure(kind, f"{address}: {text}")
        failure.code, failure.reason = code, reason
        failure.from_node = bool(reason) or failure.final
        failure.refused = failure.from_node and code != Code.UNKNOWN
        failure.settled = failure.final and reason == "NOT_DONE" and failure.kind is not errors.DeniedError
        failure.needs_time = failure.from_node or code == Code.DEADLINE_EXCEEDED
        return failure

    def for_calls(self, address: str) -> "Failure":
        """Returns what this end of a shared stream means for its calls. Its code is about the stream, and not about them."""
        if self.kind is errors.ClosedError:
            return self
        kind, text = (errors.UnavailableError, f"{address}: {self.text}") if self.final else (self.kind, self.text)
        return Failure(kind, text, refused=self.reason == "NOT_DONE")

    def error(self) -> errors.NotDoneError:
        error = self.kind(self.text)
        if self.condition and isinstance(error, errors.ConditionFailedError):
            error.step, error.version = self.condition
        return error


_ABSENT = Failure(AbsentError, "not found", final=True, refused=True, from_node=True, code=Code.NOT_FOUND)
CLOSED = Failure(errors.ClosedError, "the client is closed", final=True)


def _outcome(details: bytes) -> tuple[str, dict[str, str]]:
    """Returns the reason and metadata of a node's ErrorInfo. The statuses that gRPC itself makes have none."""
    for detail in Status.FromString(details).details:
        if detail.type_url.endswith("/google.rpc.ErrorInfo"):
            info = ErrorInfo.FromString(detail.value)
            if info.domain == "shardd":
                return info.reason, dict(info.metadata)
    return "", {}


class Write:
    """An encoded request with an id, and what is known about its attempts."""

    def __init__(self, method: Method, request: Message, low_priority: bool) -> None:
        request.request_id = new_request_id()
        self.method, self.payload, self.low_priority = method, request.SerializeToString(), low_priority
        self.maybe_done = False
        # The monotonic clock may stop while the machine sleeps, and the other one may be set back.
        self._began = time.monotonic(), time.time()

    def time_left(self) -> float:
        return _REPEAT_FOR - max(time.monotonic() - self._began[0], time.time() - self._began[1])

    def error(self, failure: Failure) -> errors.ShardError:
        if failure.settled or not self.maybe_done:
            return failure.error()
        unknown = errors.OutcomeUnknownError(f"the write may have happened, or may still happen: {failure.text}")
        unknown._write = self
        return unknown


def pause(failures: int) -> float:
    """Returns the seconds to wait after so many failures in a row: exponential backoff with full jitter."""
    return RANDOM.uniform(0, min(1.0, 0.005 * 2.0 ** min(failures, 8)))
