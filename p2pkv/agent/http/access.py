"""Decides which HTTP requests an agent answers: changes need a token, and lookups need one from other hosts.

A lookup is any response from which a client can tell whether a guessed prompt is cached.
"""

from __future__ import annotations

import logging
from typing import Final

from fastapi import Request

from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.http.auth import LOOKUP, NotAllowed, Tokens
from p2pkv.agent.http.errors import HttpError
from p2pkv.config.values import is_loopback
from p2pkv.gossip.addresses import unmapped
from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.web.tls import CERTIFIED

PROXY_HEADERS: Final = frozenset({b"forwarded", b"x-forwarded-for", b"x-real-ip"})
"""Headers by which a proxy on this host shows that the request has come from elsewhere."""


class Access:
    """Authorizes the requests to one agent. Call it before reading a request's body.

    Raises:
        ConfigError: the token file is unreadable or invalid.
    """

    def __init__(self, plane: DataPlane) -> None:
        self._tokens = Tokens(plane.config.http.tokens)
        self._denial_log = LimitedLog()
        if self._tokens.known is not None:
            plane.network.files.add(self._tokens.known)

    async def admit(self, request: Request, right: str) -> str:
        """Return the name of the request's token.

        Raises:
            HttpError: the token is missing or unknown, or lacks the permission ``right``.
        """
        try:
            return await self._tokens.admit(request.headers.get("authorization", ""), right)
        except NotAllowed as error:
            host = request.client.host if request.client else "?"
            message = f"denied {request.method} {request.url.path} from {host}: {error.message}"
            self._denial_log.emit("refused", host, message, logging.WARNING)
            raise HttpError(403 if error.known else 401, error.message, hint=error.hint) from None

    async def admit_lookup(self, request: Request) -> None:
        """Raise ``HttpError`` unless the client may learn which prompts are cached."""
        if not _needs_no_token(request):
            await self.admit(request, LOOKUP)

    async def may_look_up(self, request: Request) -> bool:
        """Return whether the client may learn which prompts are cached, for a response that is useful without that."""
        if _needs_no_token(request):
            return True
        try:
            await self._tokens.admit(request.headers.get("authorization", ""), LOOKUP)
        except NotAllowed:
            return False
        return True


def _needs_no_token(request: Request) -> bool:
    """Return whether the client has presented a certificate, or runs on this host.

    Only a connection between two loopback addresses shows the latter. NAT gives other hosts' connections this host's
    own address as their source, and Istio's sidecar connects from 127.0.0.6 to the pod's address.
    """
    scope = request.scope
    if scope.get("state", {}).get(CERTIFIED):
        return True
    ends = (scope.get("client"), scope.get("server"))
    is_direct = PROXY_HEADERS.isdisjoint(name for name, _ in scope["headers"])
    return is_direct and all(end is not None and is_loopback(unmapped(end[0])) for end in ends)
