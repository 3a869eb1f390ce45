import time
import uuid
from pathlib import Path

import grpc
from grpc import StatusCode
from shardd.v1 import kv_pb2_grpc

TRANSIENT = {
    StatusCode.UNAVAILABLE, StatusCode.UNKNOWN, StatusCode.DEADLINE_EXCEEDED,
    StatusCode.RESOURCE_EXHAUSTED, StatusCode.INTERNAL, StatusCode.CANCELLED,
}

OPTIONS = [
    ("grpc.service_config", Path("api/service-config.json").read_text()),
    ("grpc.max_reconnect_backoff_ms", 2000),
    # Pings detect a node that hangs.
    ("grpc.keepalive_time_ms", 3000),
    ("grpc.http2.ping_timeout_ms", 3000),
    ("grpc.http2.max_pings_without_data", 0),
]


def call(method, request):
    """Sends a request, and retries it for a minute. A write takes effect at most once."""
    if hasattr(request, "request_id"):
        request.request_id = str(uuid.uuid4())  # the same for all attempts
    give_up = time.monotonic() + 60
    while True:
        try:
            return method(request, timeout=10)
        except grpc.RpcError as error:
            if error.code() not in TRANSIENT or time.monotonic() > give_up:
                raise
            time.sleep(0.2)


def connect(channel):
    """Returns a client."""
    return kv_pb2_grpc.KVServiceStub(channel)
