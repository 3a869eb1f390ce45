"""gRPC streams over HTTP/2 and TLS, without I/O: bytes go in and come out.

h2 handles headers, settings, pings and the states of streams. DATA frames and their flow control (RFC 9113, sections 6.1 and
6.9) bypass it, because it takes dozens of function calls for each frame. So does GOAWAY, after which h2 would refuse the
results that are still in flight.
"""

import base64
import ssl
import struct
from collections import deque
from contextlib import suppress
from urllib.parse import unquote

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import H2Error, TooManyStreamsError
from h2.settings import SettingCodes, Settings

from ._errors import DeniedError, OverloadedError, UnavailableError
from ._retry import Code, Failure

_STREAM_WINDOW = 2 << 20
"""Bounds the unread bytes of a watch, and those that a small result waits behind."""
_CONNECTION_WINDOW = 1 << 30
"""Never the limit, so that a watch which is not read delays nothing else."""
_MAX_MESSAGE_SIZE = 64 << 20
_MAX_FRAME_SIZE = 1 << 14
_FIRST_WINDOW = 65_535

_FRAME_HEAD = struct.Struct(">IBI")
"""The length and type in one number, the flags, and the stream."""
_DATA, _GOAWAY, _WINDOW_UPDATE = 0, 7, 8
_END_STREAM, _PADDED = 1, 8
_31_BITS = (1 << 31) - 1

_HTTP_STATUSES = {b"401": Code.UNAUTHENTICATED, b"403": Code.PERMISSION_DENIED, b"404": Code.UNIMPLEMENTED}

Headers = list[tuple[str, str]]


class Waiter:
    """Something that one caller waits for."""

    ready = False
    failure: Failure | None = None


class Stream(Waiter):
    """One RPC. It is ready while it has messages, and once it has ended. Every end is a failure, as the streams are endless."""

    def __init__(self) -> None:
        self.id = 0
        self.messages: deque[bytes] = deque()
        self.headers: dict[bytes, bytes] = {}
        self.partial = bytearray()
        self.unsent: bytes | memoryview = b""
        self.sends_more = True
        self.credit = 0
        """The bytes that the node has granted beyond the initial window, less those that were sent."""
        self.window_used = 0


class Session:
    """The client's side of one connection. A subclass moves its bytes, and runs one method at a time."""

    def __init__(self, address: str, tls: ssl.SSLContext | None, server_name: str) -> None:
        self.address, self.tls = address, tls
        self.failure: Failure | None = None
        """Why the connection has ended."""
        self._streams: dict[int, Stream] = {}
        self._sending: list[Stream] = []
        self._window_used, self._send_window, self._stream_send_window = 0, _FIRST_WINDOW, _FIRST_WINDOW
        self._partial_frame = b""
        self._frames: list[bytes | memoryview] = []

        self._from_wire, self._to_wire = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._cipher = tls.wrap_bio(self._from_wire, self._to_wire, server_hostname=server_name) if tls else None
        self._in_handshake = tls is not None
        self._authority = f"{server_name}:{address.rpartition(':')[2]}" if tls and ":" not in server_name else address

        self._h2 = H2Connection(H2Configuration(validate_outbound_headers=False))
        settings = {SettingCodes.ENABLE_PUSH: 0, SettingCodes.INITIAL_WINDOW_SIZE: _STREAM_WINDOW}
        self._h2.local_settings = Settings(client=True, initial_values=settings)
        self._h2.initiate_connection()
        self._take_from_h2()
        self._grant(0, _CONNECTION_WINDOW)

    def _wake(self, waiter: Waiter) -> None:
        """Resumes the caller that waits for it, if there is one."""
        raise NotImplementedError

    def _hang_up(self) -> None:
        """Closes the socket."""
        raise NotImplementedError

    def _on_messages(self, stream: Stream) -> None:
        """Runs when a stream has got messages, or has ended."""
        stream.ready = True
        self._wake(stream)

    def _on_goaway(self) -> None:
        raise NotImplementedError

    def unavailable(self, problem: object) -> Failure:
        return Failure(UnavailableError, f"{self.address}: {problem}")

    def broken(self, error: Exception) -> Failure:
        """Interprets an error of the socket, or of a protocol."""
        alert = str(getattr(error, "reason", "")).partition("_ALERT_")[2] if isinstance(error, ssl.SSLError) else ""
        if "CERTIFICATE" in alert or alert == "UNKNOWN_CA":
            return Failure(DeniedError, f"{self.address} does not accept the client's certificate: {error}")
        return self.unavailable(error)

    def abort(self, failure: Failure) -> None:
        """Ends the connection and its streams. It leaves h2 alone, so it is safe after another method was interrupted."""
        if self.failure:
            return
        self.failure = failure
        for stream in list(self._streams.values()):
            self._end(stream, failure)
        self._hang_up()

    def _take_from_h2(self) -> None:
        """Follows each call of h2, so that its frames keep their order among the others."""
        self._frames.append(self._h2.data_to_send())

    def _grant(self, stream_id: int, size: int) -> None:
        self._frames.append(_FRAME_HEAD.pack(4 << 8 | _WINDOW_UPDATE, 0, stream_id) + size.to_bytes(4, "big"))

    def _ping(self) -> None:
        self._h2.ping(bytes(8))
        self._take_from_h2()

    def _open(self, stream: Stream, path: str, headers: Headers) -> None:
        scheme = "https" if self.tls else "http"
        start = [(":method", "POST"), (":scheme", scheme), (":path", path), (":authority", self._authority)]
        stream_id = self._h2.get_next_available_stream_id()
        try:
            self._h2.send_headers(stream_id, [*start, ("content-type", "application/grpc"), ("te", "trailers"), *headers])
        except TooManyStreamsError:
            self._end(stream, Failure(OverloadedError, f"{self.address} accepts no more watches of this client", from_node=True))
            return
        self._take_from_h2()
        stream.id = stream_id
        self._streams[stream_id] = stream

    def _send(self, stream: Stream, message: bytes) -> None:
        """Queues a message on a stream that has nothing unsent, and sends what flow control allows."""
        stream.unsent = len(message).to_bytes(5, "big") + message  # the first byte says that it is not compressed
        if not self._send_frames(stream):
            self._sending.append(stream)

    def _send_frames(self, stream: Stream) -> bool:
        """Reports whether nothing is left."""
        if stream.failure:
            return True
        while unsent := stream.unsent:
            size = min(len(unsent), _MAX_FRAME_SIZE, self._send_window, self._stream_send_window + stream.credit)
            if size <= 0:
                return False
            stream.unsent = memoryview(unsent)[size:] if size < len(unsent) else b""
            self._frames += _FRAME_HEAD.pack(size << 8 | _DATA, 0, stream.id), unsent[:size]
            self._send_window -= size
            stream.credit -= size
        if not stream.sends_more:
            self._h2.end_stream(stream.id)
            self._take_from_h2()
        return True

    def _end(self, stream: Stream, failure: Failure) -> None:
        if stream.failure:
            return
        stream.failure = failure
        if self._streams.pop(stream.id, None) and not self.failure:
            with suppress(H2Error):  # both sides may have ended it
                self._h2.reset_stream(stream.id, ErrorCodes.CANCEL)
            self._take_from_h2()
        self._on_messages(stream)

    def _open_window(self, stream: Stream) -> None:
        """Lets the node send more, unless whole messages are still unread."""
        if stream.window_used >= _STREAM_WINDOW // 4 and not stream.messages and not stream.failure:
            self._grant(stream.id, stream.window_used)
            stream.window_used = 0

    def _bytes_to_send(self) -> bytes:
        if self._cipher and self._in_handshake:
            try:
                self._cipher.do_handshake()
            except ssl.SSLWantReadError:
                return self._to_wire.read()
            self._in_handshake = False
        plain, self._frames = b"".join(self._frames), []
        if self._cipher is None:
            return plain
        if plain:
            self._cipher.write(plain)
        return self._to_wire.read()

    def _decrypt(self, cipher: ssl.SSLObject, data: bytes) -> bytes:
        self._from_wire.write(data)
        records = []
        try:
            while self._from_wire.pending and (record := cipher.read(1 << 14)):  # the largest record
                records.append(record)
        except ssl.SSLWantReadError:
            pass
        return b"".join(records)

    def _receive(self, data: bytes) -> None:
        """Takes bytes from the node. It raises an error if they are not valid TLS, HTTP/2 or protobuf."""
        data, at = self._partial_frame + (self._decrypt(self._cipher, data) if self._cipher else data), 0
        while at + 9 <= len(data) and not self.failure:
            head, flags, stream_id = _FRAME_HEAD.unpack_from(data, at)
            size, kind, stream = head >> 8, head & 0xFF, self._streams.get(stream_id & _31_BITS)
            if size > _MAX_FRAME_SIZE:
                raise ValueError("the response is not HTTP/2")
            start, end = at + 9, at + 9 + size
            if end > len(data):
                break
            if kind == _DATA:
                self._on_data(stream, flags, data[start:end])
            elif kind == _WINDOW_UPDATE:
                granted = int.from_bytes(data[start:end], "big") & _31_BITS
                if stream:
                    stream.credit += granted
                elif stream_id == 0:
                    self._send_window += granted
            elif kind == _GOAWAY:
                self._on_goaway()
            else:
                self._pass_to_h2(data[at:end])
            at = end
        self._partial_frame = data[at:]
        if self._sending:
            self._sending = [stream for stream in self._sending if not self._send_frames(stream)]

    def _pass_to_h2(self, frame: bytes) -> None:
        results = self._h2.receive_data(frame)
        self._take_from_h2()
        self._stream_send_window = self._h2.remote_settings.initial_window_size
        for event in results:
            if stream := self._streams.get(getattr(event, "stream_id", 0)):
                self._on_event(stream, event)

    def _on_data(self, stream: Stream | None, flags: int, data: bytes) -> None:
        self._window_used += len(data)
        if self._window_used >= _CONNECTION_WINDOW // 2:
            self._grant(0, self._window_used)
            self._window_used = 0
        if stream is None:
            return
        stream.window_used += len(data)
        if flags & _PADDED and data:
            data = data[1 : max(len(data) - data[0], 0)]
        buffer = stream.partial
        if not buffer and len(data) == 5 + int.from_bytes(data[:5], "big"):  # most frames are one whole message
            stream.messages.append(data[5:])
        else:
            buffer += data
        while len(buffer) >= 5:
            end = 5 + int.from_bytes(buffer[:5], "big")
            if end > _MAX_MESSAGE_SIZE:
                raise ValueError("a response is compressed, or too large")
            if len(buffer) < end:
                break
            stream.messages.append(bytes(buffer[5:end]))
            del buffer[:end]
        if stream.messages:
            self._on_messages(stream)
        if flags & _END_STREAM:
            self._end(stream, self.unavailable("the stream has stopped"))
        self._open_window(stream)

    def _on_event(self, stream: Stream, event: events.Event) -> None:
        if isinstance(event, (events.ResponseReceived, events.TrailersReceived)):
            stream.headers.update(event.headers)
            is_grpc = stream.headers.get(b"content-type", b"").startswith(b"application/grpc")
            if b"grpc-status" in stream.headers or not is_grpc:
                self._end(stream, self._status(stream.headers))
        elif isinstance(event, (events.StreamEnded, events.StreamReset)):
            self._end(stream, self.unavailable("the stream has stopped"))

    def _status(self, headers: dict[bytes, bytes]) -> Failure:
        if b"grpc-status" not in headers:  # a proxy or a web server has responded
            status = headers.get(b":status", b"")
            code = _HTTP_STATUSES.get(status, Code.UNAVAILABLE)
            return Failure.of(code, f"the response is not gRPC, and has the HTTP status {status.decode()}", b"", self.address)
        text = unquote(headers.get(b"grpc-message", b"the stream has stopped"))
        details = base64.b64decode(headers.get(b"grpc-status-details-bin", b"") + b"==")
        return Failure.of(int(headers[b"grpc-status"]), text, details, self.address)
