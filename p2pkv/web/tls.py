"""TLS for the HTTP endpoint. Client certificates are verified if a certificate authority is configured."""

from __future__ import annotations

import logging
import ssl
from typing import Final

from p2pkv.config import Http
from p2pkv.errors import ConfigError
from p2pkv.gossip.auth.keyfile import stamp_of

log = logging.getLogger(__name__)

CERTIFIED: Final = "certified"
"""Key in the ASGI request state; true if the client presented a certificate signed by the configured authority."""
HINT: Final = "http.tls_certificate, tls_key and tls_authority must be PEM files that this process can read."


class HttpTls:
    """The server's TLS context. It reloads the certificates when their files change.

    Raises:
        ConfigError: a certificate or key file is missing or invalid.
    """

    def __init__(self, settings: Http) -> None:
        self._paths = settings.tls_certificate, settings.tls_key
        self._authority = settings.tls_authority
        self._stamp = self._file_stamps()
        self._latest = self.context = self._load()
        self.context.sni_callback = self._reload_if_changed

    def _file_stamps(self) -> tuple[object, ...]:
        return tuple(map(stamp_of, (*self._paths, self._authority)))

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

    def _reload_if_changed(self, connection: ssl.SSLObject, name: str | None, context: ssl.SSLContext) -> None:
        """Reload the certificates if their files have changed. OpenSSL calls this at the start of each handshake."""
        if (stamp := self._file_stamps()) != self._stamp:
            self._stamp = stamp  # so that invalid files are logged only once
            try:
                self._latest = self._load()
            except ConfigError as error:
                log.error("TLS certificate reload failed, keeping the previous certificates: %s", error)
        connection.context = self._latest


def _no_passphrase() -> str:
    """Reject an encrypted key. Without this callback, OpenSSL would block on a passphrase prompt."""
    raise ConfigError(
        "http.tls_key has a passphrase, which is not supported", hint="Agents start unattended: store it without one."
    )
