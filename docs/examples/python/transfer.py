import random
import sys
import time

import grpc
from db import OPTIONS, call, connect
from shardd.v1 import kv_pb2

kv = connect(grpc.insecure_channel(sys.argv[1], OPTIONS))


def transfer(source, target, amount):
    """Moves the amount if the source has enough, and returns whether it did."""
    while True:
        a, b = (call(kv.Get, kv_pb2.GetRequest(key=key, read={"track": True})) for key in (source, target))
        left = int(a.value or 0) - amount
        steps = [] if left < 0 else [
            {"put": {"key": source, "value": b"%d" % left}},
            {"put": {"key": target, "value": b"%d" % (int(b.value or 0) + amount)}},
        ]
        try:
            call(kv.Commit, kv_pb2.CommitRequest(read_tokens=[a.read_token, b.read_token], steps=steps))
            return left >= 0
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.ABORTED:
                raise
            time.sleep(random.uniform(0, 0.05))  # a conflict: read again


while transfer(b"account/ada", b"account/bob", 1):
    print("moved 1", flush=True)
