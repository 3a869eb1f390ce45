"""The shared stream as bytes, independently of the packages: to see what they send, and to play nodes that cannot be started."""

import contextlib
import socket
import threading
from collections import defaultdict

import h2.config
import h2.connection
import h2.events
import h2.exceptions

GET, MULTI_GET, PUT, DELETE, _, BATCH, SCAN, BEGIN, COMMIT = range(1, 10)
"""Call.Method"""


def decode(message):
    """Returns the values of each field number. The API has only varints and bytes here."""
    fields, rest = defaultdict(list), iter(message)

    def varint(byte):
        return byte if byte < 128 else byte - 128 + 128 * varint(next(rest))

    for byte in rest:
        tag, value = varint(byte), varint(next(rest))
        fields[tag >> 3].append(bytes(next(rest) for _ in range(value)) if tag & 7 else value)
    return fields


def encode(fields):
    def varint(n):
        return bytes([n]) if n < 128 else bytes([n % 128 + 128]) + varint(n // 128)

    return b"".join(
        varint(number << 3) + varint(value) if isinstance(value, int) else varint(number << 3 | 2) + varint(len(value)) + value
        for number, value in fields.items()
    )


def messages_in(data):
    while data:
        end = 5 + int.from_bytes(data[1:5], "big")
        yield decode(data[5:end])
        data = data[end:]


def requests_through(proxy):
    """Returns each CallsRequest that has passed a proxy. The shared stream is the first of its connection."""
    requests = []
    for sent in proxy.sent:
        frames, data = bytes(sent[24:]), b""
        while frames:
            end = 9 + int.from_bytes(frames[:3], "big")
            if frames[3] == 0 and int.from_bytes(frames[5:9], "big") == 1:
                data += frames[9:end]
            frames = frames[end:]
        requests += messages_in(data)
    return requests


def calls_through(proxy):
    return [decode(call) for request in requests_through(proxy) for call in request[1]]


def describe(address):
    """Returns the number of a node's other clients, and the addresses that it names. Both are empty while it is not ready."""
    connection = h2.connection.H2Connection()
    connection.initiate_connection()
    request = {":method": "POST", ":scheme": "http", ":authority": address, ":path": "/shardd.v1.CallService/Calls"}
    connection.send_headers(1, [*request.items(), ("content-type", "application/grpc")])
    data = b""
    with socket.create_connection(tuple(address.split(":"))) as node:
        while len(data) < 5 + int.from_bytes(data[1:5], "big"):
            node.sendall(connection.data_to_send())
            received = node.recv(1 << 16)
            events = connection.receive_data(received)
            if not received or any(isinstance(event, h2.events.StreamEnded) for event in events):
                return 0, set()
            data += b"".join(event.data for event in events if isinstance(event, h2.events.DataReceived))
    cluster = decode(next(messages_in(data))[3][0])
    return cluster[4][0] - 1, {decode(live)[2][0].decode() for live in cluster[3]}


class FakeNode:
    """Responds to each call with respond(method, request). Without that function, it lacks the stream, as releases up to 0.7 do."""

    def __init__(self, respond=None):
        self._respond = respond
        self.seen = {}
        """The fields of the Seen in its responses."""
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with self._listener:
            self._listener.shutdown(socket.SHUT_RDWR)

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=self._listener.accept()[:1], daemon=True).start()

    def _serve(self, client):
        connection = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
        connection.initiate_connection()
        with client, contextlib.suppress(OSError, h2.exceptions.ProtocolError):
            while data := client.recv(1 << 16):
                for event in connection.receive_data(data):
                    for response in self._responses(connection, event):
                        connection.send_data(event.stream_id, len(response).to_bytes(5, "big") + response)
                client.sendall(connection.data_to_send())

    def _responses(self, connection, event):
        if isinstance(event, h2.events.RequestReceived):
            headers = [(":status", "200"), ("content-type", "application/grpc")]
            if self._respond:
                connection.send_headers(event.stream_id, headers)
                yield encode({3: encode({1: b"fake", 2: 1})})
            else:
                connection.send_headers(event.stream_id, [*headers, ("grpc-status", "12")], end_stream=True)
        elif isinstance(event, h2.events.DataReceived) and self._respond:
            for request in messages_in(event.data):
                for call in map(decode, request[1]):
                    response = encode(self._respond(call[2][0], decode(call[3][0])))
                    yield encode({1: encode({1: sum(call[1]), 2: response}), 2: encode(self.seen)})
