"""Optional mutual TLS for the TCP connections between agents.

TLS starts as soon as a connection opens, before the HELLO handshake message. The caller gets one end of a socket pair,
and this module relays data between the other end and the TLS connection. Python and native code can therefore keep
using a plain socket. Relaying costs extra copies and event loop time, so leave TLS off if the network is already
encrypted.

Both ends must present a certificate from the configured CA. The peer's node identity is verified separately, by the
handshake tickets of :mod:`.tickets`.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from typing import Final

from p2pkv.config import Peer as PeerSettings
from p2pkv.errors import ConfigError, HostNotReady
from p2pkv.gossip.auth.watched import Watched
from p2pkv.gossip.tasks import Tasks

RELAY_BUFFER_BYTES: Final = 256 << 10
HANDSHAKE_S: Final = 2.0
HANDSHAKE_ROUNDS_MAX: Final = 16
"""Maximum number of rounds in the in-memory TLS handshake that validates this node's certificates. TLS 1.3 needs two
rounds.
"""
OUTSIDE_VALIDITY: Final = (9, 10)
"""OpenSSL's verification codes for a certificate that is not yet valid, and for one that has expired."""


class Tls:
    """Client and server TLS contexts, reloaded when the certificate files change so that they can be rotated live.

    Raises:
        ConfigError: a file is missing or invalid, or peers would reject the certificate.
    """

    def __init__(self, certificate: str, key: str, authority: str) -> None:
        self._paths = (certificate, key, authority)
        self._pumps = Tasks()
        self.contexts = Watched("the TLS certificates for peers", self._paths, self._load)

    @classmethod
    def from_settings(cls, settings: PeerSettings) -> Tls | None:
        """Create the TLS contexts from the peer settings, or return None if TLS is not configured."""
        paths = (settings.tls_certificate, settings.tls_key, settings.tls_authority)
        return cls(*paths) if all(paths) else None

    def _load(self) -> tuple[ssl.SSLContext, ssl.SSLContext]:
        try:
            contexts = self._make(ssl.PROTOCOL_TLS_CLIENT), self._make(ssl.PROTOCOL_TLS_SERVER)
            check_handshake(*contexts)
            return contexts
        except ssl.SSLCertVerificationError as error:
            hint = "The certificate must be unexpired, signed by peer.tls_authority, and valid for server and client."
            if "purpose" in error.verify_message:
                hint += " Sign one with extendedKeyUsage = serverAuth, clientAuth."
            # After a boot, the clock may not be set yet, or the certificate not renewed, so the start must be retried.
            kind = HostNotReady if error.verify_code in OUTSIDE_VALIDITY else ConfigError
            raise kind(
                f"other agents would reject this node's TLS certificate: {error.verify_message}",
                certificate=self._paths[0], authority=self._paths[2], hint=hint,
            ) from error  # fmt: skip
        except (OSError, ssl.SSLError) as error:
            hint = "peer.tls_certificate, tls_key and tls_authority must be PEM files that this process can read."
            raise ConfigError(
                "cannot load the TLS certificates", paths=self._paths, reason=str(error), hint=hint
            ) from error

    def _make(self, side: int) -> ssl.SSLContext:
        certificate, key, authority = self._paths
        context = ssl.SSLContext(side)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # the ticket identifies the node, not the address
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_cert_chain(certificate, key, password=_no_passphrase)
        context.load_verify_locations(authority)
        return context

    async def wrap(self, sock: socket.socket, *, server: bool) -> socket.socket:
        """Start TLS on a connected socket, taking ownership of it, and return a plaintext socket to use in its place.

        Raises:
            OSError: the peer does not use TLS, or its certificate is invalid (ssl.SSLError is an OSError).
        """
        loop = asyncio.get_running_loop()
        inner, ours = socket.socketpair()
        try:
            inner.setblocking(False)
            ours.setblocking(False)
            reader = asyncio.StreamReader(limit=RELAY_BUFFER_BYTES)
            protocol = asyncio.StreamReaderProtocol(reader)
            context = self.contexts.value[1 if server else 0]
            if server:
                transport, _ = await loop.connect_accepted_socket(
                    lambda: protocol, sock, ssl=context, ssl_handshake_timeout=HANDSHAKE_S
                )
            else:
                transport, _ = await loop.create_connection(
                    lambda: protocol, sock=sock, ssl=context, server_hostname="", ssl_handshake_timeout=HANDSHAKE_S
                )
            writer = asyncio.StreamWriter(transport, protocol, reader, loop)
            plain_reader, plain_writer = await asyncio.open_connection(sock=ours, limit=RELAY_BUFFER_BYTES)
        except BaseException:
            for each in (sock, inner, ours):
                each.close()
            raise
        for source, sink in ((reader, plain_writer), (plain_reader, writer)):
            self._pumps.start(pump(source, sink), "p2pkv-tls")
        return inner

    async def stop(self) -> None:
        """Stop relaying data on all TLS connections."""
        await self._pumps.stop()


def _no_passphrase() -> str:
    """Reject an encrypted private key. Without this callback, OpenSSL would block on a terminal prompt."""
    hint = "Store the key unencrypted (openssl pkey -in KEY -out PLAIN), readable only by the agent's user."
    raise ConfigError("peer.tls_key is protected by a passphrase, which is not supported", hint=hint)


def check_handshake(client: ssl.SSLContext, server: ssl.SSLContext) -> None:
    """Run a complete TLS handshake in memory, to check that two agents with these certificates could connect.

    Raises:
        ssl.SSLError: the handshake fails, for example because the certificate is valid only for servers.
    """
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    pending = [client.wrap_bio(to_client, to_server), server.wrap_bio(to_server, to_client, server_side=True)]
    for _ in range(HANDSHAKE_ROUNDS_MAX):
        for side in list(pending):
            try:
                side.do_handshake()
                pending.remove(side)
            except ssl.SSLWantReadError:
                pass
        if not pending:
            return
    raise ssl.SSLError("the TLS handshake did not complete")


async def pump(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    """Copy bytes from ``source`` to ``sink`` until either one closes."""
    try:
        while data := await source.read(RELAY_BUFFER_BYTES):
            sink.write(data)
            await sink.drain()
    except OSError:
        pass  # closing the sink signals the failure to the other end
    finally:
        sink.close()
