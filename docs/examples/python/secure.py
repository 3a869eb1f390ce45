import sys
from pathlib import Path

import grpc
from db import OPTIONS, call, connect
from shardd.v1 import kv_pb2

credentials = grpc.composite_channel_credentials(
    grpc.ssl_channel_credentials(Path("certs/ca.crt").read_bytes()),
    grpc.access_token_call_credentials(Path("shop.token").read_text().strip()),
)
channel = grpc.secure_channel(sys.argv[1], credentials, OPTIONS + [("grpc.default_authority", "shardd.internal")])
print(call(connect(channel).Put, kv_pb2.PutRequest(key=b"shop/1", value=b"apples")).version)
