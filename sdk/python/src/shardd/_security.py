"""Certificates and tokens."""

import os
import ssl
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from ._errors import InvalidError

File = str | os.PathLike[str]


class Security:
    """The TLS settings and the token of a client."""

    def __init__(
        self,
        ca_file: File | None,
        cert_file: File | None,
        key_file: File | None,
        server_name: str | None,
        token: str | Callable[[], str] | None,
    ) -> None:
        if (cert_file is None) != (key_file is None):
            raise InvalidError("pass both cert_file and key_file, or neither")
        if ca_file is None and any(option is not None for option in (cert_file, server_name, token)):
            raise InvalidError("cert_file, server_name and token need TLS: pass ca_file")
        self.server_name, self._token = server_name, token
        # A daemon may change its directory later. Links stay unresolved, because Kubernetes renews a secret by replacing one.
        self._files = [Path(name).absolute() for name in (ca_file, cert_file, key_file) if name is not None]
        self._loaded: tuple[list[bytes], ssl.SSLContext | None] = [], None
        self._load()

    def authorization(self) -> str:
        """Returns the value of the header, or "" for none."""
        if self._token is None:
            return ""
        token = (self._token if isinstance(self._token, str) else self._token()).strip()
        if not (token.isascii() and token.isprintable()):
            raise InvalidError("the token has characters that are not printable ASCII")
        return "Bearer " + token

    def tls(self) -> ssl.SSLContext | None:
        """Returns a context for today's files. If those are unusable, as in the middle of a renewal, it returns the last one."""
        with suppress(OSError, InvalidError):
            self._load()
        return self._loaded[1]

    def _load(self) -> None:
        contents = [file.read_bytes() for file in self._files]
        if contents == self._loaded[0]:
            return
        context = _trusting(self._files[0], contents[0])
        if self._files[1:]:
            _, cert_file, key_file = self._files
            try:
                context.load_cert_chain(cert_file, key_file, password=b"")  # without one, OpenSSL would prompt for it
            except ssl.SSLError as error:
                raise InvalidError(f"{cert_file} and {key_file} are not a certificate and its key in PEM: {error}") from None
        self._loaded = contents, context


def _trusting(file: Path, content: bytes) -> ssl.SSLContext:
    """Returns a context that trusts the certificates of a file in PEM or DER, and no others."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in Go, the CA need not be a root
    if not content:
        raise InvalidError(f"the CA file {file} is empty")
    try:
        context.load_verify_locations(cadata=content.decode("ascii", "ignore") if b"-----BEGIN" in content else content)
    except ssl.SSLError as error:
        raise InvalidError(f"the CA file {file} has no valid certificate: {error}") from None
    return context
