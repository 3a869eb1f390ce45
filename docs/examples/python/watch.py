import sys
import time

import grpc
from db import OPTIONS, TRANSIENT
from shardd.v1 import watch_pb2, watch_pb2_grpc

watches = watch_pb2_grpc.WatchServiceStub(grpc.insecure_channel(sys.argv[1], OPTIONS))


def watch(start, end):
    """Yields the current rows of [start, end), and then each change once."""
    request = watch_pb2.WatchRequest(start=start, end=end)
    while True:
        pending = []  # a resumed watch sends the events after the last cursor again
        try:
            for response in watches.Watch(request):
                pending += response.events
                if response.cursor:
                    yield from pending
                    pending, request.cursor = [], response.cursor
        except grpc.RpcError as error:
            if error.code() not in TRANSIENT:
                raise
            print("resuming:", error.details(), file=sys.stderr)
        time.sleep(0.2)


for event in watch(b"account/", b"account0"):  # "0" is the byte after "/"
    print(watch_pb2.WatchEvent.Kind.Name(event.kind), event.key.decode(), event.value.decode(), flush=True)
