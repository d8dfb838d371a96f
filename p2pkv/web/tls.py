"""TLS for the HTTP endpoint. Client certificates are verified if a certificate authority is configured."""

from __future__ import annotations

import ssl
from typing import Final

from p2pkv.config import Http
from p2pkv.errors import ConfigError
from p2pkv.gossip.auth.watched import Watched

CERTIFIED: Final = "certified"
"""Key in the ASGI request state; true if the client presented a certificate signed by the configured authority."""
HINT: Final = "http.tls_certificate, tls_key and tls_authority must be PEM files that this process can read."


class HttpTls:
    """The server's TLS context. Each connection uses the current value of ``latest``.

    Raises:
        ConfigError: a certificate or key file is missing or invalid.
    """

    def __init__(self, settings: Http) -> None:
        self._paths = settings.tls_certificate, settings.tls_key
        self._authority = settings.tls_authority
        paths = list(filter(None, (*self._paths, self._authority)))
        self.latest = Watched("the TLS certificates of the HTTP endpoint", paths, self._load)
        self.context = self.latest.value
        self.context.sni_callback = self._use_latest

    def _load(self) -> ssl.SSLContext:
        try:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.minimum_version = ssl.TLSVersion.TLSv1_2
            context.load_cert_chain(*self._paths, password=_no_passphrase)
            if self._authority:
                context.load_verify_locations(self._authority)
                context.verify_mode = ssl.CERT_OPTIONAL
            return context
        except (OSError, ssl.SSLError) as error:
            raise ConfigError(
                "cannot load the TLS certificates of the HTTP endpoint", reason=str(error), hint=HINT
            ) from error

    def _use_latest(self, connection: ssl.SSLObject, name: str | None, context: ssl.SSLContext) -> None:
        """Switch a connection to the current certificates. OpenSSL calls this at the start of each handshake."""
        connection.context = self.latest.value


def _no_passphrase() -> str:
    """Reject an encrypted key. Without this callback, OpenSSL would block on a passphrase prompt."""
    raise ConfigError(
        "http.tls_key has a passphrase, which is not supported", hint="Agents start unattended: store it without one."
    )
