"""Decides whether a call is sent again, and which error its caller gets.

Every write has a request id, so the nodes apply it at most once however often it is sent. The hard part is the error. A
node knows only that its own attempt has written nothing, while an earlier attempt may have lost its response. So a write
is "not done" only if the nodes have recorded that result for its id, or if each attempt was refused or never sent.
"""

import itertools
import os
import random
import time

import grpc
from grpc import StatusCode

from . import _errors as errors
from ._proto import ErrorInfo, Method, Status

FIRST_LIMIT = 2.0
"""Seconds after which a first attempt gives way to another node. The limit doubles, so a slow call finishes eventually."""
_REPEAT_FOR = 9 * 60
"""Seconds for which a write may be sent again. The nodes remember its id for ten minutes."""

_PROCESS = os.urandom(16).hex()
_writes = itertools.count()


def new_request_id() -> str:
    """Returns an id that no other write has.

    A call of os.urandom for each write would hand the GIL to gRPC's thread, and then wait for it. Forked workers share the
    random part and the counter, so the id also has the pid. The time tells apart the clones of a container or a machine.
    """
    return f"{_PROCESS}-{next(_writes)}-{os.getpid()}-{time.time_ns()}"


class AbsentError(errors.NotDoneError):
    """The key of a Get does not exist. Callers get None instead."""


_FINAL: dict[StatusCode, type[errors.NotDoneError]] = {
    StatusCode.NOT_FOUND: AbsentError,
    StatusCode.INVALID_ARGUMENT: errors.InvalidError,
    StatusCode.FAILED_PRECONDITION: errors.InvalidError,
    StatusCode.UNIMPLEMENTED: errors.InvalidError,
    StatusCode.ABORTED: errors.ConflictError,
    StatusCode.OUT_OF_RANGE: errors.HistoryLostError,
    StatusCode.DATA_LOSS: errors.ArchiveDamagedError,
    StatusCode.PERMISSION_DENIED: errors.DeniedError,
    StatusCode.UNAUTHENTICATED: errors.DeniedError,
}


class Failure:
    """What one attempt has ended with."""

    def __init__(self, error: errors.NotDoneError, *, final: bool = False) -> None:
        self.error = error
        self.final = final
        """Another attempt would fail in the same way."""
        self.refused = False
        """This attempt has written nothing."""
        self.settled = False
        """No attempt has written anything."""
        self.from_node = False
        self.needs_time = False

    @staticmethod
    def of(error: grpc.RpcError, address: str) -> "Failure":
        code, text = error.code(), error.details()
        reason, found = _outcome(error)
        if "step" in found:
            condition = errors.ConditionFailedError(text)
            condition.step, condition.version = int(found["step"]), int(found["version"])
            failure = Failure(condition, final=True)
        elif code in _FINAL:
            failure = Failure(_FINAL[code](text), final=True)
        else:
            kind = errors.OverloadedError if code == StatusCode.RESOURCE_EXHAUSTED else errors.UnavailableError
            failure = Failure(kind(f"{address}: {text}"))
        failure.from_node = bool(reason) or failure.final
        failure.refused = failure.from_node and code != StatusCode.UNKNOWN
        failure.settled = failure.final and reason == "NOT_DONE" and not isinstance(failure.error, errors.DeniedError)
        failure.needs_time = failure.from_node or code == StatusCode.DEADLINE_EXCEEDED
        return failure


def _outcome(error: grpc.RpcError) -> tuple[str, dict[str, str]]:
    """Returns the reason and metadata of a node's ErrorInfo. The statuses that gRPC itself makes have none."""
    for name, value in error.trailing_metadata() or ():
        if name == "grpc-status-details-bin":
            for detail in Status.FromString(value).details:
                if detail.type_url.endswith("/google.rpc.ErrorInfo"):
                    info = ErrorInfo.FromString(detail.value)
                    if info.domain == "shardd":
                        return info.reason, dict(info.metadata)
    return "", {}


class Write:
    """An encoded request with an id, and what is known about its attempts."""

    def __init__(self, method: Method, payload: bytes) -> None:
        self.method, self.payload = method, payload
        self.maybe_done = False
        # The monotonic clock may stop while the machine sleeps, and the other one may be set back.
        self._began = time.monotonic(), time.time()

    def time_left(self) -> float:
        return _REPEAT_FOR - max(time.monotonic() - self._began[0], time.time() - self._began[1])

    def error(self, failure: Failure) -> errors.ShardError:
        if failure.settled or not self.maybe_done:
            return failure.error
        unknown = errors.OutcomeUnknownError(f"the write may have happened, or may still happen: {failure.error}")
        unknown._write = self
        return unknown


def pause(failures: int) -> float:
    """Returns the seconds to wait after so many failures in a row: exponential backoff with full jitter."""
    return random.uniform(0, min(1.0, 0.005 * 2.0 ** min(failures, 8)))
