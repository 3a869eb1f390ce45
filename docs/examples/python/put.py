import sys

import grpc
from db import OPTIONS, call, connect
from shardd.v1 import kv_pb2

kv = connect(grpc.insecure_channel(sys.argv[1], OPTIONS))

call(kv.Put, kv_pb2.PutRequest(key=b"account/ada", value=b"90"))
added = call(kv.Batch, kv_pb2.BatchRequest(steps=[{"modify": {"key": b"account/ada", "add": 10}}]))
row = call(kv.Get, kv_pb2.GetRequest(key=b"account/ada"))
print(added.number, row.value.decode(), row.version)
