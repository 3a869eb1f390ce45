"""add.py TARGET COUNT adds 1 to the key "counter" COUNT times, 16 at a time, and prints each sum."""
import os
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc
from db import OPTIONS, call, connect
from shardd.v1 import kv_pb2

kv = connect(grpc.insecure_channel(sys.argv[1], OPTIONS))


def add(_):
    added = call(kv.Batch, kv_pb2.BatchRequest(steps=[{"modify": {"key": b"counter", "add": 1}}]))
    os.write(1, b"%d\n" % added.number)


with ThreadPoolExecutor(16) as pool:
    list(pool.map(add, range(int(sys.argv[2]))))
