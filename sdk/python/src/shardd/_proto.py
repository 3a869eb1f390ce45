"""The messages of the gRPC API.

They are built from descriptors in a private pool. Unlike code from protoc, that works with every version of the protobuf
runtime, and cannot clash with a program's own generated code.
"""

from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from ._descriptors import DESCRIPTORS

_pool = descriptor_pool.DescriptorPool()
for _file in descriptor_pb2.FileDescriptorSet.FromString(DESCRIPTORS).file:
    _pool.AddSerializedFile(_file.SerializeToString())

Message = Any


def _message(name: str) -> Any:
    return message_factory.GetMessageClass(_pool.FindMessageTypeByName(name))


class Method:
    """One RPC."""

    def __init__(self, service: str, name: str, number: int = 0) -> None:
        self.path = f"/shardd.v1.{service}/{name}"
        self.number = number
        """Names the method on the shared stream."""
        self.request = _message(f"shardd.v1.{name}Request")
        self.response = _message(f"shardd.v1.{name}Response")

    def __reduce__(self) -> str:
        """Lets an OutcomeUnknownError be pickled, for example by a process pool."""
        return next(name for name, value in globals().items() if value is self)


GET = Method("KVService", "Get", 1)
MULTI_GET = Method("KVService", "MultiGet", 2)
SCAN = Method("KVService", "Scan", 7)
COUNT = Method("KVService", "Count", 11)
ESTIMATE = Method("KVService", "Estimate", 12)
PUT = Method("KVService", "Put", 3)
DELETE = Method("KVService", "Delete", 4)
BATCH = Method("KVService", "Batch", 6)
BEGIN = Method("KVService", "Begin", 8)
COMMIT = Method("KVService", "Commit", 9)
LOCK = Method("KVService", "Lock", 14)
CALLS = Method("CallService", "Calls")
WATCH = Method("WatchService", "Watch")
CHANGES = Method("WatchService", "Changes")

Step = _message("shardd.v1.BatchStep")
ReadOptions = _message("shardd.v1.ReadOptions")
Status = _message("shardd.sdk.Status")
ErrorInfo = _message("shardd.sdk.ErrorInfo")

MAX_KEYS = 1024
"""The most keys in one MultiGet."""
WITH_EXPIRY = ReadOptions(with_expiry=True)
TRACKED = ReadOptions(with_expiry=True, track=True)
